//! The *intent* for an address: why it may be dialled, and how urgently. The connector computes it from the
//! state of the mesh.
//!
//! The *connection limit* is the most links that a peer wants. An *introduction* is the hole punching before
//! a dial through NAT.

use std::time::Duration;

use weave_proto::PeerName;

/// Whether to dial an address. The first variant is the most urgent. `Search` and `Spare` occur only in a
/// large mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DialPriority {
    /// The mesh may need this link to stay connected, so the connection limit does not apply.
    Required,
    /// The peer is unreachable. Dial whatever the connection limit is, but at a limited rate.
    Search,
    /// Dial if the connection limit allows it.
    Optional,
    /// Dial only if this peer has too few links.
    Spare,
    /// Do not dial. There is a link with the peer, or the address is no longer wanted and only awaits an
    /// attempt's result.
    Unneeded,
}

impl DialPriority {
    /// Returns whether the connection limit applies to such a link.
    pub(crate) const fn is_limited(self) -> bool {
        matches!(self, Self::Optional | Self::Spare)
    }
}

/// How this peer has learned of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressSource {
    /// From a link, from other peers, or from the store.
    Mesh,
    /// The operator has named it.
    Target,
    /// It is a target in the address family that no link with a target uses (`connector/second_family.rs`).
    /// This peer's network may lack that family.
    SecondFamilyTarget,
}

/// Why an address may be dialled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DialIntent {
    pub(crate) priority: DialPriority,
    pub(crate) source: AddressSource,
    /// The peer that others have seen at this address.
    pub(crate) peer: Option<PeerName>,
    /// The time to wait before the first attempt.
    pub(crate) delay: Duration,
    /// Each attempt must follow an introduction of `peer`.
    pub(crate) needs_introduction: bool,
    /// The time between two attempts after the first few. `None` if only the backoff applies.
    pub(crate) rest: Option<Duration>,
}

impl DialIntent {
    /// Returns the intent for an address that is no target and is dialled at once.
    pub(crate) const fn new(priority: DialPriority, peer: Option<PeerName>) -> Self {
        Self {
            priority,
            source: AddressSource::Mesh,
            peer,
            delay: Duration::ZERO,
            needs_introduction: false,
            rest: None,
        }
    }

    /// Returns the intent for the address of a neighbour.
    pub(crate) const fn linked(peer: PeerName) -> Self {
        Self::new(DialPriority::Unneeded, Some(peer))
    }

    /// Returns whether the operator has named the address.
    pub(crate) const fn is_target(&self) -> bool {
        matches!(self.source, AddressSource::Target | AddressSource::SecondFamilyTarget)
    }
}
