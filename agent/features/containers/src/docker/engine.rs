//! Sends requests to Docker's API. `engine` is the path of its socket.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use http::StatusCode;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, Lines};
use tokio::net::UnixStream;
use tokio::time::timeout;
use weave_http_client::{API_TIMEOUT, BodyReader, get_json};
use weave_proto::peer::labels::ContainerLabels;

use crate::api::{
    ContainerDetails, ImageDetails, ListedContainer, filters_parameter, parse_list, parse_object,
};

/// The events that can change a container's name, its health or its networks.
const EVENT_ACTIONS: [&str; 6] = ["start", "rename", "kill", "die", "disconnect", "health_status"];

/// Docker's stream of events, with one per line.
pub(super) type Events = Lines<BodyReader>;

/// Subscribes to the events with one of the [`EVENT_ACTIONS`].
pub(super) async fn open_events(engine: &Path) -> Result<Events> {
    let path = format!("/events?{}", filters_parameter(&json!({"event": EVENT_ACTIONS})));
    let request = async { weave_http_client::get(UnixStream::connect(engine).await?, &path).await };
    let (status, body) = timeout(API_TIMEOUT, request).await??;
    ensure!(status == StatusCode::OK, "the answer has the status {status}");
    Ok(body.lines())
}

/// Returns the details of a container. `None` if it is gone.
pub(super) async fn inspect(engine: &Path, id: &str) -> Result<Option<ContainerDetails>> {
    let failed = || format!("cannot inspect container {id}");
    let response = get_json(engine, &format!("/containers/{id}/json")).await.with_context(failed)?;
    parse_object(response).with_context(failed)
}

/// Returns the details of a container's image, if they matter for a container with these labels.
pub(super) async fn inspect_image(engine: &Path, id: &str, labels: &ContainerLabels) -> Result<ImageDetails> {
    let Some(path) = ImageDetails::path(id, labels) else { return Ok(ImageDetails::default()) };
    let failed = || format!("cannot inspect image {id}");
    let response = get_json(engine, &format!("/{path}")).await.with_context(failed)?;
    Ok(parse_object(response).with_context(failed)?.unwrap_or_default())
}

/// Returns the running containers. A missing or unreadable list is an error.
pub(super) async fn list_containers(engine: &Path) -> Result<Vec<ListedContainer>> {
    const FAILED: &str = "cannot list the containers";
    let response = get_json(engine, "/containers/json").await.context(FAILED)?;
    parse_list(response).context(FAILED)
}
