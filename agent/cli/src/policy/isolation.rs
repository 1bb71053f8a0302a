//! Finds the containers that any policy isolates, because their labels are unknown.

use weave_policy::ClusterState;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::text::abridged;
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT};
use weave_status::containers::{label, short_id};
use weave_status::peers::{member_names, reachable_peers};

use crate::client::AgentClient;
use crate::error::CommandResult;
use crate::policy_references::check_older_agents;
use crate::terminal::Terminal;

/// The most containers or nodes that a note names.
const MAX_NAMED: usize = 20;

/// Names these containers on all members, and the members that have not answered. Returns whether there are
/// such containers. Fails if an older agent would read the manifests as allowing more.
pub(super) fn report(
    agent: &AgentClient,
    status: &Status,
    manifests: &ClusterState,
    terminal: &mut Terminal<'_>,
) -> CommandResult<bool> {
    let mut unchecked = member_names(status);
    let mut isolated = Vec::new();
    let mut older_agents = Vec::new();

    let peers = Vec::from_iter(reachable_peers(status));
    let query = PeerQuery {
        peers,
        query: Query::Status { brief: false },
        timeout: NODE_TIMEOUT,
        parallel: MAX_PARALLEL,
    };
    agent.ask(query, |PeerAnswer { peer, result }| {
        let Ok(Ok(Status { ipam: Some(ipam), nickname, version, .. })) = result.map(serde_json::from_value)
        else {
            return;
        };
        unchecked.remove(&peer);
        if weave_policy::ignores_node_labels(&version) {
            older_agents.push(nickname.to_string());
        }
        for allocation in &ipam.allocations {
            if allocation.host_interface.is_some() && allocation.identity.is_none() {
                let name = label(allocation).unwrap_or_else(|| short_id(allocation));
                isolated.push(format!("{name} on {nickname}"));
            }
        }
    })?;

    let unchecked: Vec<_> = unchecked.into_values().collect();
    terminal.print_notes(check_older_agents(manifests, &older_agents, &unchecked)?);
    if !isolated.is_empty() {
        terminal.print_notes([format!(
            "any policy isolates these containers, because their labels are unknown or invalid: {}. For podman, run \
             `systemctl enable --now podman.socket` there; restart others",
            abridged(&isolated, MAX_NAMED)
        )]);
    }
    if !unchecked.is_empty() {
        terminal.print_notes([format!(
            "cannot check the labels of the containers on {}",
            abridged(&unchecked, MAX_NAMED)
        )]);
    }
    Ok(!isolated.is_empty())
}
