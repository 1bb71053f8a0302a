//! Directories, and the first of them, which has the multicast groups of all nodes.
//!
//! Each peer signs one [`Listing`] with its own entries. The other peers keep the newest one, and pass it on
//! unchanged. The [containers](super::containers), the [labels](super::labels), the [settings](super::settings) and the
//! uplinks of [exit nodes](super::exits) are further directories, whose listings have another [`Content`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::ownership::Signature;
use super::{GossipVersion, VersionStamp};
use crate::labels::{CONTAINER_LEN, is_valid_name};
use crate::{PeerName, PeerUid};

/// The most names in a listing: four for each port of a full bridge.
pub const MAX_NAMES: usize = 4096;
/// The most multicast groups in a listing.
pub const MAX_GROUPS: usize = 1024;

/// What the listings of a directory contain.
pub trait Content: Default + Clone + PartialEq + Serialize {
    /// The beginning of the signed text. With it, the signature of a listing is not valid in another
    /// directory.
    const PURPOSE: &str;
    /// Whether peers send [`Changes`] in this directory.
    const HAS_DIFFERENCES: bool = false;

    /// Returns the number of entries, by which peers limit the memory of a directory.
    fn count(&self) -> usize;

    /// Returns whether the entries are valid, and within the limits.
    fn is_valid(&self) -> bool;

    /// Returns what leads from `base` to these entries. By default, that is all of them.
    fn difference_from(&self, _base: &Self) -> Difference<Self> {
        Difference { removed: Vec::new(), added: self.clone() }
    }

    /// Returns the entries to which a result of [`Self::difference_from`] leads from these.
    #[must_use]
    fn with_difference(&self, difference: Difference<Self>) -> Self {
        difference.added
    }
}

/// How the entries of a listing differ from those of an earlier one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference<C> {
    /// The positions of the earlier entries that are gone, in ascending order.
    pub removed: Vec<u32>,
    /// The new entries.
    pub added: C,
}

/// A listing, for a receiver that has an earlier one of its owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes<C> {
    /// The version of the earlier listing.
    pub base: VersionStamp,
    /// Its signature covers all entries, not only the new ones.
    pub listing: Listing<Difference<C>>,
}

/// A message about a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryMessage<C = Entries> {
    /// The listing of one peer.
    Listing(Box<Listing<C>>),
    /// The sender has these listings. The receiver requests those that it lacks.
    News(Vec<VersionStamp>),
    /// Requests the listings of these peers.
    Request(Vec<PeerName>),
    /// The wrapping sum of [`VersionStamp::hash`] over the sender's listings of reachable peers.
    Summary(u64),
    /// The listing of one peer. A receiver that lacks its base takes it for news.
    Changes(Box<Changes<C>>),
    /// Requests the listings that follow these. The reply may have only their changes.
    ChangesRequest(Vec<VersionStamp>),
}

/// The entries of one peer, with its signature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Listing<C = Entries> {
    pub owner: PeerName,
    /// Increases with each start of the peer's agent.
    pub uid: PeerUid,
    /// Counts the peer's listings since that start.
    pub version: GossipVersion,
    pub entries: C,
    /// Signs [`listing_text`](crate::codec::listing_text).
    pub signature: Signature,
}

/// What a peer lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entries {
    /// The names in ascending order, at most [`MAX_NAMES`]. Only for peers that lack
    /// [`Features::RECORDS`](super::Features::RECORDS).
    pub names: Vec<NameEntry>,
    /// The groups that its pods have joined, at most [`MAX_GROUPS`]. `None` if the peer has no multicast.
    pub groups: Option<BTreeSet<IpAddr>>,
}

/// One address of a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NameEntry {
    /// The name without the domain: see [`is_valid_name`].
    pub name: String,
    /// The address.
    pub address: IpAddr,
    /// The start of the container's ID, for the status. The released wire format has an empty text if the
    /// name belongs to no container.
    pub container: String,
}

/// The listings that a peer knows, including its own.
pub type Directory<C = Entries> = BTreeMap<PeerName, ListedPeer<C>>;

/// A peer of the [`Directory`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedPeer<C = Entries> {
    /// Its newest listing.
    pub listing: Arc<Listing<C>>,
    /// `None` while links lead to the peer.
    pub unreachable_since: Option<Instant>,
}

fn are_valid_groups(groups: &BTreeSet<IpAddr>) -> bool {
    groups.len() <= MAX_GROUPS && groups.iter().all(IpAddr::is_multicast)
}

impl NameEntry {
    fn is_valid(&self) -> bool {
        is_valid_name(&self.name) && self.container.len() <= CONTAINER_LEN
    }
}

impl<C> Listing<C> {
    /// Returns the owner and the version.
    pub const fn stamp(&self) -> VersionStamp {
        VersionStamp { name: self.owner, uid: self.uid, version: self.version }
    }

    /// Returns this listing with its entries in another form.
    pub const fn with_entries<D>(&self, entries: D) -> Listing<D> {
        Listing {
            owner: self.owner,
            uid: self.uid,
            version: self.version,
            entries,
            signature: self.signature,
        }
    }
}

impl Content for Entries {
    const PURPOSE: &str = "weave listing";

    fn count(&self) -> usize {
        self.names.len() + self.groups.as_ref().map_or(0, BTreeSet::len)
    }

    fn is_valid(&self) -> bool {
        self.names.len() <= MAX_NAMES
            && self.names.is_sorted()
            && self.names.iter().all(NameEntry::is_valid)
            && self.groups.as_ref().is_none_or(are_valid_groups)
    }
}
