//! Decides which dropped packets are a problem: those with certain reasons, if the drops last.

use weave_node::firewall::DropReason;
use weave_proto::Names;
use weave_reporting::notes::HOW_TO_SET;

/// Drops are a problem once they have lasted this many seconds. Shorter ones are normal when an agent starts
/// or a path changes.
const MIN_DROPS_TIME: u64 = 30;
/// Drops have ended if there are none for this many seconds. The agent reads the counters every ten seconds.
const DROPS_PAUSE: u64 = 60;
/// The reason for VXLAN packets with a wrong checksum. The kernel drops them before the firewall.
pub const BAD_CHECKSUM: &str = "bad_checksum";

/// A reason for drops that indicates a fault.
pub(super) struct FaultyDrop {
    /// The key of its counter in the status.
    pub(super) reason: &'static str,
    pub(super) summary: &'static str,
    pub(super) remedy: String,
}

/// Returns the drop reasons that indicate a fault. Harmless packets, such as IPv6 of pods, cause
/// the other reasons.
pub(super) fn faulty_drops(names: &Names) -> [FaultyDrop; 8] {
    let port = names.vxlan_port;
    let check_senders =
        format!("check that no NAT is between the nodes, and that no other program uses UDP {port}");
    let raise_rate = format!("raise --multicast-rate on this node {HOW_TO_SET}, or let the pod send less");

    [
        FaultyDrop {
            reason: DropReason::MulticastRate.name(),
            summary: "a pod's multicast and broadcast packets are dropped, because it sends too many",
            remedy: raise_rate,
        },
        FaultyDrop {
            reason: DropReason::ForgedAddress.name(),
            summary: "a pod's packets are dropped, because they have another source address than the pod",
            remedy: "if a pod runs a VPN or a router, let it translate the addresses (masquerade)".to_owned(),
        },
        FaultyDrop {
            reason: DropReason::ForgedMac.name(),
            summary: "a pod's packets are dropped, because their MAC address is taken, or is not the one in the pod's ARP messages",
            remedy: "give each pod one MAC address that no other pod or device of the node has".to_owned(),
        },
        FaultyDrop {
            reason: DropReason::UnknownPort.name(),
            summary: "frames are dropped, because their port of the pods' bridge belongs to no pod",
            remedy: "`bridge link` lists the ports; remove those that another program has added".to_owned(),
        },
        FaultyDrop {
            reason: DropReason::ForgedVxlan.name(),
            summary: "VXLAN packets are dropped, because the sender's address is not a peer's or the peer must encrypt",
            remedy: check_senders,
        },
        FaultyDrop {
            reason: DropReason::ForgedSource.name(),
            summary: "packets with a source address in the range are dropped, because the sender does not own it",
            remedy: "check that no other network uses the range (--ipalloc-range). A container with a second \
                     network also causes such drops, when it replies to an outside address or to `weave trace`".to_owned(),
        },
        FaultyDrop {
            reason: DropReason::AroundOverlay.name(),
            summary: "packets to pods are dropped, because another program's route leads them out of the overlay",
            remedy: "`ip route get ADDRESS`, with a pod's address, shows the route; remove it".to_owned(),
        },
        FaultyDrop {
            reason: BAD_CHECKSUM,
            summary: "VXLAN packets of other nodes are dropped, because their checksums are wrong",
            remedy: "the usual cause is the sender's NIC, which its agent works around; if a node's pods still cannot connect to this one, run `ethtool -K DEVICE tx off` for its NIC".to_owned(),
        },
    ]
}

/// The counter of packets that were dropped for one reason.
#[derive(Debug, Default)]
pub(super) struct DropCounter {
    count: u64,
    /// `None` unless packets were dropped within [`DROPS_PAUSE`].
    period: Option<DropPeriod>,
}

/// The times of the first and the latest drop in a series without a pause.
#[derive(Debug, Clone, Copy)]
struct DropPeriod {
    first: u64,
    latest: u64,
}

impl DropCounter {
    /// Records the total `count` of drops at `now`, in seconds since 1970. A lower count than before means that
    /// the kernel's counter was reset.
    pub(super) fn update(&mut self, count: u64, now: u64) {
        if self.period.is_some_and(|period| now > period.latest + DROPS_PAUSE) {
            self.period = None;
        }
        if count > self.count {
            let first = self.period.map_or(now, |period| period.first);
            self.period = Some(DropPeriod { first, latest: now });
        }
        self.count = count;
    }

    pub(super) const fn has_recent_drops(&self) -> bool {
        self.period.is_some()
    }

    /// Returns when the drops began, if they have lasted long enough to be a problem.
    pub(super) fn problem_since(&self) -> Option<u64> {
        let DropPeriod { first, latest } = self.period?;
        if latest >= first + MIN_DROPS_TIME { Some(first) } else { None }
    }
}
