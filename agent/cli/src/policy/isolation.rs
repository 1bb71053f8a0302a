//! Asks the members of the mesh for containers whose labels are unknown, which any policy isolates, and for those with a
//! second network, in which no policy applies.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_policy::{ClusterState, Direction};
use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::text::abridged;
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT};
use weave_status::containers::display_name;
use weave_status::peers::{member_names, reachable_peers};

use super::published::describe_second_network;
use crate::client::AgentClient;
use crate::error::CommandResult;

/// The most containers or nodes that a message names.
const MAX_NAMED: usize = 20;

/// What the members have reported about their containers.
pub(super) struct MemberReports {
    /// The containers with unknown labels, each with its node.
    isolated: Vec<String>,
    /// The interfaces that containers have in other networks, by their addresses.
    other_interfaces: BTreeMap<IpAddr, Vec<String>>,
    /// The members that have sent no list of containers, with their host names.
    unchecked: BTreeMap<PeerName, String>,
}

impl MemberReports {
    /// Asks all reachable nodes for their status.
    pub(super) fn request(agent: &AgentClient, status: &Status) -> CommandResult<Self> {
        let mut reports =
            Self { isolated: Vec::new(), other_interfaces: BTreeMap::new(), unchecked: member_names(status) };
        let query = PeerQuery {
            peers: Vec::from_iter(reachable_peers(status)),
            query: Query::Status { brief: false },
            timeout: NODE_TIMEOUT,
            parallel: MAX_PARALLEL,
        };
        agent.ask(query, |PeerAnswer { peer, result }| {
            // A member without a readable answer stays in `unchecked`, which `notes` reports to the operator.
            if let Ok(json) = result
                && let Ok(reported) = serde_json::from_value::<Status>(json)
            {
                reports.add(peer, &reported);
            }
        })?;
        Ok(reports)
    }

    pub(super) const fn has_isolated_containers(&self) -> bool {
        !self.isolated.is_empty()
    }

    /// Returns notes on the isolated containers, and on the members that have not listed theirs.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.has_isolated_containers() {
            notes.push(format!(
                "any policy isolates these containers, because their labels are unknown or invalid: {}. \
                 For podman, run `systemctl enable --now podman.socket` there; restart others",
                abridged(&self.isolated, MAX_NAMED)
            ));
        }
        if !self.unchecked.is_empty() {
            let nodes = abridged(self.unchecked.values(), MAX_NAMED);
            notes.push(format!("cannot check the labels of the containers on {nodes}"));
        }
        notes
    }

    /// Returns a note for each container whose second network leads around the policies of `cluster`.
    pub(super) fn second_networks(&self, cluster: &ClusterState) -> Vec<String> {
        let mut notes = Vec::new();
        for (&address, interfaces) in &self.other_interfaces {
            let Some(pod) = cluster.endpoint(address).pod else { continue };
            for direction in [Direction::Ingress, Direction::Egress] {
                if !cluster.policies_of(pod, direction).is_empty() {
                    notes.extend(describe_second_network(pod, direction, interfaces));
                }
            }
        }
        notes
    }

    fn add(&mut self, peer: PeerName, reported: &Status) {
        let Some(ipam) = &reported.ipam else { return };
        let nickname = &reported.nickname;
        self.unchecked.remove(&peer);

        for allocation in &ipam.allocations {
            if !allocation.other_interfaces.is_empty() {
                self.other_interfaces.insert(allocation.address, allocation.other_interfaces.clone());
            }
            // The node's own addresses have no interface on the host.
            let is_container = allocation.host_interface.is_some();
            if is_container && allocation.identity.is_none() {
                let name = display_name(allocation);
                self.isolated.push(format!("{name} on {nickname}"));
            }
        }
    }
}
