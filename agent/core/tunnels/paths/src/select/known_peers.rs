//! Adds, changes and removes peers as the mesh reports them.
//!
//! A *distant* peer is one in a large mesh that has no link with this node. A [remote](super::remote) one is
//! across a NAT or the internet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_proto::PeerName;

use super::Overlay;
use super::relays::RelayUse;
use crate::PeerInfo;

impl Overlay {
    /// Handles the complete list of peers that the mesh knows. Other peers are forgotten.
    pub fn handle_peers(&mut self, peers: BTreeMap<PeerName, PeerInfo>, now: Instant) {
        let mut changes: BTreeMap<_, _> = self.peers.keys().map(|&peer| (peer, None)).collect();
        changes.extend(peers.into_iter().map(|(peer, info)| (peer, Some(info))));
        self.handle_changed_peers(changes, now);
    }

    /// Handles the peers that may have changed. `None` removes a peer that has left the mesh.
    pub fn handle_changed_peers(&mut self, peers: BTreeMap<PeerName, Option<PeerInfo>>, now: Instant) {
        let mut updated = Vec::new();
        let mut possible_relays: BTreeSet<PeerName> = BTreeSet::new();
        for (name, info) in peers {
            let is_unchanged = self.peers.get(&name).map(|state| &state.info) == info.as_ref();
            if is_unchanged {
                continue;
            }
            let Some(info) = info else {
                self.remove_peer(name);
                continue;
            };

            possible_relays.extend(&info.relays);
            self.set_peer_info(name, info);
            updated.push(name);
        }

        // Paths are selected only now, because one peer's path can depend on the information about another.
        for name in updated {
            self.adopt_early_state(name);
            self.update_peer(name, now);
        }

        // A peer without pods needs a QUIC connection only as a relay, which it may have become.
        for name in possible_relays {
            if self.peers.get(&name).is_some_and(|state| state.info.ranges.is_empty()) {
                self.update_peer(name, now);
            }
        }
    }

    /// Stores what the mesh knows of a peer, without selecting its path.
    fn set_peer_info(&mut self, name: PeerName, info: PeerInfo) {
        let state = self.peers.entry(name).or_default();
        self.relays.add_candidates(&info);
        self.relays.remove_candidates(&state.info);

        // The table has routes through relays to distant peers only if some peer is remote: see
        // `path_along_links`.
        let is_rerouted = state.info.is_distant != info.is_distant || state.info.relays != info.relays;
        let changes_relay_route = is_rerouted && !self.remote_peers.is_empty();
        let changes_route = state.set_info(info);
        self.is_table_stale |= changes_route || changes_relay_route;
    }

    /// Takes over what was reported about a peer before the mesh knew it.
    fn adopt_early_state(&mut self, name: PeerName) {
        let Some(early) = self.early.take(name) else { return };
        let Some(state) = self.peers.get_mut(&name) else { return };
        early.apply_to(state);
        self.is_table_stale = true;
    }

    fn remove_peer(&mut self, name: PeerName) {
        let Some(state) = self.peers.remove(&name) else { return };
        self.budget.remove_paths(state.probed_paths);
        self.relays.remove_candidates(&state.info);
        if let Some(relay) = state.selected_relay() {
            self.relays.remove_user(RelayUse { relay, user: name });
        }
        self.relays.set_method(name, None);
        self.timers.remove(name);
        self.survey.remove(name, state.survey);
        self.remote_peers.remove(&name);
        self.needed_links.remove(&name);
        self.early.keep_transports(name, state.transports);
        self.is_table_stale = true;
    }
}
