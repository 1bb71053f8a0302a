//! Finds the encrypted tunnels whose keys could not be renewed.

use weave_proto::local::status::{OverdueKeys, Status};
use weave_reporting::notes::ProblemKind;

use super::model::{Affected, Problem, if_affected};
use super::other_peers::OtherPeers;

pub(super) fn overdue_keys(status: &Status, peers: &OtherPeers<'_>) -> Option<Problem> {
    let mut affected = Vec::new();
    for (name, OverdueKeys { age_minutes, reason }) in &status.tunnels.as_ref()?.overdue_keys {
        let label = peers.get(name).map_or_else(|| name.to_string(), |peer| peer.label.clone());
        affected.push(Affected::new(label, format!("keys are {}: {reason}", age_text(*age_minutes))));
    }
    let summary = "the keys of an encrypted tunnel are overdue for renewal";
    let remedy = "packets still pass, encrypted with the old keys. The agents renew them as soon as they can \
        reach each other";
    if_affected(ProblemKind::OverdueKeys, summary, affected, Some(remedy))
}

fn age_text(minutes: u64) -> String {
    const HOUR: u64 = 60;
    const DAY: u64 = 24 * HOUR;
    if minutes < 2 * HOUR {
        format!("{minutes} minutes old")
    } else if minutes < 2 * DAY {
        format!("{} hours old", minutes / HOUR)
    } else {
        format!("{} days old", minutes / DAY)
    }
}
