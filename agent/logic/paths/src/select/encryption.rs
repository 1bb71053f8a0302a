//! Decides whether the packets between this node and a peer must be encrypted.
//!
//! They must if either end requires it. A node that requires encryption exempts the peers in its trusted
//! networks. It informs each neighbour of the result in a message, its *terms*.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{EncryptionTerms, Features};

use super::Overlay;
use super::peer::PeerState;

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

    /// Returns what to send to a peer about unencrypted packets. `None` if this node requires no encryption.
    pub fn terms(&self, peer: PeerName) -> Option<EncryptionTerms> {
        if !self.encryption.required {
            return None;
        }
        let allows_plaintext = self.peers.get(&peer).is_some_and(|state| self.is_in_trusted_network(state));
        Some(EncryptionTerms { allows_plaintext })
    }

    /// Returns whether this node or the peer requires that packets between them are encrypted.
    pub(super) fn requires_encryption(&self, state: &PeerState) -> bool {
        let is_required_here = self.encryption.required && !self.is_in_trusted_network(state);
        is_required_here || is_required_by_peer(state)
    }

    fn is_in_trusted_network(&self, state: &PeerState) -> bool {
        state.info.underlay.is_some_and(|addr| self.encryption.trusts(addr))
    }
}

fn is_required_by_peer(state: &PeerState) -> bool {
    // SPARSE says that the peer needs no link with every other one. A peer that encrypts announces it only if
    // it has no trusted networks, so it exempts no node. Its terms arrive only over a link, and may be from
    // an earlier configuration.
    if state.info.features.has(Features::ENCRYPT.with(Features::SPARSE)) {
        return true;
    }
    match state.allows_plaintext {
        Some(allows_plaintext) => !allows_plaintext,
        None => state.info.features.has(Features::ENCRYPT),
    }
}
