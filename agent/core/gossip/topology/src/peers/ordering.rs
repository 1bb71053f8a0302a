//! Decides which of two advertisements of one peer is the newer one.
//!
//! Advertisements are ordered by their *stamp*: first the UID, which grows with each start of the agent, then
//! the version. A neighbour may *invent* an advertisement with a stamp that the real peer can never exceed.
//! So implausibly large stamps do not count as newer.

use weave_proto::peer::Advertisement;
use weave_proto::{PeerKey, PeerName};

/// An advertisement may be at most this many starts newer than the known one. A peer that starts every second
/// needs a century for that, so a larger UID is an invention. Otherwise an invented UID could be so large
/// that the real peer cannot exceed it.
const MAX_STARTS_MISSED: u64 = 1 << 32;
/// By how many versions a forwarded advertisement may be ahead of the last one that its peer has sent
/// directly. A peer makes at most twenty versions per second, and each arrives in less than a second.
const MAX_VERSIONS_UNDER_WAY: u64 = 20;

/// Whether a received advertisement replaces the known one, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MergeOutcome {
    /// It is the first of its peer, is newer than the known one, or replaces an invention.
    Newer,
    Same,
    /// The known one is newer, or the received UID is implausibly large.
    Stale,
    /// The name belongs to this other key.
    Collision(PeerKey),
    /// Too many peers are reported by that neighbour, or by all.
    Crowded,
}

/// Compares an advertisement that the neighbour `from` has sent with the `known` one of the same name. Never
/// returns `Crowded`: the caller checks the limits afterwards.
pub(super) fn compare(
    known: Option<&Advertisement>,
    received: &Advertisement,
    from: PeerName,
) -> MergeOutcome {
    let Some(known) = known else { return MergeOutcome::Newer };
    // Here the known advertisement is the suspect: the peer itself has sent a much older one.
    let replaces_invention = from == received.name && is_invented(known, received);
    if known.key != received.key {
        MergeOutcome::Collision(known.key)
    } else if outranks(received, known) || replaces_invention {
        MergeOutcome::Newer
    } else if received.stamp() == known.stamp() {
        MergeOutcome::Same
    } else {
        MergeOutcome::Stale
    }
}

/// Returns whether an advertisement is newer than the known one, but not by more than [`MAX_STARTS_MISSED`].
pub(crate) fn outranks(received: &Advertisement, known: &Advertisement) -> bool {
    received.stamp() > known.stamp() && received.uid.0.saturating_sub(known.uid.0) <= MAX_STARTS_MISSED
}

/// Returns whether the `suspect` advertisement is newer than any that its peer can have published.
/// `first_hand` is the last one that the peer has sent on a link that is still up. A restart would have ended
/// that link, so any larger UID counts as invented.
pub(crate) fn is_invented(suspect: &Advertisement, first_hand: &Advertisement) -> bool {
    let max_version = first_hand.version.0.saturating_add(MAX_VERSIONS_UNDER_WAY);
    suspect.uid > first_hand.uid || (suspect.uid == first_hand.uid && suspect.version.0 > max_version)
}
