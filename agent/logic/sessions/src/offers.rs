//! Exchanges session offers on links with agents before 0.6.0, and derives sessions from them.
//!
//! Such a session has no forward secrecy while its link lives, because the link keeps the secret that the keys
//! come from. Newer agents use [`crate::handshakes`] instead.
//!
//! An *offer* names its sender's index, ciphers, number of queues and UDP port. The *index* is the random
//! number by which a peer identifies the session in the records that it receives. The keys depend on the
//! link's TLS secret and on both indices.
//!
//! ```text
//!   link up ── send own offer, repeat it until the session is confirmed ──┐
//!                                                                         ├──> session with keys of both indices
//!   link up ── receive the peer's offer, keep the last one ───────────────┘
//! ```
//!
//! Offers of one link arrive in the order in which they were sent, because a link is one QUIC stream. So the
//! last offer is the valid one. If an older offer could arrive after it, the peers would use different keys
//! and not notice.
//!
//! Offers can be lost, for example if the receiver does not know the link yet. Each peer repeats its offer,
//! at growing intervals, until it has received an authentic record in the session. It keeps the other peer's
//! offer. So it can choose a new index for itself without another offer from there.
//!
//! No offer is sent in reply to an offer, because two peers would then reply to each other forever. A peer
//! that receives the same offer twice sends a record, because the other peer may not have received one.
//!
//! A pair of indices opens at most one session, because a second one would repeat its keys and nonces. So an
//! offer that returns to an earlier index is refused. A peer that restarts is not affected: it has a new link.
//!
//! A link also tells its peer the source address of this node's VXLAN packets. This module remembers the
//! address that was last sent ([`LinkOffers::take_new_sources`]).

mod negotiation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::SessionOffer;
use weave_sleeve::keys::Role;
use weave_topology::LinkId;

pub use self::negotiation::{NegotiatedSession, NegotiationError, OfferParams, SessionEnds, SessionInputs};
use crate::address::RemoteAddress;
use crate::retry::RetryInterval;
use crate::sessions::Sessions;

/// The time between repetitions of an offer. A session is normally confirmed within two round trips.
const OFFER_INTERVAL: RetryInterval =
    RetryInterval { min: Duration::from_secs(1), max: Duration::from_secs(30) };

/// Maximum number of a peer's indices that are remembered per link. After that, this peer changes its own index,
/// so that no earlier pair can return. A peer needs a new index only when its tunnel device is removed.
const MAX_USED_INDICES: usize = 256;

/// A link on which keys are negotiated.
#[derive(Debug, Clone, Copy)]
pub struct KeyLink {
    /// The peer at the other end.
    pub peer: PeerName,
    /// Whether this peer dialled the link or accepted it.
    pub role: Role,
    /// The peer's address.
    pub address: IpAddr,
    /// The peer's UDP port for links. `None` if the link uses TCP. Then no record is sent to the address by
    /// UDP.
    pub udp_port: Option<u16>,
}

impl KeyLink {
    /// Returns where the peer receives records, if it offers this port.
    pub(crate) fn remote(&self, offered_port: Option<u16>) -> RemoteAddress {
        // The address of a link by TCP may be that of a proxy, so the offered port is of no use.
        RemoteAddress::new(self.address, self.udp_port.and(offered_port))
    }
}

/// What the caller must do about a peer's offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferAction {
    /// Call [`LinkOffers::negotiate`], because the offer has no session yet.
    Negotiate,
    /// Send a record in the open session with this own index. The peer repeats its offer until it gets one.
    Confirm(u32),
    /// Do nothing, because the link is down or leads to another peer.
    Ignore,
}

/// The two indices of a session, as seen by this peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Indices {
    own: u32,
    remote: u32,
}

/// The offers of one link.
#[derive(Debug, Clone)]
struct LinkOffer {
    link: KeyLink,
    own: Option<OwnIndex>,
    peer_offer: Option<SessionOffer>,
    /// The indices of the open session.
    open_indices: Option<Indices>,
    /// The peer's indices that have had a session with the present own index.
    used_indices: BTreeSet<u32>,
    /// Why no session could be derived from the last offer.
    last_error: Option<NegotiationError>,
    /// The source address of VXLAN packets that was last sent to the peer.
    vxlan_source: Option<IpAddr>,
}

impl LinkOffer {
    /// Stores why the offers do not match. Logs it only if it is new, because the peer repeats its offer.
    fn note_error(&mut self, error: NegotiationError) {
        if self.last_error != Some(error) {
            tracing::warn!(peer = %self.link.peer, reason = error.to_string(), "cannot agree on a session");
            self.last_error = Some(error);
        }
    }
}

/// The index that this peer offers for the records it receives.
#[derive(Debug, Clone, Copy)]
struct OwnIndex {
    index: u32,
    /// When the index was offered or the peer's offer changed. The time between repetitions grows from then.
    since: Instant,
    last_sent: Option<Instant>,
}

/// The offers of all links.
#[derive(Debug, Default)]
pub struct LinkOffers {
    all: BTreeMap<LinkId, LinkOffer>,
}

#[expect(missing_docs, reason = "the names explain the other methods")]
impl LinkOffers {
    /// Adds a link. Its offer is sent after [`Self::assign_index`].
    pub fn link_up(&mut self, id: LinkId, link: KeyLink) {
        let new = LinkOffer {
            link,
            own: None,
            peer_offer: None,
            open_indices: None,
            used_indices: BTreeSet::new(),
            last_error: None,
            vxlan_source: None,
        };
        self.all.insert(id, new);
    }

    pub fn link_down(&mut self, link: LinkId) {
        self.all.remove(&link);
    }

    pub fn ids(&self) -> Vec<LinkId> {
        self.all.keys().copied().collect()
    }

    /// Returns whether there is no link.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn peers(&self) -> BTreeSet<PeerName> {
        self.all.values().map(|entry| entry.link.peer).collect()
    }

    pub fn leading_to(&self, peer: PeerName) -> impl Iterator<Item = LinkId> {
        self.all.iter().filter(move |(_, entry)| entry.link.peer == peer).map(|(&id, _)| id)
    }

    /// Returns a link that is up.
    pub fn link(&self, id: LinkId) -> Option<KeyLink> {
        Some(self.all.get(&id)?.link)
    }

    /// Returns why no session with a peer could be derived from its offers.
    pub fn last_error(&self, peer: PeerName) -> Option<NegotiationError> {
        self.all.values().filter(|entry| entry.link.peer == peer).find_map(|entry| entry.last_error)
    }

    /// Returns the links whose peers must receive the new source address of this node's VXLAN packets.
    /// `source` returns the source address that the kernel selects for a destination. The returned addresses
    /// count as sent.
    pub fn take_new_sources(
        &mut self,
        mut source: impl FnMut(IpAddr) -> Option<IpAddr>,
    ) -> Vec<(LinkId, IpAddr)> {
        let mut changed = Vec::new();
        for (&id, entry) in &mut self.all {
            if let Some(addr) = source(entry.link.address)
                && entry.vxlan_source != Some(addr)
            {
                entry.vxlan_source = Some(addr);
                changed.push((id, addr));
            }
        }
        changed
    }

    /// Chooses an unused index for the records that this peer receives with the keys of a link. `random`
    /// returns a random number.
    pub fn assign_index(
        &mut self,
        link: LinkId,
        sessions: &Sessions,
        mut random: impl FnMut() -> u32,
        now: Instant,
    ) {
        let taken: BTreeSet<u32> =
            self.all.values().filter_map(|entry| entry.own).map(|own| own.index).collect();
        let Some(entry) = self.all.get_mut(&link) else { return };
        let index = loop {
            let index = random();
            if !taken.contains(&index) && !sessions.contains(index) {
                break index;
            }
        };
        entry.own = Some(OwnIndex { index, since: now, last_sent: None });
        entry.used_indices.clear();
    }

    /// Replaces the own index of a link that can remember no more of the peer's, and retires its session.
    fn replace_exhausted_index(&mut self, link: LinkId, sessions: &mut Sessions, now: Instant) {
        let exhausted = self.all.get(&link).filter(|entry| entry.used_indices.len() >= MAX_USED_INDICES);
        let Some(OwnIndex { mut index, .. }) = exhausted.and_then(|entry| entry.own) else { return };
        sessions.unlink(index, now);
        // The peer can cause any number of replacements, and random indices would repeat sooner than a count.
        let next = || {
            index = index.wrapping_add(1);
            index
        };
        self.assign_index(link, sessions, next, now);
    }

    /// Returns the offers to send now: new ones, and those to repeat because their session is not confirmed.
    pub fn take_due_offers(
        &mut self,
        params: OfferParams,
        sessions: &Sessions,
        now: Instant,
    ) -> Vec<(LinkId, SessionOffer)> {
        let mut offers = Vec::new();
        for (&id, entry) in &mut self.all {
            let Some(own) = &mut entry.own else { continue };
            // A peer that sends records in the session has received the offer: the keys depend on it.
            if !sessions.is_confirmed(own.index) && OFFER_INTERVAL.is_due(own.since, own.last_sent, now) {
                own.last_sent = Some(now);
                offers.push((id, params.offer(own.index)));
            }
        }
        offers
    }

    /// Stores a peer's offer, if the link is up and leads to `peer`.
    pub fn on_peer_offer(&mut self, link: LinkId, peer: PeerName, offer: SessionOffer) -> OfferAction {
        let Some(entry) = self.all.get_mut(&link).filter(|entry| entry.link.peer == peer) else {
            return OfferAction::Ignore;
        };
        let offered = entry.own.map(|own| Indices { own: own.index, remote: offer.index });
        entry.peer_offer = Some(offer);

        match entry.open_indices {
            Some(open) if offered == Some(open) => OfferAction::Confirm(open.own),
            Some(_) | None => OfferAction::Negotiate,
        }
    }

    /// Derives the session from both offers of a link. The caller must open it.
    ///
    /// Returns `None` if there is nothing to open: the session is already open, an offer is missing, the link
    /// is down, the offers do not match, or the peer's index has been used. The last two are logged once, and
    /// kept for [`Self::last_error`].
    pub fn negotiate(
        &mut self,
        link: LinkId,
        inputs: SessionInputs<impl FnOnce(&[u8]) -> Option<[u8; 32]>>,
        sessions: &mut Sessions,
        now: Instant,
    ) -> Option<NegotiatedSession> {
        self.replace_exhausted_index(link, sessions, now);
        let entry = self.all.get_mut(&link)?;
        let offer = entry.peer_offer.clone()?;
        let indices = Indices { own: entry.own?.index, remote: offer.index };
        if entry.open_indices == Some(indices) {
            return None;
        }
        if entry.used_indices.contains(&indices.remote) {
            entry.note_error(NegotiationError::UsedIndex);
            return None;
        }

        let KeyLink { peer, role, .. } = entry.link;
        let ends =
            SessionEnds { peer, remote: entry.link.remote(offer.udp_port()), role, own_index: indices.own };
        let negotiated = match ends.session(&offer, inputs) {
            Ok(negotiated) => negotiated,
            // The link has just gone down, which is no fault of the offers.
            Err(NegotiationError::ConnectionClosed) => return None,
            Err(error) => {
                entry.note_error(error);
                return None;
            }
        };

        entry.open_indices = Some(indices);
        entry.used_indices.insert(indices.remote);
        entry.last_error = None;
        // The peer may have restarted its data plane and lost this peer's offer. So repeat the offer at short
        // intervals again.
        if let Some(own) = &mut entry.own {
            own.since = now;
        }
        Some(negotiated)
    }
}

#[cfg(test)]
mod tests;
