//! Finds and opens the containers of this node.
//!
//! The agent and the node have different names for a container. The agent knows its addresses, DNS names and
//! workload. The node knows network namespaces, processes, and the names of podman and Docker.

use weave_cni::netns::PodNetns;
use weave_proto::local::status::AllocationStatus;
use weave_status::containers::{self, Match, best_matches, match_allocation};

use super::{Candidate, Resolver};
use crate::container::{self, Container};
use crate::error::{CommandError, CommandResult};

impl Resolver<'_> {
    /// Returns the IDs under which this node's status lists the named containers.
    pub(crate) fn local_ids(&self, text: &str) -> CommandResult<Vec<String>> {
        let listed = containers::find(self.status, &self.search_key(text));
        let ids = if listed.is_empty() { container::ids_on_node(self.status, text)? } else { listed };
        Ok(ids.into_iter().map(str::to_owned).collect())
    }

    /// Returns the allocations of the one container of this node that a command may change. Empty if there is
    /// none. The mere beginning of an ID is not enough, because a mistyped name or process ID must not select
    /// another container.
    pub(crate) fn allocations_of_one_local(&self, text: &str) -> CommandResult<Vec<AllocationStatus>> {
        let key = self.search_key(text);
        let rate = |candidate: &Candidate| {
            match_allocation(&candidate.allocation, &key).filter(|rating| *rating > Match::IdPrefix)
        };
        let found = best_matches(self.local_candidates(containers::all(self.status)), rate);
        let Some(first) = found.first() else { return Ok(Vec::new()) };
        if found.iter().any(|candidate| candidate.allocation.container != first.allocation.container) {
            return Err(CommandError::failed(self.ambiguity(text, &found)));
        }
        Ok(found.into_iter().map(|candidate| candidate.allocation).collect())
    }

    /// Opens a container of this node, which need not be attached. So the node's own names come first.
    pub(crate) fn open(&self, text: &str) -> CommandResult<(Container, PodNetns)> {
        let (found, netns) = match container::open_on_node(text) {
            Ok(opened) => opened,
            Err(CommandError::NoSuchContainer(message)) => {
                return match self.allocations_of_one_local(text)?.first() {
                    Some(allocation) => open_allocation(allocation, text),
                    None => Err(self.not_local_error(message, text)),
                };
            }
            Err(error) => return Err(error),
        };
        if !matches_only_id_prefix(&found, text) {
            return Ok((found, netns));
        }

        // A runtime also takes a name such as `db` for the beginning of a hexadecimal ID. If the agent knows
        // another container by that name, the operator means that one.
        match self.allocations_of_one_local(text)?.first() {
            Some(allocation) if containers::id(allocation) != found.id => open_allocation(allocation, text),
            // The same container is not opened again. After a restart, it lacks the interface by which
            // `open_allocation` would recognise it.
            Some(_) | None => Ok((found, netns)),
        }
    }
}

fn matches_only_id_prefix(found: &Container, text: &str) -> bool {
    let is_exact = found.id == text || found.names.iter().any(|name| name == text);
    found.id.starts_with(text) && !is_exact
}

/// Opens the container of an allocation, which the operator has named by `text`.
fn open_allocation(allocation: &AllocationStatus, text: &str) -> CommandResult<(Container, PodNetns)> {
    container::open_attached(allocation)?.ok_or_else(|| {
        CommandError::NoSuchContainer(format!(
            "{text} has the address {}, but neither podman, Docker nor `ip netns` knows it: name one of its processes",
            allocation.address
        ))
    })
}
