//! Describes the connections and the peers for `weave status`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use weave_proto::local::status::{ConnectionState, ConnectionStatus, PeerLinkStatus, PeerStatus};
use weave_proto::{Nickname, PeerName};

use crate::address_book::{AddressEntry, AddressSource, DialPriority, Phase};
use crate::links::Link;
use crate::rejections::Rejection;
use crate::routes::SortedNames;
use crate::target_resolver::{FailedLookup, LookupError};
use crate::tcp_targets::TcpTarget;
use crate::{ConnectionLoss, Direction, PeerView, ReasonKind, Target, Topology};

impl Topology {
    /// Returns the links, the attempts to connect, and the refused inbound connections.
    pub fn connections(&self, now: Instant) -> Vec<ConnectionStatus> {
        let mut connections: Vec<ConnectionStatus> = self.links.in_use().map(established).collect();
        connections.extend(self.links.pending().map(pending));
        for (addr, entry) in self.connector.addresses().entries() {
            connections.extend(self.attempt(addr, entry, now));
        }
        for lookup in self.connector.resolver().errors() {
            connections.push(self.failed_lookup(&lookup, now));
        }
        for (target, state) in self.connector.tcp().iter() {
            connections.extend(self.tcp_attempt(target, state, now));
        }
        connections.extend(self.rejections.iter().map(refused));
        connections
    }

    /// Returns the error of the last lookup of a target's name. `None` unless it has failed.
    pub fn lookup_error(&self, target: &Target) -> Option<&LookupError> {
        let failed = self.connector.resolver().errors().find(|lookup| lookup.target == target)?;
        Some(failed.error)
    }

    /// Returns all peers of the mesh, this one first, the others sorted by name. Their links are missing:
    /// [`LinkLists`] adds them.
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
        let Some(PeerView { advertisement, .. }) = self.peer(peer) else { return Vec::new() };

        // Both lists are sorted by name, so one pass compares them. A search per link would be too slow if a
        // member invents a thousand peers with a thousand links each.
        let mut confirmed = SortedNames::new(self.snapshot.graph().neighbours(peer));
        let mut links = Vec::with_capacity(advertisement.links.len());
        for link in &advertisement.links {
            links.push(PeerLinkStatus {
                peer: link.peer,
                nickname: None,
                address: link.addr,
                outbound: link.outbound,
                established: confirmed.advance_to(link.peer),
            });
        }
        links
    }

    /// Returns the status of a target whose name cannot be resolved.
    fn failed_lookup(&self, lookup: &FailedLookup<'_>, now: Instant) -> ConnectionStatus {
        let FailedLookup { target, error, retry_at } = *lookup;
        let state = if retry_at.is_some() { ConnectionState::Retrying } else { ConnectionState::Connecting };
        let mut status = outbound_status(unresolved_address(target), state);
        status.info = format!("cannot look up {target}: {error}");
        status.peer = self.connector.tcp().peer_at_host_of(target);
        status.retry_in_seconds = retry_at.map(|at| seconds_until(at, now));
        status
    }

    /// Returns the status of an address without a link. `None` if it is of no interest.
    fn attempt(&self, addr: SocketAddr, entry: &AddressEntry, now: Instant) -> Option<ConnectionStatus> {
        let mut status = outbound_status(addr, attempt_state(entry)?);
        status.peer = entry.peer.or(entry.intent.peer);
        status.nickname = self.advertised_nickname(status.peer);
        status.retry_in_seconds = self.connector.dial_time(entry).map(|due| seconds_until(due, now));
        if let Some(error) = &entry.last_error {
            status.info = error.text.clone();
            status.other_secret = error.is_other_secret();
            status.revoked = error.is_revoked();
            status.unanswered = error.kind == ReasonKind::Lost(ConnectionLoss::Unanswered);
        }
        Some(status)
    }

    /// Returns the status of a TCP target. `None` unless it is being dialled, or will be dialled again after
    /// a failure.
    fn tcp_attempt(&self, target: &Target, tcp: &TcpTarget, now: Instant) -> Option<ConnectionStatus> {
        let state = if tcp.dial.is_some() {
            ConnectionState::Connecting
        } else if tcp.due().is_some() && tcp.last_error.is_some() {
            ConnectionState::Retrying
        } else {
            return None;
        };

        let address = target.socket_addr().unwrap_or_else(|| unresolved_address(target));
        let mut status = outbound_status(address, state);
        status.tcp = true;
        status.peer = tcp.peer;
        status.nickname = self.advertised_nickname(tcp.peer);
        status.retry_in_seconds = tcp.due().map(|due| seconds_until(due, now));
        if let Some(error) = &tcp.last_error {
            status.info = format!("{target}: {error}");
            status.other_secret = error.is_other_secret();
            status.revoked = error.is_revoked();
        }
        Some(status)
    }

    fn advertised_nickname(&self, peer: Option<PeerName>) -> Option<Nickname> {
        Some(self.advertisement(peer?)?.nickname.clone())
    }
}

/// Returns the state of the attempts at an address. `None` if the operator need not know of them.
fn attempt_state(entry: &AddressEntry) -> Option<ConnectionState> {
    // This peer's network may lack the target's address family, so only a reply makes it worth listing.
    if entry.intent.source == AddressSource::SecondFamilyTarget && !has_replied(entry) {
        return None;
    }
    match entry.phase {
        Phase::OwnAddress => Some(ConnectionState::Failed),
        Phase::Dialing { .. } if entry.intent.priority != DialPriority::Unneeded => {
            Some(ConnectionState::Connecting)
        }
        Phase::Waiting { .. } if is_link_missed(entry) => Some(ConnectionState::Retrying),
        Phase::Dialing { .. } | Phase::Waiting { .. } => None,
    }
}

/// Returns whether an agent has replied to the last failed attempt.
fn has_replied(entry: &AddressEntry) -> bool {
    entry.last_error.as_ref().is_some_and(|error| error.refusal_code().is_some() || error.is_other_secret())
}

/// Returns whether it is a problem that an address has no link.
fn is_link_missed(entry: &AddressEntry) -> bool {
    match entry.intent.priority {
        // A spare link only shortens routes.
        DialPriority::Spare | DialPriority::Unneeded => false,
        // A peer at its limit is reached through others.
        DialPriority::Optional if entry.is_peer_full() => false,
        DialPriority::Required | DialPriority::Search | DialPriority::Optional => {
            entry.last_error.is_some() || entry.intent.is_target()
        }
    }
}

/// Returns a placeholder for a target whose name is not resolved, because each [`ConnectionStatus`] must have
/// an address: 0.0.0.0 with the target's port, or with port 0 if it names none.
fn unresolved_address(target: &Target) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), target.port().unwrap_or(0))
}

fn established(link: &Link) -> ConnectionStatus {
    ConnectionStatus {
        outbound: link.direction == Direction::Outbound,
        tcp: link.is_tcp(),
        peer: Some(link.peer()),
        nickname: Some(link.hello.nickname.clone()),
        ..outbound_status(link.addr, ConnectionState::Established)
    }
}

fn pending(link: &Link) -> ConnectionStatus {
    ConnectionStatus {
        state: ConnectionState::Pending,
        info: "waiting for the other peer to accept".to_owned(),
        ..established(link)
    }
}

fn refused(rejection: &Rejection) -> ConnectionStatus {
    let (peer, nickname) = rejection.caller.clone().unzip();
    ConnectionStatus {
        outbound: false,
        peer,
        nickname,
        other_secret: rejection.reason.is_other_secret(),
        revoked: rejection.reason.is_revoked(),
        info: rejection.reason.text.clone(),
        ..outbound_status(rejection.addr, ConnectionState::Failed)
    }
}

/// Returns the status of an outbound UDP connection about which nothing else is known.
const fn outbound_status(address: SocketAddr, state: ConnectionState) -> ConnectionStatus {
    ConnectionStatus {
        address,
        outbound: true,
        tcp: false,
        state,
        peer: None,
        nickname: None,
        info: String::new(),
        other_secret: false,
        unanswered: false,
        revoked: false,
        retry_in_seconds: None,
        method: None,
    }
}

/// Returns the seconds until `then`, rounded up.
fn seconds_until(then: Instant, now: Instant) -> u64 {
    let left = then.saturating_duration_since(now);
    left.as_secs() + u64::from(left.subsec_nanos() > 0)
}
