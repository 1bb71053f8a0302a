//! Decides which peers are *live*: the DNS server answers only with the names of these peers.
//!
//! A reachable peer is live. Containers keep running while their agent is down. So an unreachable peer stays
//! live while its node replies to pings, for at most an hour.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;

/// How long an unreachable peer stays live without a ping reply. It covers a restart of the agent, and
/// several lost pings.
const SILENT_LIFETIME: Duration = Duration::from_secs(10);
/// How long an unreachable peer stays live at most. Without its agent, the names of containers that end are
/// not removed.
const MAX_LIFETIME: Duration = Duration::from_secs(3600);

/// When the node of each unreachable peer has last replied to a ping.
pub(crate) type LastReplies = BTreeMap<PeerName, Instant>;

/// Returns the peers whose names are not served. `unreachable` has the time since when each of its peers has been so.
pub(crate) fn lost_peers(
    unreachable: &BTreeMap<PeerName, Instant>,
    replies: &LastReplies,
    now: Instant,
) -> BTreeSet<PeerName> {
    let is_live = |peer, since: Instant| {
        let last_seen = replies.get(peer).map_or(since, |&reply| reply.max(since));
        now < last_seen + SILENT_LIFETIME && now < since + MAX_LIFETIME
    };
    unreachable.iter().filter(|&(peer, &since)| !is_live(peer, since)).map(|(&peer, _)| peer).collect()
}
