//! Views of the state, for other modules and for `weave status`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use weave_proto::local::status::{ConnectionState, ConnectionStatus, PeerLinkStatus, PeerStatus};
use weave_proto::peer::{AdvertisedLink, Advertisement, Features, Hello};
use weave_proto::{Nickname, PeerName};

use crate::address_book::{AddressEntry, DialPriority, Phase};
use crate::links::Link;
use crate::rejections::Rejection;
use crate::routes::SortedNames;
use crate::tcp_targets::TcpTarget;
use crate::{ConnectionLoss, Direction, LinkId, PeerView, SavedPeer, Target, Topology};

impl Topology {
    /// Returns all peers of the mesh and this one, sorted by name. Peers that have been unreachable for a minute are left out.
    pub fn peers(&self) -> impl Iterator<Item = PeerView<'_>> {
        let others = self.peers.active().map(|(advertisement, is_reachable)| PeerView {
            advertisement,
            reachable: is_reachable || self.links.to(advertisement.name).is_some(),
        });
        let (before, after): (Vec<_>, Vec<_>) = others.partition(|view| view.advertisement.name < self.me());
        before.into_iter().chain([self.view_of(self.own.advertisement())]).chain(after)
    }

    fn view_of<'a>(&self, advertisement: &'a Advertisement) -> PeerView<'a> {
        PeerView { advertisement, reachable: self.is_reachable(advertisement.name) }
    }

    /// Returns this peer's advertisement.
    pub const fn own_advertisement(&self) -> &Advertisement {
        self.own.advertisement()
    }

    /// Returns a peer of the mesh, or this one.
    pub fn peer(&self, name: PeerName) -> Option<PeerView<'_>> {
        if name == self.me() {
            return Some(self.view_of(self.own.advertisement()));
        }
        Some(self.view_of(self.peers.active_advertisement(name)?))
    }

    /// Returns what is stored about other peers, whether they are reachable or not.
    pub fn known_peers(&self) -> impl Iterator<Item = &SavedPeer> {
        self.peers.saved.iter()
    }

    /// Returns what is stored about a peer.
    pub fn known_peer(&self, name: PeerName) -> Option<&SavedPeer> {
        self.peers.saved.get(name)
    }

    /// Returns whether links lead to a peer, directly or through other peers.
    pub fn is_reachable(&self, peer: PeerName) -> bool {
        peer == self.me() || self.links.to(peer).is_some() || self.peers.is_reachable(peer)
    }

    /// Returns the link in use with a neighbour, and the neighbour's address.
    pub fn link_to(&self, peer: PeerName) -> Option<(LinkId, SocketAddr)> {
        self.links.to(peer).map(|link| (link.id, link.addr))
    }

    /// Returns the number of peers with a link, including links that the other end has not accepted yet.
    pub fn linked_peers(&self) -> usize {
        self.links.count()
    }

    /// Returns the peer at the other end of a link.
    pub fn peer_of(&self, link: LinkId) -> Option<PeerName> {
        self.links.by_id(link).map(Link::peer)
    }

    /// Returns the neighbour through which messages to a peer are sent. This is the peer itself if it is a neighbour.
    pub fn next_hop(&self, peer: PeerName) -> Option<PeerName> {
        self.link_towards(peer).map(Link::peer)
    }

    /// Returns the neighbours that may relay packets to a peer: those with a link to it, hubs first, or else the next hop.
    pub fn relays(&self, peer: PeerName) -> Vec<PeerName> {
        let mut relays = self.snapshot.graph().relays(self.me(), peer, |relay| self.is_hub(relay));
        if relays.is_empty() {
            relays.extend(self.snapshot.graph().next_hop(peer).map(|hop| hop.via).filter(|&via| via != peer));
        }
        relays
    }

    /// Returns whether the mesh is too large for links between all peers.
    pub const fn is_large(&self) -> bool {
        self.connector.sparse.is_large()
    }

    /// Returns the number of the targets' addresses in a large mesh, and 0 in a small one.
    pub const fn expected_peers(&self) -> usize {
        if self.is_large() { self.connector.sparse.targets } else { 0 }
    }

    /// Returns whether the mesh is large, and the peer needs no link with this one while VXLAN works.
    pub fn is_sparse(&self, peer: &SavedPeer) -> bool {
        self.connector.sparse.applies_to(peer.features)
    }

    /// Returns whether a peer is *distant*: the mesh is large, and the peer has no link with this one, because it needs none
    /// while VXLAN works.
    pub fn is_distant(&self, peer: &SavedPeer) -> bool {
        self.is_sparse(peer) && self.links.to(peer.name).is_none()
    }

    /// Returns the peers of the last [`Self::set_needed_links`].
    pub const fn needed_links(&self) -> &BTreeSet<PeerName> {
        &self.connector.sparse.needed
    }

    /// Returns the neighbours, and the links in use with them.
    pub fn links(&self) -> impl Iterator<Item = (PeerName, LinkId)> {
        self.links.in_use().map(|link| (link.peer(), link.id))
    }

    /// Returns the operator's targets.
    pub fn targets(&self) -> Vec<Target> {
        self.connector.targets()
    }

    /// Returns the addresses of the TCP targets. For a name, that is the UDP address of its peer with the target's port.
    pub fn tcp_targets(&self) -> BTreeSet<SocketAddr> {
        let address = |(target, state): (&Target, &TcpTarget)| {
            let port = target.port()?;
            let of_peer = || Some(SocketAddr::new(self.known_peer(state.peer?)?.underlay?.ip(), port));
            target.literal(port).or_else(of_peer)
        };
        self.connector.tcp.iter().filter_map(address).collect()
    }

    /// Returns the address at which this node reaches another peer. `None` if it may lead to other machines, too: it belongs to a
    /// NAT, or is a private address of another site.
    pub fn untranslated_address(&self, peer: PeerName) -> Option<IpAddr> {
        let saved = self.known_peer(peer)?;
        if !saved.features.has(Features::BEHIND_NAT) {
            return Some(saved.underlay?.ip());
        }
        let linked = self.links.to(peer)?.udp_addr()?;
        if Some(linked) == self.peers.local_address(peer) { Some(linked.ip()) } else { None }
    }

    /// Returns a text for the operator if another running agent has this peer's identity. Then this peer must not give out
    /// addresses.
    pub fn duplicate_identity(&self, now: Instant) -> Option<&str> {
        self.conflicts.duplicate_holder(now)
    }

    /// Returns the hello for new connections, without the nonce.
    pub const fn hello(&self) -> &Hello {
        &self.hello
    }

    /// Returns the links, the attempts to connect, and the refused inbound connections.
    pub fn connections(&self, now: Instant) -> Vec<ConnectionStatus> {
        let mut connections: Vec<ConnectionStatus> = self.links.in_use().map(established).collect();
        connections.extend(self.links.pending().map(|link| ConnectionStatus {
            state: ConnectionState::Pending,
            info: "waiting for the other peer to accept".to_owned(),
            ..established(link)
        }));
        let entries = self.connector.addresses.entries();
        connections.extend(entries.filter_map(|(addr, entry)| self.attempt(addr, entry, now)));
        connections.extend(self.connector.resolver.errors().map(|(target, error, next)| {
            let info = format!("cannot look up {target}: {error}");
            let state = if next.is_some() { ConnectionState::Retrying } else { ConnectionState::Connecting };
            ConnectionStatus {
                peer: self.connector.tcp.peer_at_host_of(target),
                retry_in_seconds: next.map(|next| seconds_until(next, now)),
                ..connection(unresolved(target), state, info)
            }
        }));
        connections.extend(
            self.connector.tcp.iter().filter_map(|(target, state)| self.tcp_attempt(target, state, now)),
        );
        connections.extend(self.rejections.iter().map(refused));
        connections
    }

    /// Returns the error of the last lookup of a target's name. `None` if it succeeded.
    pub fn lookup_error(&self, target: &Target) -> Option<&str> {
        self.connector.resolver.errors().find(|(other, ..)| *other == target).map(|(_, error, _)| error)
    }

    /// Returns all peers of the mesh, this one first, the others sorted by name. Their links are missing: [`LinkLists`] adds
    /// them.
    ///
    /// [`LinkLists`]: crate::LinkLists
    pub fn peers_status(&self) -> Vec<PeerStatus> {
        let mut peers = Vec::new();
        for PeerView { advertisement, reachable } in self.peers() {
            peers.push(PeerStatus {
                name: advertisement.name,
                nickname: advertisement.nickname.clone(),
                uid: advertisement.uid,
                version: advertisement.version.0,
                overlay: advertisement.overlay,
                reachable,
                links: Arc::default(),
                method: None,
            });
        }
        peers.sort_by_key(|peer| (peer.name != self.me(), peer.name));
        peers
    }

    /// Returns the links in a peer's advertisement.
    pub fn links_of(&self, peer: PeerName) -> Vec<PeerLinkStatus> {
        // A search for each link would take too long if a member reports a million.
        let mut established = SortedNames::new(self.snapshot.graph().neighbours(peer));
        let status = |link: &AdvertisedLink| PeerLinkStatus {
            peer: link.peer,
            nickname: None,
            address: link.addr,
            outbound: link.outbound,
            established: established.contains(link.peer),
        };
        self.peer(peer).into_iter().flat_map(|view| &view.advertisement.links).map(status).collect()
    }

    /// Returns the status of an address without a link. `None` if it is of no interest.
    fn attempt(&self, addr: SocketAddr, entry: &AddressEntry, now: Instant) -> Option<ConnectionStatus> {
        let error = entry.last_error.as_ref().map(|reason| reason.text.clone());
        let priority = entry.intent.priority;
        // These failures are no problem: a spare link only shortens routes, and a peer at its limit is reached through others.
        let is_dispensable =
            priority == DialPriority::Spare || (priority == DialPriority::Optional && entry.is_peer_full());
        let is_silent =
            entry.last_error.as_ref().is_none_or(|error| error.refused.is_none() && !error.other_secret);
        if entry.intent.is_second_family && is_silent {
            return None;
        }
        let state = match entry.phase {
            Phase::OwnAddress => ConnectionState::Failed,
            Phase::Dialing { .. } | Phase::Waiting { .. } if priority == DialPriority::Unneeded => {
                return None;
            }
            Phase::Dialing { .. } => ConnectionState::Connecting,
            Phase::Waiting { .. } if is_dispensable => return None,
            Phase::Waiting { .. } if error.is_none() && !entry.intent.is_target => return None,
            Phase::Waiting { .. } => ConnectionState::Retrying,
        };
        let peer = entry.peer.or(entry.intent.peer);
        Some(ConnectionStatus {
            peer,
            nickname: self.advertised_nickname(peer),
            retry_in_seconds: self.connector.dial_time(entry).map(|due| seconds_until(due, now)),
            other_secret: entry.last_error.as_ref().is_some_and(|error| error.other_secret),
            unanswered: entry
                .last_error
                .as_ref()
                .is_some_and(|error| error.loss == Some(ConnectionLoss::Unanswered)),
            ..connection(addr, state, error.unwrap_or_default())
        })
    }

    /// Returns the status of a TCP target. `None` unless it is being dialled, or will be dialled again after a failure.
    fn tcp_attempt(&self, target: &Target, tcp: &TcpTarget, now: Instant) -> Option<ConnectionStatus> {
        let state = match (tcp.dial, tcp.due(), &tcp.last_error) {
            (Some(_), ..) => ConnectionState::Connecting,
            (None, Some(_), Some(_)) => ConnectionState::Retrying,
            (None, ..) => return None,
        };
        let info = tcp.last_error.as_ref().map(|error| format!("{target}: {error}")).unwrap_or_default();
        Some(ConnectionStatus {
            tcp: true,
            peer: tcp.peer,
            nickname: self.advertised_nickname(tcp.peer),
            retry_in_seconds: tcp.due().map(|due| seconds_until(due, now)),
            other_secret: tcp.last_error.as_ref().is_some_and(|error| error.other_secret),
            ..connection(target.literal(0).unwrap_or_else(|| unresolved(target)), state, info)
        })
    }

    fn advertised_nickname(&self, peer: Option<PeerName>) -> Option<Nickname> {
        Some(self.advertisement(peer?)?.nickname.clone())
    }
}

/// Returns the address that the status has for a target whose name is not resolved.
fn unresolved(target: &Target) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), target.port().unwrap_or(0))
}

fn established(link: &Link) -> ConnectionStatus {
    ConnectionStatus {
        outbound: link.direction == Direction::Outbound,
        tcp: link.is_tcp(),
        peer: Some(link.peer()),
        nickname: Some(link.hello.nickname.clone()),
        ..connection(link.addr, ConnectionState::Established, String::new())
    }
}

fn refused(rejection: &Rejection) -> ConnectionStatus {
    let (peer, nickname) = rejection.caller.clone().unzip();
    ConnectionStatus {
        outbound: false,
        peer,
        nickname,
        other_secret: rejection.reason.other_secret,
        ..connection(rejection.addr, ConnectionState::Failed, rejection.reason.text.clone())
    }
}

const fn connection(address: SocketAddr, state: ConnectionState, info: String) -> ConnectionStatus {
    ConnectionStatus {
        address,
        outbound: true,
        tcp: false,
        state,
        peer: None,
        nickname: None,
        info,
        other_secret: false,
        unanswered: false,
        retry_in_seconds: None,
        method: None,
    }
}

/// Returns the seconds until `then`, rounded up.
fn seconds_until(then: Instant, now: Instant) -> u64 {
    let left = then.saturating_duration_since(now);
    left.as_secs() + u64::from(left.subsec_nanos() > 0)
}
