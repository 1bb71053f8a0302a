//! Answers `/ip`: the addresses of this node's containers, in the formats of Weave Net.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Serialize;
use weave_status::containers::is_called;
use weave_status::{StatusReceiver, complete_status, render};

use super::response::{json_response, plain};

/// The addresses of this node's containers, with the field names of Weave Net.
#[derive(Serialize)]
struct OwnedAddresses<'a> {
    owned: Vec<ContainerAddresses<'a>>,
}

#[derive(Serialize)]
struct ContainerAddresses<'a> {
    addrs: Vec<String>,
    containerid: &'a str,
}

/// Returns all addresses in Weave Net's format: `{"owned":[{"containerid":…,"addrs":[…]}]}`.
pub(super) async fn list(State(receiver): State<StatusReceiver>) -> Response {
    let status = complete_status(&receiver).await;
    let mut owned = Vec::new();
    for (container, allocations) in render::containers(&status, &[]) {
        let addrs =
            allocations.iter().map(|allocation| render::with_prefix(&status, allocation.address)).collect();
        owned.push(ContainerAddresses { addrs, containerid: container });
    }
    json_response(StatusCode::OK, serde_json::to_string(&OwnedAddresses { owned }).map(|text| text + "\n"))
}

/// Returns the addresses of one container, separated by spaces.
pub(super) async fn of_container(
    State(receiver): State<StatusReceiver>,
    Path(container): Path<String>,
) -> Response {
    let status = complete_status(&receiver).await;
    for (_, allocations) in render::containers(&status, &[]) {
        if allocations.iter().any(|allocation| is_called(allocation, &container)) {
            let addresses: Vec<_> = allocations
                .iter()
                .map(|allocation| render::with_prefix(&status, allocation.address))
                .collect();
            return plain(StatusCode::OK, addresses.join(" ") + "\n");
        }
    }
    let message =
        format!("no container {container:?} has an address on this node: /ip lists those that have\n");
    plain(StatusCode::NOT_FOUND, message)
}
