//! Lists the multicast groups and their members for the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_multicast::Members;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::directory::{GroupStatus, MemberNode};
use weave_proto::local::status::Status;
use weave_proto::peer::directory::Directory;
use weave_settings::table::MULTICAST;
use weave_status::complete_status;
use weave_status::peers::locked_membership;

use super::DirectoryAdapter;
use crate::attachment::adapters::AllocatorAdapter;

impl DirectoryAdapter {
    /// Returns the multicast groups, each with its pods on this node and the other nodes that have members.
    pub async fn groups(&self, addresses: &AllocatorAdapter) -> Result<Vec<GroupStatus>, Failure> {
        let Some(members) = &self.members else {
            let is_locked = locked_membership(&addresses.status.borrow()).is_some();
            let remedy = MULTICAST.advice_for_all("true", is_locked);
            let message = format!("multicast is off on this node: {remedy}");
            return Err(Failure::new(FailureCode::Refused, message));
        };

        let status = complete_status(&addresses.status).await;
        let mut groups = local_groups(members.borrow().as_ref(), &status);
        add_member_nodes(&mut groups, &self.directory.borrow(), &status);
        Ok(groups.into_values().collect())
    }
}

/// Returns the groups that have members on this node. `members` is `None` until the kernel's groups are read.
fn local_groups(members: Option<&Members>, status: &Status) -> BTreeMap<IpAddr, GroupStatus> {
    let mut groups = BTreeMap::new();
    for (&group, ports) in members.into_iter().flatten() {
        let pods: BTreeSet<_> = ports.iter().map(|port| member_label(status, port)).collect();
        groups.insert(group, GroupStatus { group, pods: pods.into_iter().collect(), nodes: Vec::new() });
    }
    groups
}

/// Adds each other node to the groups that it lists.
fn add_member_nodes(groups: &mut BTreeMap<IpAddr, GroupStatus>, directory: &Directory, status: &Status) {
    let nicknames: BTreeMap<_, _> =
        status.router.peers.iter().map(|peer| (peer.name, &peer.nickname)).collect();
    for (&peer, listed) in directory.iter().filter(|(peer, _)| **peer != status.name) {
        for &group in listed.listing.entries.groups.iter().flatten() {
            let nickname = nicknames.get(&peer).map(|&nickname| nickname.clone());
            let entry = groups.entry(group).or_insert_with(|| GroupStatus {
                group,
                pods: Vec::new(),
                nodes: Vec::new(),
            });
            entry.nodes.push(MemberNode { peer, nickname });
        }
    }
}

/// Names the member of a group at a port: by its pod, or else by its address, or else by the port.
fn member_label(status: &Status, port: &str) -> String {
    let mut allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
    match allocations.find(|allocation| allocation.host_interface.as_deref() == Some(port)) {
        Some(allocation) => allocation.pod.clone().unwrap_or_else(|| allocation.address.to_string()),
        None => port.to_owned(),
    }
}
