//! Tracks which neighbours can relay records to other peers, and which of them are in use.
//!
//! A neighbour is a *candidate* for a peer if the mesh lists it as a possible relay to that peer. A peer is a
//! *user* of the relay that its selected path leads through.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;

use crate::{Method, PeerInfo};

/// Each map has the name of the relay as its key.
#[derive(Debug, Default)]
pub(super) struct Relays {
    /// The best encrypted direct method to each neighbour that can relay now.
    methods: BTreeMap<PeerName, Method>,
    /// The number of peers with pods that have each neighbour as a candidate.
    candidacies: BTreeMap<PeerName, usize>,
    /// The peers whose selected path leads through each neighbour.
    users: BTreeMap<PeerName, BTreeSet<PeerName>>,
}

impl Relays {
    pub(super) fn method(&self, relay: PeerName) -> Option<Method> {
        self.methods.get(&relay).copied()
    }

    /// Returns true if the method has changed.
    pub(super) fn set_method(&mut self, relay: PeerName, method: Option<Method>) -> bool {
        let old = match method {
            Some(method) => self.methods.insert(relay, method),
            None => self.methods.remove(&relay),
        };
        old != method
    }

    /// Returns whether a neighbour may have to relay to the pods of another peer.
    pub(super) fn is_candidate(&self, relay: PeerName) -> bool {
        self.candidacies.contains_key(&relay)
    }

    /// Counts the candidates of a peer whose information changes.
    pub(super) fn replace_candidates(&mut self, old: &PeerInfo, new: &PeerInfo) {
        for &relay in new.relays_to_pods() {
            *self.candidacies.entry(relay).or_default() += 1;
        }
        for relay in old.relays_to_pods() {
            let Some(count) = self.candidacies.get_mut(relay) else { continue };
            *count -= 1;
            if *count == 0 {
                self.candidacies.remove(relay);
            }
        }
    }

    pub(super) fn users(&self, relay: PeerName) -> impl Iterator<Item = &PeerName> {
        self.users.get(&relay).into_iter().flatten()
    }

    /// Notes that a peer's selected path leads through the relay `new` instead of `old`.
    pub(super) fn move_user(&mut self, peer: PeerName, old: Option<PeerName>, new: Option<PeerName>) {
        if let Some(relay) = old {
            self.users.entry(relay).or_default().remove(&peer);
            self.users.retain(|_, users| !users.is_empty());
        }
        if let Some(relay) = new {
            self.users.entry(relay).or_default().insert(peer);
        }
    }
}
