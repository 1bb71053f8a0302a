//! Decides whether the packets between this node and a peer must be encrypted.
//!
//! They must if either end requires it. Each end applies its [policy](crate::EncryptionPolicy) to the address
//! at which it sees the other, and informs each neighbour of the result in a message, its *terms*.
//!
//! A peer's terms are missing before its first link, and most pairs of a large mesh never have one. The node
//! then predicts them from the peer's features and from its own addresses, and encrypts if in doubt. If it
//! wrongly expects VXLAN to be allowed, the peer drops those packets. That failure causes a link, and so the
//! terms.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weave_proto::addr::is_public;
use weave_proto::local::status::EncryptionCause;
use weave_proto::peer::{EncryptionTerms, Features};
use weave_proto::{Cidr, PeerName};

use super::Overlay;
use super::peer::{PathId, PeerState};
use crate::EncryptionMode;

impl Overlay {
    /// Handles a peer's message about unencrypted packets between it and this node.
    pub fn handle_terms(&mut self, peer: PeerName, terms: EncryptionTerms, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else {
            self.early.get_or_insert(peer).allows_plaintext = Some(terms.allows_plaintext);
            return;
        };
        if state.allows_plaintext != Some(terms.allows_plaintext) {
            state.allows_plaintext = Some(terms.allows_plaintext);
            self.is_table_stale = true;
            self.update_peer(peer, now);
        }
    }

    /// Handles the present subnets of this node's addresses.
    pub fn handle_own_subnets(&mut self, subnets: Vec<Cidr>, now: Instant) {
        if self.encryption.own_subnets != subnets {
            self.encryption.own_subnets = subnets;
            self.update_all_peers(now);
        }
    }

    /// Handles the addresses that this node has on its links. Without links, the last ones stay.
    pub fn handle_link_sources(&mut self, sources: BTreeSet<IpAddr>, now: Instant) {
        if !sources.is_empty() && self.link_sources != sources {
            self.link_sources = sources;
            self.update_all_peers(now);
        }
    }

    fn update_all_peers(&mut self, now: Instant) {
        for peer in Vec::from_iter(self.peers.keys().copied()) {
            self.update_peer(peer, now);
        }
        self.is_table_stale = true;
    }

    /// Returns what to send to a peer about unencrypted packets. `None` if this node never requires
    /// encryption, or cannot decide yet. The peer goes by this node's features until then.
    pub fn terms(&self, peer: PeerName) -> Option<EncryptionTerms> {
        let allows_plaintext = match (self.encryption.mode, self.peers.get(&peer)) {
            (EncryptionMode::Never, _) | (EncryptionMode::Auto, None) => return None,
            (EncryptionMode::Always, None) => false,
            (_, Some(state)) => self.own_cause(state).is_none(),
        };
        Some(EncryptionTerms { allows_plaintext })
    }

    /// Returns why packets between this node and the peer must be encrypted. `None` if they need not be.
    pub(super) fn encryption_cause(&self, state: &PeerState) -> Option<EncryptionCause> {
        match self.own_cause(state) {
            Some(cause) if cause.is_certain() => Some(cause),
            own => self.cause_at_peer(state).or(own),
        }
    }

    /// Returns whether this node's policy requires encryption with a peer at this address.
    pub(super) fn policy_requires_encryption(&self, state: &PeerState, addr: IpAddr) -> bool {
        self.encryption.requires_encryption(addr, self.own_features.common(state.info.features))
    }

    fn own_cause(&self, state: &PeerState) -> Option<EncryptionCause> {
        match (self.encryption.mode, state.info.underlay) {
            (EncryptionMode::Never, _) => None,
            (_, Some(addr)) if !self.policy_requires_encryption(state, addr) => None,
            (EncryptionMode::Always, _) => Some(EncryptionCause::Setting),
            (EncryptionMode::Auto, Some(_)) => Some(EncryptionCause::PublicAddress),
            (EncryptionMode::Auto, None) => Some(EncryptionCause::Precaution),
        }
    }

    fn cause_at_peer(&self, state: &PeerState) -> Option<EncryptionCause> {
        let features = state.info.features;
        // SPARSE says that the peer needs no link with every other one. A peer that encrypts announces it only if
        // it has no trusted networks, so it exempts no node. Its terms arrive only over a link, and may be from
        // an earlier configuration.
        if features.has(Features::ENCRYPT.with(Features::SPARSE)) {
            return Some(EncryptionCause::Setting);
        }
        match state.allows_plaintext {
            Some(true) => None,
            _ if features.has(Features::ENCRYPT) => Some(EncryptionCause::Setting),
            Some(false) => Some(EncryptionCause::Peer),
            None if features.has(Features::AUTO_ENCRYPT) && self.may_look_public_to(state) => {
                Some(EncryptionCause::Precaution)
            }
            None => None,
        }
    }

    /// Returns whether a peer without terms may see this node at a public address outside its own network.
    fn may_look_public_to(&self, state: &PeerState) -> bool {
        let Some(underlay) = state.info.underlay.map(|addr| addr.to_canonical()) else { return true };
        // A NAT hides from at least one end how the other sees it.
        if state.info.obstacle.is_some() && !state.has_working_fastdp() {
            return true;
        }
        if self.encryption.is_in_own_network(underlay, self.own_features.common(state.info.features)) {
            return false;
        }

        // A new link brings the terms at once, and this node's own addresses. A path in use does not wait for them.
        let uses_fastdp = state.selected.is_some_and(|selected| selected.id == PathId::FASTDP);
        if state.info.is_linked && !uses_fastdp {
            return true;
        }
        let mut sources =
            self.link_sources.iter().filter(|own| own.is_ipv4() == underlay.is_ipv4()).peekable();
        if sources.peek().is_none() {
            return !uses_fastdp;
        }

        // A node with both kinds of address sends from the kind that the destination has.
        if is_public(underlay) {
            sources.any(|&own| is_public(own))
        } else {
            sources.all(|&own| is_public(own))
        }
    }
}
