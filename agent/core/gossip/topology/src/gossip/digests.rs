//! Makes and compares *digests*, which list the version of each advertisement that a peer has.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use weave_proto::PeerName;
use weave_proto::peer::{Advertisement, Digest, Summary, VersionStamp};

/// The advertisements that two peers must exchange.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Difference {
    /// Newer at the other peer, or missing here.
    pub(crate) wanted: Vec<PeerName>,
    /// Newer here, or missing at the other peer.
    pub(crate) offered: Vec<PeerName>,
}

/// Compares a digest with the advertisements that this peer offers to others (`ours`). `find` also finds
/// those that it no longer offers.
pub(crate) fn compare<'a>(
    theirs: &[VersionStamp],
    ours: impl Iterator<Item = &'a Advertisement>,
    find: impl Fn(PeerName) -> Option<&'a Advertisement>,
) -> Difference {
    let mut difference = Difference::default();
    for stamp in theirs {
        match find(stamp.name).map(|known| stamp.cmp(&known.stamp())) {
            None | Some(Ordering::Greater) => difference.wanted.push(stamp.name),
            Some(Ordering::Equal) => {}
            Some(Ordering::Less) => difference.offered.push(stamp.name),
        }
    }

    let listed: BTreeSet<PeerName> = theirs.iter().map(|stamp| stamp.name).collect();
    difference.offered.extend(ours.map(|own| own.name).filter(|name| !listed.contains(name)));
    difference
}

/// Returns the digest of these advertisements and of the allocator's state.
pub(crate) fn digest<'a>(advertisements: impl Iterator<Item = &'a Advertisement>, ipam: u64) -> Digest {
    let mut stamps: Vec<VersionStamp> = advertisements.map(Advertisement::stamp).collect();
    stamps.sort();
    Digest { advertisements: stamps, ipam }
}

/// Returns the hash of a digest.
pub(crate) fn summary(digest: &Digest) -> Summary {
    Summary {
        advertisements: digest.advertisements.iter().map(VersionStamp::hash).fold(0, u64::wrapping_add),
        ipam: digest.ipam,
    }
}
