//! The links of this peer, and the choice between several links with the same peer.
//!
//! Two peers have several connections if they dial each other at the same time, or if one has two addresses.
//! Both ends keep the same one without any message: the one with the smallest [`Rank`]. UDP comes before TCP,
//! and then the dialer's name and its nonce for this connection decide. Both ends know all three, so the
//! order of events does not matter.
//!
//! **Duplicates stay open for [`DUPLICATE_LIFETIME`],** because the other end may still send on them. If the
//! better link ends in this time, the duplicate takes over. Otherwise it is closed. That is no failure, so
//! its address is not dialled again.
//!
//! **A link counts once both ends accept it.** Each end checks the other's hello on its own. One end may
//! accept it and the other refuse, for example because of its connection limit. So a link is *pending* until
//! the first message arrives. Each end sends its advertisement and a digest as soon as it accepts the link.
//! Pending links carry nothing else, and are in no advertisement.
//!
//! **All links with a peer lead to one running agent.** A connection of another agent with the same identity
//! waits outside of this table until those links have ended. The hello's `instance`, a random number per
//! start, tells the two agents apart.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use weave_proto::peer::{AdvertisedLink, DualAddress, Hello};
use weave_proto::{PeerKey, PeerName};

use crate::hello::HelloSide;
use crate::subnets::is_same_subnet;
use crate::{Direction, LinkId, LinkUp, PortState};

/// What an advertisement has in place of the address of a link over TCP, which may be that of a proxy. Port 0
/// marks such a link ([`AdvertisedLink::udp_addr`]). The IP address is a reserved one, which leads to no
/// host. The released wire format requires an address for each link.
const TCP_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(255, 255, 255, 254)), 0);
/// How long a duplicate link stays open. This is longer than any useful round trip time.
pub(crate) const DUPLICATE_LIFETIME: Duration = Duration::from_secs(1);
/// How long a duplicate stays open if the link in use is [quiet](Link::is_quiet). That link may have died
/// unnoticed, so it is probed. By UDP, the probe fails within this time, and the duplicate can take over.
const QUIET_DUPLICATE_LIFETIME: Duration = Duration::from_secs(5);

/// A link of this age shows that this agent is not a *clone*: an agent with a copy of another running agent's
/// identity. A clone is noticed within a second of its first link.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// Whether a link has been up for [`SETTLED_AFTER`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkAge {
    New,
    Settled,
}

/// Orders the links of a pair. The smallest one stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    is_tcp: bool,
    dialer: PeerName,
    nonce: u64,
}

/// How far a link has come, and its place among the links with its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkState {
    /// No message has arrived yet.
    Pending,
    /// Pending, in place of the links with an earlier agent of the peer, which has restarted.
    Replacing,
    /// The best of the links that the other end has accepted too.
    InUse,
    /// Both ends have accepted it, but a better link is in use.
    Duplicate { close_at: Instant },
}

#[derive(Debug, Clone)]
pub(crate) struct Link {
    pub(crate) id: LinkId,
    pub(crate) key: PeerKey,
    pub(crate) hello: Hello,
    pub(crate) direction: Direction,
    pub(crate) addr: SocketAddr,
    /// The address of this end, before any NAT.
    pub(crate) local: Option<SocketAddr>,
    pub(crate) since: Instant,
    /// The link crosses a NAT, a firewall or the internet, and so is rarely probed (`topology/quiet.rs`).
    pub(crate) is_quiet: bool,
    /// Whether the peer's port answers outside of the link. `None` until this end's *port test* has a result.
    pub(crate) peer_port: Option<PortState>,
    /// The result of the other end's port test. The port counts as open until that end reports otherwise.
    pub(crate) own_port: PortState,
    /// The source address of VXLAN packets that the peer has reported on this link.
    pub(crate) vxlan_source: Option<IpAddr>,
    rank: Rank,
    state: LinkState,
}

impl Link {
    pub(crate) fn new(me: PeerName, up: LinkUp, now: Instant) -> Self {
        let rank = match up.direction {
            Direction::Outbound => Rank { is_tcp: up.is_tcp, dialer: me, nonce: up.nonce },
            Direction::Inbound => Rank { is_tcp: up.is_tcp, dialer: up.hello.name, nonce: up.hello.nonce },
        };
        Self {
            id: up.link,
            key: up.key,
            hello: up.hello,
            direction: up.direction,
            addr: up.addr,
            local: up.local,
            since: now,
            is_quiet: false,
            peer_port: None,
            own_port: PortState::Open,
            vxlan_source: None,
            rank,
            state: LinkState::Pending,
        }
    }

    pub(crate) const fn peer(&self) -> PeerName {
        self.hello.name
    }

    pub(crate) const fn side(&self) -> HelloSide<'_> {
        HelloSide { hello: &self.hello, key: self.key }
    }

    pub(crate) const fn is_tcp(&self) -> bool {
        self.rank.is_tcp
    }

    /// Returns the address at which the peer can be dialled. `None` if the link uses TCP.
    pub(crate) fn udp_addr(&self) -> Option<SocketAddr> {
        if self.is_tcp() {
            return None;
        }
        Some(self.addr)
    }

    /// Returns whether the link uses UDP, and its ends are in different subnets.
    pub(crate) fn leaves_subnet(&self) -> bool {
        !self.is_tcp() && self.local.is_some_and(|local| !is_same_subnet(self.addr, local))
    }

    /// Returns this link as the advertisement lists it.
    fn advertised(&self) -> AdvertisedLink {
        AdvertisedLink {
            peer: self.peer(),
            addr: self.udp_addr().unwrap_or(TCP_ADDRESS),
            // Other peers read `outbound` as "this address can be dialled", which `TCP_ADDRESS` cannot.
            outbound: self.direction == Direction::Outbound && !self.is_tcp(),
        }
    }

    /// Notes that this new link replaces those with an earlier agent of its peer.
    pub(crate) const fn mark_replacing(&mut self) {
        self.state = LinkState::Replacing;
    }

    /// Returns whether the link has replaced those with an earlier agent, and is still pending.
    pub(crate) const fn is_replacing(&self) -> bool {
        matches!(self.state, LinkState::Replacing)
    }

    /// Returns whether the other end has accepted the link too.
    pub(crate) const fn is_confirmed(&self) -> bool {
        matches!(self.state, LinkState::InUse | LinkState::Duplicate { .. })
    }

    /// Returns whether a better link with the peer is in use, or was when this one was removed.
    pub(crate) const fn is_duplicate(&self) -> bool {
        matches!(self.state, LinkState::Duplicate { .. })
    }

    /// Returns when to close the link. `None` unless it is a duplicate.
    const fn close_at(&self) -> Option<Instant> {
        if let LinkState::Duplicate { close_at } = self.state { Some(close_at) } else { None }
    }
}

/// All links by peer. The best one comes first, and is in use if it is confirmed.
#[derive(Debug, Default)]
pub(crate) struct Links {
    by_peer: BTreeMap<PeerName, Vec<Link>>,
    peer_by_link: BTreeMap<LinkId, PeerName>,
}

impl Links {
    /// Returns all links with a peer, the best one first.
    fn all_with(&self, peer: PeerName) -> &[Link] {
        self.by_peer.get(&peer).map_or(&[], Vec::as_slice)
    }

    /// Returns the links with the hello's peer that lead to another agent than the hello's sender.
    pub(crate) fn of_other_instance(&self, hello: &Hello) -> impl Iterator<Item = &Link> {
        self.all_with(hello.name).iter().filter(|link| link.hello.instance != hello.instance)
    }

    /// Returns the age of the oldest link in use. It is `New` if there is none.
    pub(crate) fn oldest_age(&self, now: Instant) -> LinkAge {
        if self.in_use().any(|link| link.since + SETTLED_AFTER <= now) {
            LinkAge::Settled
        } else {
            LinkAge::New
        }
    }

    /// Adds a pending link.
    pub(crate) fn add(&mut self, link: Link, now: Instant) {
        self.peer_by_link.insert(link.id, link.peer());
        let links = self.by_peer.entry(link.peer()).or_default();
        links.push(link);
        choose_primary(links, now);
    }

    /// Notes that a message has arrived on a link. Returns whether it is the first one. Then the link may
    /// replace others.
    pub(crate) fn confirm(&mut self, id: LinkId, now: Instant) -> bool {
        let Some(peer) = self.peer_by_link.get(&id) else { return false };
        let Some(links) = self.by_peer.get_mut(peer) else { return false };
        let Some(link) = links.iter_mut().find(|link| link.id == id && !link.is_confirmed()) else {
            return false;
        };

        // `choose_primary` makes it a duplicate if a better link is in use.
        link.state = LinkState::InUse;
        choose_primary(links, now);
        true
    }

    pub(crate) fn remove(&mut self, id: LinkId, now: Instant) -> Option<Link> {
        let peer = self.peer_by_link.remove(&id)?;
        let links = self.by_peer.get_mut(&peer)?;
        let at = links.iter().position(|link| link.id == id)?;
        let link = links.remove(at);
        if links.is_empty() {
            self.by_peer.remove(&peer);
        } else {
            choose_primary(links, now);
        }
        Some(link)
    }

    pub(crate) fn remove_all(&mut self, peer: PeerName) -> Vec<Link> {
        let links = self.by_peer.remove(&peer).unwrap_or_default();
        for link in &links {
            self.peer_by_link.remove(&link.id);
        }
        links
    }

    /// Removes and returns the duplicates to close now.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Vec<Link> {
        if self.next_expiry().is_none_or(|at| at > now) {
            return Vec::new();
        }
        let expired =
            self.by_peer.values().flatten().filter(|link| link.close_at().is_some_and(|at| at <= now));
        let ids: Vec<LinkId> = expired.map(|link| link.id).collect();
        ids.into_iter().filter_map(|id| self.remove(id, now)).collect()
    }

    /// Returns when to close the next duplicate.
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        // A shortcut, because this runs after each event: with one link per peer, there is no duplicate.
        if self.peer_by_link.len() == self.by_peer.len() {
            return None;
        }
        self.by_peer.values().flatten().filter_map(Link::close_at).min()
    }

    /// Returns a link in any state.
    pub(crate) fn by_id(&self, id: LinkId) -> Option<&Link> {
        self.by_peer.get(self.peer_by_link.get(&id)?)?.iter().find(|link| link.id == id)
    }

    pub(crate) fn by_id_mut(&mut self, id: LinkId) -> Option<&mut Link> {
        self.by_peer.get_mut(self.peer_by_link.get(&id)?)?.iter_mut().find(|link| link.id == id)
    }

    /// Returns the addresses of a peer with which there are links of both families.
    pub(crate) fn dual_address(&self, peer: PeerName) -> Option<DualAddress> {
        let mut ipv4 = None;
        let mut ipv6 = None;
        for addr in self.by_peer.get(&peer)?.iter().filter_map(Link::udp_addr) {
            match addr {
                SocketAddr::V4(addr) => ipv4 = Some(addr),
                SocketAddr::V6(addr) => ipv6 = Some(addr),
            }
        }
        Some(DualAddress(ipv4?, ipv6?))
    }

    /// Returns the link in use with a peer.
    pub(crate) fn to(&self, peer: PeerName) -> Option<&Link> {
        self.by_peer.get(&peer)?.first().filter(|link| link.is_confirmed())
    }

    pub(crate) fn set_vxlan_source(&mut self, id: LinkId, addr: IpAddr) {
        if let Some(link) = self.by_id_mut(id) {
            link.vxlan_source = Some(addr);
        }
    }

    /// Returns the links in use, at most one per peer.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = &Link> {
        self.by_peer.values().filter_map(|links| links.first().filter(|link| link.is_confirmed()))
    }

    /// Returns the links on which no message has arrived.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &Link> {
        self.by_peer.values().flatten().filter(|link| !link.is_confirmed())
    }

    /// Returns the peers with a link in use, sorted.
    pub(crate) fn neighbours(&self) -> impl Iterator<Item = PeerName> {
        self.in_use().map(Link::peer)
    }

    /// Returns whether there is a link with a peer, in any state.
    pub(crate) fn has(&self, peer: PeerName) -> bool {
        self.by_peer.contains_key(&peer)
    }

    /// Returns whether there is a link by UDP with a peer, in any state.
    pub(crate) fn has_udp(&self, peer: PeerName) -> bool {
        self.all_with(peer).iter().any(|link| !link.is_tcp())
    }

    /// Returns the key that a peer has proved on its links, in any state.
    pub(crate) fn key_of(&self, peer: PeerName) -> Option<PeerKey> {
        Some(self.by_peer.get(&peer)?.first()?.key)
    }

    /// Returns the UDP addresses of the linked peers.
    pub(crate) fn addresses(&self) -> BTreeMap<SocketAddr, PeerName> {
        self.by_peer.values().flatten().filter_map(|link| Some((link.udp_addr()?, link.peer()))).collect()
    }

    /// Returns the number of peers with a link in any state.
    pub(crate) fn count(&self) -> usize {
        self.by_peer.len()
    }

    /// Returns the links in use as this peer's advertisement lists them.
    pub(crate) fn advertised(&self) -> Vec<AdvertisedLink> {
        self.in_use().map(Link::advertised).collect()
    }
}

/// Sorts the links with one peer, the best one first, and sets when to close the duplicates.
fn choose_primary(links: &mut [Link], now: Instant) {
    links.sort_by_key(|link| (!link.is_confirmed(), link.rank, link.id));
    let is_quiet = links.first().is_some_and(|link| link.is_quiet);
    let lifetime = if is_quiet { QUIET_DUPLICATE_LIFETIME } else { DUPLICATE_LIFETIME };

    for (position, link) in links.iter_mut().enumerate() {
        match link.state {
            LinkState::Duplicate { .. } if position == 0 => link.state = LinkState::InUse,
            LinkState::InUse if position > 0 => {
                link.state = LinkState::Duplicate { close_at: now + lifetime }
            }
            LinkState::Pending | LinkState::Replacing | LinkState::InUse | LinkState::Duplicate { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests;
