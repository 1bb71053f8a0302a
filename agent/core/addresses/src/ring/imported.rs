//! Merges the rings of the oldest store format, which have neither donations nor signatures.
//!
//! Such a ring is a list of entries. Each reaches from its first address, the *token*, to the next entry.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_proto::peer::checkpoint::ImportedEntry;

/// Merges two unsigned rings of the oldest store format. At each token of either ring, the entry that was
/// inherited more often wins. Otherwise the entry that begins at this token wins, and then the one with the
/// higher version.
pub(crate) fn merge_imported(one: &[ImportedEntry], other: &[ImportedEntry]) -> Vec<ImportedEntry> {
    let tokens: BTreeSet<IpAddr> = one.iter().chain(other).map(|entry| entry.token).collect();
    tokens.into_iter().filter_map(|token| latest_entry(one, other, token)).collect()
}

/// Returns the latest of the entries that cover `token` in two imported rings, if it begins at `token`.
fn latest_entry(one: &[ImportedEntry], other: &[ImportedEntry], token: IpAddr) -> Option<ImportedEntry> {
    let covering = covering_entry(one, token).into_iter().chain(covering_entry(other, token));
    let winner =
        covering.max_by_key(|entry| (entry.takeovers, entry.token == token, entry.version, entry.owner))?;
    // If an entry that begins earlier wins, its heir has taken over this token's addresses too.
    if winner.token == token { Some(winner) } else { None }
}

/// Returns the last entry that begins at `token` or before it.
fn covering_entry(ring: &[ImportedEntry], token: IpAddr) -> Option<ImportedEntry> {
    let following = ring.partition_point(|entry| entry.token <= token);
    ring.get(following.checked_sub(1)?).copied()
}
