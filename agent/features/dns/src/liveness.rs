//! Decides which peers are *live*: the DNS server answers only with the names of these peers.
//!
//! A reachable peer is live. Containers keep running while their agent is down. So an unreachable peer stays
//! live while its node replies to pings, for at most an hour.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::directory::{Directory, ListedPeer};

/// How long an unreachable peer stays live without a ping reply. It covers a restart of the agent, and
/// several lost pings.
const SILENT_LIFETIME: Duration = Duration::from_secs(10);
/// How long an unreachable peer stays live at most. Without its agent, the names of containers that end are
/// not removed.
const MAX_LIFETIME: Duration = Duration::from_secs(3600);

/// When the node of each unreachable peer has last replied to a ping.
pub(crate) type LastReplies = BTreeMap<PeerName, Instant>;

/// Returns the peers of the directory whose names are served.
pub(crate) fn live_peers<'a>(
    directory: &'a Directory,
    replies: &LastReplies,
    now: Instant,
) -> Vec<&'a ListedPeer> {
    directory.values().filter(|peer| is_live(peer, replies, now)).collect()
}

fn is_live(peer: &ListedPeer, replies: &LastReplies, now: Instant) -> bool {
    let Some(since) = peer.unreachable_since else { return true };
    let last_seen = replies.get(&peer.listing.owner).map_or(since, |&reply| reply.max(since));
    now < last_seen + SILENT_LIFETIME && now < since + MAX_LIFETIME
}
