//! Compares this node's clock with those of a few peers.

use std::ops::RangeInclusive;

use super::{Finding, Node};

const CHECK: &str = "clock";
/// The largest accepted difference, in seconds. Clocks are read in whole seconds, and NTP keeps them much
/// closer.
pub(super) const TOLERANCE: u64 = 2;

/// A reading of a peer's clock. Times are seconds since 1970.
#[derive(Debug)]
pub struct PeerClock {
    /// The peer's host name.
    pub nickname: String,
    /// The time that the peer reported.
    pub time: u64,
    /// This node's clock when it sent the query, and when the answer arrived. Any time in between counts as
    /// equal.
    pub asked: RangeInclusive<u64>,
}

impl PeerClock {
    /// Describes how this node's clock differs from the peer's. `None` if they agree.
    fn difference(&self) -> Option<String> {
        let seconds_ahead = self.asked.start().saturating_sub(self.time);
        let seconds_behind = self.time.saturating_sub(*self.asked.end());
        let (seconds, direction) = if seconds_ahead > seconds_behind {
            (seconds_ahead, "ahead of")
        } else {
            (seconds_behind, "behind")
        };
        if seconds > TOLERANCE { Some(format!("{seconds} s {direction} {}", self.nickname)) } else { None }
    }
}

pub(super) fn check(node: &Node) -> Vec<Finding> {
    if node.clocks.is_empty() {
        return vec![Finding::skipped(CHECK, "no other node has reported its time")];
    }
    let differences: Vec<_> = node.clocks.iter().filter_map(PeerClock::difference).collect();
    if differences.is_empty() {
        let names: Vec<_> = node.clocks.iter().map(|clock| clock.nickname.as_str()).collect();
        return vec![Finding::ok(CHECK, format!("it agrees with {}", names.join(", ")))];
    }
    let text = format!(
        "this node is {}. Logs cannot be compared, and certificates and tokens of Kubernetes may be refused",
        differences.join(", ")
    );
    // If at least half of the peers agree with this node, the clocks of the others are probably the wrong
    // ones.
    let is_in_majority = differences.len() * 2 <= node.clocks.len();
    let place = if is_in_majority {
        "the named nodes"
    } else {
        "this node, and if that does not help, on the named ones"
    };
    vec![Finding::warning(CHECK, text, format!("run `timedatectl set-ntp true` on {place}"))]
}
