//! Tracks which neighbours can relay records to other peers, and which of them are in use.
//!
//! A neighbour is a *candidate* for a peer if the mesh lists it as a possible relay to that peer. A peer is a
//! *user* of the relay that its selected path leads through.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;

use crate::{Method, PeerInfo};

/// The selected path to `user` leads through `relay`.
#[derive(Clone, Copy)]
pub(super) struct RelayUse {
    pub(super) relay: PeerName,
    pub(super) user: PeerName,
}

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

    /// Sets the method that leads to a neighbour, or `None` if it cannot relay. Returns whether that is a
    /// change.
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

    /// Counts the candidates of a peer.
    pub(super) fn add_candidates(&mut self, peer: &PeerInfo) {
        for &relay in peer.relays_to_pods() {
            *self.candidacies.entry(relay).or_default() += 1;
        }
    }

    /// Undoes [`Self::add_candidates`] for the same information.
    pub(super) fn remove_candidates(&mut self, peer: &PeerInfo) {
        for relay in peer.relays_to_pods() {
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

    pub(super) fn add_user(&mut self, RelayUse { relay, user }: RelayUse) {
        self.users.entry(relay).or_default().insert(user);
    }

    pub(super) fn remove_user(&mut self, RelayUse { relay, user }: RelayUse) {
        let Some(users) = self.users.get_mut(&relay) else { return };
        users.remove(&user);
        if users.is_empty() {
            self.users.remove(&relay);
        }
    }
}
