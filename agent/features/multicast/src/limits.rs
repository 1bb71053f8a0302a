//! Limits the multicast groups of each pod and of the whole node, and names the pods that reach a limit.
//!
//! The node announces its groups to the peers in its *listing* in the directory, which holds at most
//! `MAX_GROUPS`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use weave_kernel::names::MAX_GROUPS_PER_POD;
use weave_proto::Names;
use weave_proto::local::cni::PodPort;
use weave_proto::peer::directory::MAX_GROUPS;
use weave_proto::text::abridged;

use super::entries::is_link_local;

const MAX_PER_POD: usize = MAX_GROUPS_PER_POD as usize;
/// The most pods that a warning names.
const MAX_NAMED: usize = 5;
/// How long the status reports that the bridge's multicast database was full. The kernel then switches
/// snooping off, and the agent switches it on again. So the bridge looks healthy until a pod reports a group
/// that does not fit. The bridge asks for such reports only every 125 s.
const FULL_BRIDGE_LIFETIME: Duration = Duration::from_secs(300);

/// The groups that pods of this node have joined, with the names of their ports.
pub type Members = BTreeMap<IpAddr, BTreeSet<String>>;

/// The limits that the pods have reached.
#[derive(Debug, Default)]
pub(super) struct Excess {
    pub(super) ports: LimitedPorts,
    /// When the bridge was last seen with a full multicast database.
    pub(super) bridge_full_at: Option<Instant>,
}

/// The ports whose pods have reached a limit.
#[derive(Debug, Default)]
pub(super) struct LimitedPorts {
    /// The ports that have all the groups that a pod may have.
    full: BTreeSet<String>,
    /// The ports with groups that the node's listing has no room for.
    unlisted: BTreeSet<String>,
}

/// Returns the members within the limits, and the ports that reach a limit. Takes the first group of every
/// port, then the second of every port, and so on. So the pods with the most groups lose some first.
pub(super) fn admit_members(groups_by_port: &BTreeMap<String, BTreeSet<IpAddr>>) -> (Members, LimitedPorts) {
    let mut limited = LimitedPorts::default();
    let mut joins = Vec::new();
    for (port, groups) in groups_by_port {
        if groups.len() >= MAX_PER_POD {
            limited.full.insert(port.clone());
        }
        // Link-local groups reach all nodes anyway, so they need no room in the listing.
        let listed = groups.iter().copied().filter(|&group| !is_link_local(group)).take(MAX_PER_POD);
        joins.extend(listed.enumerate().map(|(position, group)| (position, group, port)));
    }
    joins.sort_unstable();

    let mut members = Members::new();
    for (_, group, port) in joins {
        if members.len() < MAX_GROUPS || members.contains_key(&group) {
            members.entry(group).or_default().insert(port.clone());
        } else {
            limited.unlisted.insert(port.clone());
        }
    }
    (members, limited)
}

impl Excess {
    /// Returns whether [`Self::warning`] names pods.
    pub(super) fn has_ports(&self) -> bool {
        !(self.ports.full.is_empty() && self.ports.unlisted.is_empty())
    }

    /// Returns the warning for the status. `None` if no limit is reached.
    pub(super) fn warning(&self, names: &Names, pods: &[PodPort], now: Instant) -> Option<String> {
        let mut parts = Vec::new();
        if self.bridge_full_at.is_some_and(|at| now < at + FULL_BRIDGE_LIFETIME) {
            parts.push(format!(
                "the bridge's list of multicast groups is full, so pods miss groups of other nodes: remove the pod that joins too \
                 many, and if this warning stays, run `ip link delete {}`; the agent creates the bridge again",
                names.bridge
            ));
        }
        if !self.ports.full.is_empty() {
            let pods = labels(&self.ports.full, pods);
            parts.push(format!(
                "a pod has {MAX_PER_POD} multicast groups, and further ones do not reach it: {pods}"
            ));
        }
        if !self.ports.unlisted.is_empty() {
            parts.push(format!(
                "the pods of this node have more than {MAX_GROUPS} multicast groups, so those with the most miss some from other \
                 nodes: {}",
                labels(&self.ports.unlisted, pods)
            ));
        }
        if parts.is_empty() { None } else { Some(parts.join("; ")) }
    }
}

/// Returns the names and addresses of the pods behind the first `MAX_NAMED` ports, and the number of the
/// others.
fn labels(ports: &BTreeSet<String>, pods: &[PodPort]) -> String {
    let label = |port: &String| match pods.iter().find(|pod| pod.host_interface == *port) {
        Some(pod) => format!("{} at {}", pod.pod.as_ref().unwrap_or(port), pod.address),
        None => port.clone(),
    };
    abridged(ports.iter().map(label), MAX_NAMED)
}

#[cfg(test)]
mod tests {
    use weave_proto::names::USUAL;

    use super::*;

    fn groups(port: u8, count: u8) -> (String, BTreeSet<IpAddr>) {
        (format!("port{port}"), (0..count).map(|it| IpAddr::from([239, 0, port, it])).collect())
    }

    fn limited(ports: impl IntoIterator<Item = (String, BTreeSet<IpAddr>)>) -> (Members, Option<String>) {
        let (members, ports) = admit_members(&ports.into_iter().collect());
        let excess = Excess { ports, bridge_full_at: None };
        (members, excess.warning(&USUAL, &[], Instant::now()))
    }

    #[test]
    fn groups_above_the_limit_of_a_pod_are_left_out_and_named() {
        let (members, warning) =
            limited([groups(1, 63), ("mdns".to_owned(), ["ff02::fb".parse().unwrap()].into())]);
        assert_eq!((members.len(), warning), (63, None));
        let (members, warning) = limited([groups(1, 200), groups(2, 64), groups(3, 1)]);
        assert!(members.len() == 129 && warning.unwrap().ends_with("reach it: port1, port2"));
    }

    #[test]
    fn pod_with_few_groups_keeps_them_on_a_full_node() {
        let (members, warning) =
            limited((10..30).map(|port| groups(port, 60)).chain([groups(0, 3), groups(99, 3)]));
        assert_eq!(members.len(), MAX_GROUPS);
        assert!(groups(99, 3).1.iter().all(|group| members.contains_key(group)));
        assert!(warning.unwrap().ends_with("port10, port11, port12, port13, port14, 15 more"));
    }

    #[test]
    fn full_bridge_is_reported_beyond_the_next_query() {
        let now = Instant::now();
        let excess = Excess { bridge_full_at: Some(now), ..Excess::default() };
        assert!(excess.warning(&USUAL, &[], now + Duration::from_secs(140)).unwrap().contains("is full"));
        assert_eq!(excess.warning(&USUAL, &[], now + FULL_BRIDGE_LIFETIME), None);
    }
}
