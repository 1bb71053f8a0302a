//! Finds the containers that any policy isolates, because their labels are unknown.

use std::collections::BTreeMap;

use weave_policy::ClusterState;
use weave_proto::PeerName;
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

/// Prints the isolated containers of all members, and the members that have not answered. Returns whether
/// there are such containers. Fails if an older agent would read the manifests as allowing more.
pub(super) fn report(
    agent: &AgentClient,
    status: &Status,
    manifests: &ClusterState,
    terminal: &mut Terminal<'_>,
) -> CommandResult<bool> {
    let MemberReports { isolated, older_agents, unchecked } = MemberReports::request(agent, status)?;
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

/// What the members have reported about their containers.
struct MemberReports {
    /// The containers with unknown labels, each with its node.
    isolated: Vec<String>,
    /// The host names of the nodes whose agents ignore the labels of nodes.
    older_agents: Vec<String>,
    /// The members that have sent no list of containers, with their host names.
    unchecked: BTreeMap<PeerName, String>,
}

impl MemberReports {
    /// Asks all reachable nodes for their status.
    fn request(agent: &AgentClient, status: &Status) -> CommandResult<Self> {
        let mut reports =
            Self { isolated: Vec::new(), older_agents: Vec::new(), unchecked: member_names(status) };
        let query = PeerQuery {
            peers: Vec::from_iter(reachable_peers(status)),
            query: Query::Status { brief: false },
            timeout: NODE_TIMEOUT,
            parallel: MAX_PARALLEL,
        };
        agent.ask(query, |PeerAnswer { peer, result }| {
            // A member without a readable answer stays unchecked.
            if let Ok(json) = result
                && let Ok(reported) = serde_json::from_value::<Status>(json)
            {
                reports.add(peer, &reported);
            }
        })?;
        Ok(reports)
    }

    fn add(&mut self, peer: PeerName, reported: &Status) {
        let Some(ipam) = &reported.ipam else { return };
        let nickname = &reported.nickname;
        self.unchecked.remove(&peer);
        if weave_policy::ignores_node_labels(&reported.version) {
            self.older_agents.push(nickname.to_string());
        }

        for allocation in &ipam.allocations {
            // The node's own addresses have no interface on the host.
            let is_container = allocation.host_interface.is_some();
            if is_container && allocation.identity.is_none() {
                let name = label(allocation).unwrap_or_else(|| short_id(allocation));
                self.isolated.push(format!("{name} on {nickname}"));
            }
        }
    }
}
