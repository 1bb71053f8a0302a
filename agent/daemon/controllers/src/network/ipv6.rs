//! Decides whether this node gives pods IPv6 addresses. If it cannot, the status says why, and IPv4 works as
//! usual.
//!
//! `node_sync` passes each desired state of the node's network (the *spec*) through `Ipv6Gate::admit`. Pods
//! get the IPv6 range if the kernel and the MTU allow IPv6, no other route overlaps the range, and the rules
//! of network policies apply to it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use weave_kernel::KernelError;
use weave_node::net::overlap::Overlap;
use weave_node::net::{NodeHealth, ipv6, overlap};
use weave_node::spec::NodeSpec;
use weave_policy_engine::{Ipv6Transition, PolicyHandle};
use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::{Cidr, Ipv6Range, Names};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::IPV6_RANGES;

use super::ipv6_history::Ipv6History;

/// Admits the IPv6 range to the spec, and remembers the checks that it has made.
pub struct Ipv6Gate {
    sysctl_root: PathBuf,
    notes: Notes,
    admission: Admission,
    /// The range that has passed the check for overlapping routes. It is not checked again, so pods keep it
    /// if such a route appears.
    free_range: Option<Ipv6Range>,
    policy_range: PolicyRange,
    /// The last check of the kernel's settings. `None` until a range is wanted.
    kernel_check: Option<KernelCheck>,
    history: Ipv6History,
    other_ranges: OtherRanges,
}

/// The decision about the range of the last spec.
enum Admission {
    Unwanted,
    Granted(Ipv6Range),
    Refused {
        reason: Refusal,
        /// The range, if it gets an `unreachable` route. Otherwise the node's own packets to pods take its
        /// default route, unencrypted.
        unreachable: Option<Ipv6Range>,
    },
}

/// Why pods do not get the wanted range.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("pods of this node have no IPv6, because network policies cannot cover them: {0}")]
    Policies(io::Error),
    #[error("pods of this node have no IPv6, because {0}")]
    Overlap(Overlap),
    #[error("pods of this node have no IPv6, because the agent {0}")]
    UnlistedRoutes(KernelError),
    /// The result of [`ipv6::obstacle`].
    #[error("pods of this node have no IPv6, because {0}")]
    Kernel(String),
}

/// The result of the search for routes of other programs that overlap the wanted range.
enum RouteCheck {
    Free,
    /// The kernel has IPv6 disabled, so it has no such routes and accepts none.
    Skipped,
    Failed(Refusal),
}

/// The result of the search for routes of other programs that overlap a peer's other range, or an earlier
/// one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OtherRange {
    Free,
    /// A route of another program overlaps the range. A peer's wrong prefix must not block that network.
    InUse,
    /// The routes could not be listed.
    Unknown,
}

/// Decides which ranges other than this node's own get an `unreachable` route. It keeps the result of each
/// successful search, because a search lists all routes of the node.
#[derive(Default)]
struct OtherRanges(BTreeMap<Cidr, OtherRange>);

impl OtherRanges {
    /// Returns whether the range gets an `unreachable` route. Calls `find_overlap` unless an earlier call for
    /// the range has succeeded.
    fn must_block(
        &mut self,
        range: Cidr,
        find_overlap: impl FnOnce() -> Result<Option<Overlap>, KernelError>,
    ) -> bool {
        let state = self.0.entry(range).or_insert(OtherRange::Unknown);
        if *state == OtherRange::Unknown {
            match find_overlap() {
                Ok(Some(_)) => *state = OtherRange::InUse,
                Ok(None) => *state = OtherRange::Free,
                Err(error) => {
                    tracing::debug!(%range, %error, "cannot check an IPv6 range for overlapping routes")
                }
            }
        }
        // Only a known overlap spares a range, because packets to it leave unencrypted.
        *state != OtherRange::InUse
    }

    /// Returns whether a search has failed, and must be retried.
    fn needs_retry(&self) -> bool {
        self.0.values().any(|state| *state == OtherRange::Unknown)
    }

    fn retain(&mut self, is_kept: impl Fn(&Cidr) -> bool) {
        self.0.retain(|range, _| is_kept(range));
    }
}

/// The range that the network policies have accepted. `None` means that pods have no IPv6.
enum PolicyRange {
    /// They have accepted nothing since the agent started.
    Unsent,
    /// They had another range before, and the node's network has not been applied completely since.
    Replacing(Option<Ipv6Range>),
    Settled(Option<Ipv6Range>),
}

impl PolicyRange {
    /// Passes the range to the network policies, unless they have it already.
    async fn send(&mut self, range: Option<Ipv6Range>, policies: &PolicyHandle) -> io::Result<()> {
        if matches!(*self, Self::Replacing(accepted) | Self::Settled(accepted) if accepted == range) {
            return Ok(());
        }
        *self = match policies.set_ipv6(range).await? {
            Ipv6Transition::ReplacesRange => Self::Replacing(range),
            Ipv6Transition::Seamless => Self::Settled(range),
        };
        Ok(())
    }
}

/// Whether the kernel's settings allow IPv6 with an MTU.
struct KernelCheck {
    mtu: u32,
    obstacle: Option<String>,
}

impl KernelCheck {
    fn run(sysctl_root: &Path, mtu: u32) -> Self {
        Self { mtu, obstacle: ipv6::obstacle(sysctl_root, mtu) }
    }

    fn is_outdated(&self, sysctl_root: &Path) -> bool {
        Self::run(sysctl_root, self.mtu).obstacle != self.obstacle
    }
}

impl Ipv6Gate {
    pub fn new(sysctl_root: PathBuf, data_dir: &Path, notes: Notes) -> Self {
        Self {
            sysctl_root,
            history: Ipv6History::load(IPV6_RANGES.at(data_dir).reporting_to(&notes)),
            notes,
            admission: Admission::Unwanted,
            free_range: None,
            policy_range: PolicyRange::Unsent,
            kernel_check: None,
            other_ranges: OtherRanges::default(),
        }
    }

    /// Gives the spec the `wanted` range if the node can have it, and network policies cover it.
    pub(crate) async fn admit(
        &mut self,
        spec: &mut NodeSpec,
        wanted: Option<Ipv6Range>,
        policies: &PolicyHandle,
    ) {
        self.admission = match wanted {
            Some(range) => self.decide(spec.options.names, spec.mtu, range, policies).await,
            None => {
                // Pods get no IPv6 either way, and the next spec retries.
                if let Err(error) = self.policy_range.send(None, policies).await {
                    tracing::debug!(%error, "cannot remove the IPv6 range from the network policies");
                }
                Admission::Unwanted
            }
        };

        let (granted, unreachable, warning) = match &self.admission {
            Admission::Unwanted => (None, None, None),
            Admission::Granted(range) => (Some(*range), None, None),
            Admission::Refused { reason, unreachable } => (None, *unreachable, Some(reason.to_string())),
        };
        spec.options.ipv6 = granted;
        spec.options.unreachable_ipv6 = unreachable.map(Cidr::from).into_iter().collect();
        self.notes.set(ProblemKind::NoIpv6, warning);
        self.notes.show(ProblemKind::Ipv6Mtu, narrow_paths(spec));
    }

    /// Checks the kernel, the routes and the policies. Each check runs even if an earlier one has failed, so
    /// the policies always learn the range.
    async fn decide(
        &mut self,
        names: &Names,
        mtu: u32,
        range: Ipv6Range,
        policies: &PolicyHandle,
    ) -> Admission {
        let kernel = KernelCheck::run(&self.sysctl_root, mtu);
        let obstacle = kernel.obstacle.clone();
        self.kernel_check = Some(kernel);

        let routes = self.check_routes(names, range);
        // Only a range without overlapping routes may become `unreachable`, or another network is blocked.
        let free = if matches!(routes, RouteCheck::Free) { Some(range) } else { None };
        self.free_range = free.or(self.free_range);

        let covered = self.policy_range.send(Some(range), policies).await;
        let reason = if let Err(error) = covered {
            Refusal::Policies(error)
        } else if let RouteCheck::Failed(refusal) = routes {
            refusal
        } else if let Some(obstacle) = obstacle {
            Refusal::Kernel(obstacle)
        } else {
            return Admission::Granted(range);
        };
        Admission::Refused { reason, unreachable: free }
    }

    fn check_routes(&self, names: &Names, range: Ipv6Range) -> RouteCheck {
        if !self.accepts_routes() {
            return RouteCheck::Skipped;
        }
        if self.free_range == Some(range) {
            return RouteCheck::Free;
        }
        match overlap::find_if_unused(names, range.cidr()) {
            Ok(None) => RouteCheck::Free,
            Ok(Some(overlap)) => RouteCheck::Failed(Refusal::Overlap(overlap)),
            Err(error) => RouteCheck::Failed(Refusal::UnlistedRoutes(error)),
        }
    }

    /// Adds unreachable routes for the pods that have another prefix than the `own` one. `of_peers` are the
    /// peers' other ranges. Must follow [`Self::admit`], which replaces the spec's unreachable routes.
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
        match own {
            Some(own) => others.retain(|range| *range != own),
            // Without a prefix, the anti-spoofing filter drops all IPv6 packets of pods. So such a node keeps
            // no route for an earlier range.
            None => others.retain(|range| of_peers.contains(range)),
        }
        self.other_ranges.retain(|range| others.contains(range));
        if others.is_empty() || !self.accepts_routes() {
            return;
        }

        let names = spec.options.names;
        for range in others {
            if self.other_ranges.must_block(range, || overlap::find(names, range)) {
                spec.options.unreachable_ipv6.insert(range);
            }
        }
    }

    /// Warns while the kernel refuses to give up an earlier prefix. `health` must be that of the newest spec.
    pub fn report(&mut self, health: &NodeHealth) {
        let problem = match self.policy_range {
            PolicyRange::Replacing(range) if health.is_applied => {
                self.policy_range = PolicyRange::Settled(range);
                None
            }
            PolicyRange::Replacing(_) => health.problems.first(),
            PolicyRange::Unsent | PolicyRange::Settled(_) => None,
        };
        let warning = problem.map(|problem| {
            format!("IPv6 packets of pods may be dropped, because the node cannot give up its earlier prefix: {problem}")
        });
        self.notes.set(ProblemKind::EarlierIpv6Prefix, warning);
    }

    /// Returns whether a range was wanted for the last spec, and pods did not get it.
    pub(crate) const fn is_refused(&self) -> bool {
        matches!(self.admission, Admission::Refused { .. })
    }

    /// Returns whether [`Self::admit`] or [`Self::block_other_ranges`] may decide differently now.
    pub(crate) fn is_outdated(&self) -> bool {
        self.is_refused()
            || self.other_ranges.needs_retry()
            || self.history.is_outdated(Instant::now())
            || self.kernel_check.as_ref().is_some_and(|check| check.is_outdated(&self.sysctl_root))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_listing_blocks_the_range_until_a_retry_succeeds() {
        let range: Cidr = "fd00:1::a20:0/108".parse().unwrap();
        let overlap =
            Overlap { mesh_range: range, destination: range, device: None, table: 0, is_aggregate: false };
        for (found, is_blocked) in [(Some(overlap), false), (None, true)] {
            let mut ranges = OtherRanges::default();
            let error = KernelError::Observe { what: "routes", error: io::ErrorKind::Interrupted.into() };
            assert!(ranges.must_block(range, || Err(error)));
            assert!(ranges.needs_retry());

            assert_eq!(ranges.must_block(range, || Ok(found)), is_blocked);
            assert!(!ranges.needs_retry());
            assert_eq!(ranges.must_block(range, || panic!("the routes are listed again")), is_blocked);
        }
    }
}
