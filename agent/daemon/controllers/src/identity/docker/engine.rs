//! Sends requests to Docker's API. `engine` is the path of its socket.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use http::StatusCode;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, Lines};
use tokio::net::UnixStream;
use tokio::time::timeout;
use weave_http_client::{API_TIMEOUT, BodyReader};

use crate::identity::api::{ContainerDetails, ListedContainer, parse};

/// The path of the events `start`, `rename`, `die`, `disconnect` and `health_status`.
const EVENTS: &str = "/events?filters=%7B%22event%22:%5B%22start%22,%22rename%22,%22die%22,%22disconnect%22,%22health_status%22%5D%7D";

/// Docker's answer for [`EVENTS`], with one event per line.
pub(super) type Events = Lines<BodyReader>;

/// Subscribes to Docker's events.
pub(super) async fn open_events(engine: &Path) -> Result<Events> {
    let request = async { weave_http_client::get(UnixStream::connect(engine).await?, EVENTS).await };
    let (status, body) = timeout(API_TIMEOUT, request).await??;
    ensure!(status == StatusCode::OK, "the answer has the status {status}");
    Ok(body.lines())
}

/// Returns the details of a container. They are empty if it is gone.
pub(super) async fn inspect(engine: &Path, id: &str) -> Result<ContainerDetails> {
    get(engine, &format!("/containers/{id}/json")).await
}

/// Returns the containers that a path of the API lists.
pub(super) async fn list_containers(engine: &Path, path: &str) -> Result<Vec<ListedContainer>> {
    get(engine, path).await
}

/// Returns the object at a path of the API, or the default if it is gone.
async fn get<T: DeserializeOwned + Default>(engine: &Path, path: &str) -> Result<T> {
    // The text continues the warning "containers of Docker get no DNS names".
    let found = weave_http_client::get_json(engine, path).await.context("cannot ask Docker for them")?;
    Ok(found.map(parse).unwrap_or_default())
}
