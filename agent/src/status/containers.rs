//! Finds containers in a status by the names and IDs that the operator knows.

use weave_proto::local::status::{AllocationStatus, Status};

/// Returns the ID that the container's runtime shows.
pub(crate) fn id(allocation: &AllocationStatus) -> &str {
    allocation.runtime_id.as_deref().unwrap_or(&allocation.container)
}

/// Returns the ID as `weave ps` shows it.
pub(crate) fn short_id(allocation: &AllocationStatus) -> String {
    let id = id(allocation);
    // Runtimes show 12 of the 64 digits of an ID. The agent's own IDs, such as weave:expose, stay whole.
    id.chars().take(if id.starts_with("weave:") { 64 } else { 12 }).collect()
}

/// Returns the name of the pod, or else the container's DNS names. `None` if it has neither.
pub(crate) fn label(allocation: &AllocationStatus) -> Option<String> {
    allocation.pod.clone().or_else(|| (!allocation.names.is_empty()).then(|| allocation.names.join(",")))
}

/// Returns whether `name` is a whole ID or name of the container.
pub(crate) fn is_called(allocation: &AllocationStatus, name: &str) -> bool {
    let pod = allocation.pod.as_deref();
    // A container of Docker has `docker/NAME` in place of a pod's name.
    let docker_name =
        if is_endpoint(allocation) { pod.and_then(|pod| pod.strip_prefix("docker/")) } else { None };
    [Some(allocation.container.as_str()), Some(id(allocation)), pod, docker_name].contains(&Some(name))
        || allocation.names.iter().any(|it| it.eq_ignore_ascii_case(name))
}

/// Returns whether the drivers for Docker have attached the container.
pub(crate) fn is_endpoint(allocation: &AllocationStatus) -> bool {
    allocation.container.ends_with("@docker")
}

/// Returns the allocations of this node, including the lost ones, whose addresses now belong to another peer.
pub(crate) fn all(status: &Status) -> impl Iterator<Item = &AllocationStatus> + Clone {
    status.ipam.iter().flat_map(|ipam| ipam.allocations.iter().chain(&ipam.lost))
}

/// Returns the IDs, as in [`AllocationStatus::container`], of the containers with exactly this name or ID. Only if there are
/// none, returns the containers whose ID begins with `name`. So the name `db` does not also select the ID `db41…`.
pub(crate) fn find<'a>(status: &'a Status, name: &str) -> Vec<&'a str> {
    let has_exact_match = all(status).any(|it| is_called(it, name));
    let id_begins_with_name = |it: &AllocationStatus| {
        !name.is_empty() && (it.container.starts_with(name) || id(it).starts_with(name))
    };
    let found =
        all(status).filter(|it| if has_exact_match { is_called(it, name) } else { id_begins_with_name(it) });
    found.map(|it| it.container.as_str()).collect()
}
