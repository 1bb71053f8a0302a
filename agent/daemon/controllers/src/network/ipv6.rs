//! Decides whether this node gives pods IPv6 addresses. If it cannot, the status says why, and IPv4 works as
//! usual.
//!
//! `node_sync` passes each desired state of the node's network (the *spec*) through `Ipv6Gate::admit`. Pods
//! get the IPv6 range if the kernel and the MTU allow IPv6, no other route overlaps the range, and the rules
//! of network policies apply to it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Instant;

use weave_node::net::{NodeHealth, ipv6, overlap};
use weave_node::policy::PolicyHandle;
use weave_node::spec::NodeSpec;
use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::{Cidr, Ipv6Range, Names};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::IPV6_RANGES;

use super::ipv6_history::Ipv6History;

/// Admits the IPv6 range to the spec, and remembers the checks that it has made.
pub struct Ipv6Gate {
    sysctl_root: PathBuf,
    notes: Notes,
    /// The range that has passed the check for overlapping routes. It is not checked again, so pods keep it
    /// if such a route appears.
    free_range: Option<Ipv6Range>,
    policy_range: PolicyRange,
    /// The last check of the kernel's settings. `None` until a range is wanted.
    kernel_check: Option<KernelCheck>,
    /// A range is wanted, but pods do not get it.
    is_refused: bool,
    /// The last run had another range, and the node's network has not been applied completely since.
    has_earlier_range: bool,
    history: Ipv6History,
    /// Whether a route of another program overlaps each of the other ranges. Each is checked once.
    overlaps: BTreeMap<Cidr, bool>,
}

/// What the network policies know about the IPv6 range.
#[derive(PartialEq, Eq)]
enum PolicyRange {
    /// They have accepted nothing since the agent started.
    Unsent,
    /// They have accepted this range, or that pods have none.
    Accepted(Option<Ipv6Range>),
}

struct KernelCheck {
    mtu: u32,
    /// Why the kernel does not allow IPv6 with that MTU.
    obstacle: Option<String>,
}

impl Ipv6Gate {
    pub fn new(sysctl_root: PathBuf, data_dir: &Path, notes: Notes) -> Self {
        Self {
            sysctl_root,
            history: Ipv6History::load(IPV6_RANGES.at(data_dir).reporting_to(&notes)),
            notes,
            free_range: None,
            policy_range: PolicyRange::Unsent,
            kernel_check: None,
            is_refused: false,
            has_earlier_range: false,
            overlaps: BTreeMap::new(),
        }
    }

    /// Gives the spec the `wanted` range if the node can have it, and network policies cover it.
    pub(crate) async fn admit(
        &mut self,
        spec: &mut NodeSpec,
        wanted: Option<Ipv6Range>,
        policies: &PolicyHandle,
    ) {
        let mut refusal = wanted.and_then(|range| self.check(spec.options.names, range, spec.mtu));
        if let Err(error) = self.inform_policies(wanted, policies).await
            && wanted.is_some()
        {
            refusal = Some(format!("network policies cannot cover them: {error}"));
        }

        self.is_refused = refusal.is_some();
        spec.options.ipv6 = if self.is_refused { None } else { wanted };

        // A refused range gets an `unreachable` route. Otherwise the node's own packets to pods would take
        // its default route, unencrypted. The range must have passed the check for overlaps, or that route
        // would block another network.
        let blocks_range = self.is_refused && self.free_range == wanted && self.accepts_routes();
        let blocked = if blocks_range { wanted } else { None };
        spec.options.unreachable_ipv6 = blocked.map(Cidr::from).into_iter().collect();

        let warning = refusal.map(|reason| format!("pods of this node have no IPv6, because {reason}"));
        self.notes.set(ProblemKind::NoIpv6, warning);
        self.notes.show(ProblemKind::Ipv6Mtu, narrow_paths(spec));
    }

    /// Adds unreachable routes for the pods that have another prefix than the `own` one. `of_peers` are the
    /// peers' other ranges.
    pub(crate) fn block_other_ranges(
        &mut self,
        spec: &mut NodeSpec,
        own: Option<Ipv6Range>,
        of_peers: BTreeSet<Cidr>,
    ) {
        let own = own.map(Cidr::from);
        self.history.update(own.into_iter().chain(of_peers.iter().copied()), Instant::now());
        self.history.save();

        let mut others = self.history.ranges();
        // Without a prefix, the guard drops all IPv6 packets of pods. So such a node keeps no route for an
        // earlier range.
        others.retain(|range| own.map_or_else(|| of_peers.contains(range), |own| own != *range));
        self.overlaps.retain(|range, _| others.contains(range));
        for range in others {
            // A peer's wrong prefix must not block a network of this node.
            if self.accepts_routes() && !self.overlaps_route(spec.options.names, range) {
                spec.options.unreachable_ipv6.insert(range);
            }
        }
    }

    /// Returns whether a route of another program overlaps a range, from the cache if possible. If the routes
    /// cannot be listed, the range is blocked, because packets to it could otherwise leave unencrypted.
    fn overlaps_route(&mut self, names: &Names, range: Cidr) -> bool {
        *self.overlaps.entry(range).or_insert_with(|| matches!(overlap::find(names, range), Ok(Some(_))))
    }

    /// Passes the range, or that there is none, to the network policies, unless they have it already.
    async fn inform_policies(
        &mut self,
        range: Option<Ipv6Range>,
        policies: &PolicyHandle,
    ) -> std::io::Result<()> {
        if self.policy_range != PolicyRange::Accepted(range) {
            self.has_earlier_range = policies.set_ipv6(range).await?;
            self.policy_range = PolicyRange::Accepted(range);
        }
        Ok(())
    }

    /// Warns while the kernel refuses to give up an earlier prefix. `health` must be that of the newest spec.
    pub fn report(&mut self, health: &NodeHealth) {
        if health.is_applied {
            self.has_earlier_range = false;
        }
        let problem = if self.has_earlier_range { health.problems.first() } else { None };
        let warning = problem.map(|problem| {
            format!("IPv6 packets of pods may be dropped, because the node cannot give up its earlier prefix: {problem}")
        });
        self.notes.set(ProblemKind::EarlierIpv6Prefix, warning);
    }

    /// Returns whether [`Self::admit`] may decide differently now.
    pub(crate) fn is_outdated(&self) -> bool {
        let has_changed = |last: &KernelCheck| ipv6::obstacle(&self.sysctl_root, last.mtu) != last.obstacle;
        self.is_refused
            || self.history.is_outdated(Instant::now())
            || self.kernel_check.as_ref().is_some_and(has_changed)
    }

    /// Returns why pods cannot have this range: a route that overlaps it, or a setting of the kernel.
    /// Remembers both checks.
    fn check(&mut self, names: &Names, range: Ipv6Range, mtu: u32) -> Option<String> {
        let kernel_obstacle = ipv6::obstacle(&self.sysctl_root, mtu);
        self.kernel_check = Some(KernelCheck { mtu, obstacle: kernel_obstacle.clone() });
        if self.accepts_routes() && self.free_range != Some(range) {
            match overlap::find_if_unused(names, range.cidr()) {
                Ok(None) => self.free_range = Some(range),
                Ok(Some(overlap)) => return Some(overlap.to_string()),
                Err(error) => return Some(format!("the agent {error}")),
            }
        }
        kernel_obstacle
    }

    /// Returns whether the kernel has IPv6 enabled, whatever the pods' MTU is. Then it can hold an IPv6
    /// route.
    fn accepts_routes(&self) -> bool {
        ipv6::obstacle(&self.sysctl_root, IPV6_MIN_MTU).is_none()
    }
}

/// Returns a warning if VXLAN paths cannot carry the packets that every IPv6 network must carry.
fn narrow_paths(spec: &NodeSpec) -> Option<String> {
    spec.options.ipv6?;
    let by_vxlan = spec.peers.iter().filter(|peer| !peer.uses_tun);
    let measured = by_vxlan.filter_map(|peer| Some((peer.peer, peer.mtu?)));
    let mut narrow = measured.filter(|(_, mtu)| *mtu < IPV6_MIN_MTU);
    let (peer, mtu) = narrow.next()?;
    let others = match narrow.count() {
        0 => String::new(),
        count => format!(" and {count} other peers"),
    };
    Some(format!(
        "large IPv6 packets to {peer}{others} may be lost: the path carries {mtu} bytes, and IPv6 needs {IPV6_MIN_MTU}; raise \
         the MTU between the nodes, or allow sleeve (UDP 6785)"
    ))
}
