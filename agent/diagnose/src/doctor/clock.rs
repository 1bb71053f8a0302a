//! Compares this node's clock with those of a few peers.

use super::{Finding, Node, PeerClock};

const CHECK: &str = "clock";
/// The largest accepted difference, in seconds. Clocks are read in whole seconds, and NTP keeps them much
/// closer.
pub(super) const TOLERANCE: u64 = 2;

pub(super) fn check(node: &Node) -> Vec<Finding> {
    if node.clocks.is_empty() {
        return vec![Finding::skipped(CHECK, "no other node has reported its time")];
    }
    let differences: Vec<_> = node.clocks.iter().filter_map(difference).collect();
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

/// Describes how this node's clock differs from the peer's. `None` if they agree.
fn difference(clock: &PeerClock) -> Option<String> {
    let seconds_ahead = clock.asked.start().saturating_sub(clock.time);
    let seconds_behind = clock.time.saturating_sub(*clock.asked.end());
    let (seconds, direction) =
        if seconds_ahead > seconds_behind { (seconds_ahead, "ahead of") } else { (seconds_behind, "behind") };
    if seconds > TOLERANCE { Some(format!("{seconds} s {direction} {}", clock.nickname)) } else { None }
}
