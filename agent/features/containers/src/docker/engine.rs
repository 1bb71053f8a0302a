//! Sends requests to Docker's API. `engine` is the path of its socket.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use http::StatusCode;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, Lines};
use tokio::net::UnixStream;
use tokio::time::timeout;
use weave_http_client::{API_TIMEOUT, BodyReader, get_json};
use weave_proto::local::cni::ContainerDescription;

use crate::api::{ContainerDetails, ListedContainer, filters_parameter, parse_list, parse_object};
use crate::images::{Images, Reported};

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

/// Describes a container, and asks for its image if that matters.
pub(super) async fn describe(
    engine: &Path,
    images: &Images,
    container: Reported<'_>,
) -> Result<ContainerDescription> {
    let path = format!("/images/{}/json", container.image_id);
    images.describe(container, async { Ok(get_json(engine, &path).await?) }).await
}

/// Returns the running containers. A missing or unreadable list is an error.
pub(super) async fn list_containers(engine: &Path) -> Result<Vec<ListedContainer>> {
    const FAILED: &str = "cannot list the containers";
    let response = get_json(engine, "/containers/json").await.context(FAILED)?;
    parse_list(response).context(FAILED)
}
