//! Updates a peer after an event: selects its path, probes it, and reports what has changed.

use std::collections::BTreeSet;
use std::time::Instant;

use weave_proto::PeerName;

use super::peer::PeerState;
use super::relays::RelayUse;
use super::{Output, Overlay, forwarding, report};
use crate::{PathChange, SavedPath};

impl Overlay {
    /// Updates a peer, and then the peers that depend on it through a relay.
    pub(super) fn update_peer(&mut self, first: PeerName, now: Instant) {
        let mut queue = BTreeSet::from([first]);
        while let Some(name) = queue.pop_first() {
            let affected = self.update_one_peer(name, now);
            queue.extend(affected);
        }
    }

    /// Updates one peer. Returns the peers that need an update because of that.
    fn update_one_peer(&mut self, name: PeerName, now: Instant) -> BTreeSet<PeerName> {
        // The state leaves the map, so that the steps can change it while they read the other peers.
        let Some(mut state) = self.peers.remove(&name) else { return BTreeSet::new() };
        let old_relay = state.selected_relay();
        state.traffic.is_relaying = self.relays_own_traffic(name, now) || state.traffic.is_relayed_to(now);

        // The selection comes first, because the selected path decides how often each path is probed.
        self.select(name, &mut state, now);
        self.survey.update(name, &mut state, now);
        self.probe(name, &mut state, now);
        self.save(name, &state);

        let new_relay = state.selected_relay();
        let relay_method = state.relay_method();
        self.peers.insert(name, state);

        let mut affected = BTreeSet::new();
        // A relay is probed more often while it carries traffic.
        if old_relay != new_relay {
            if let Some(relay) = old_relay {
                self.relays.remove_user(RelayUse { relay, user: name });
                affected.insert(relay);
            }
            if let Some(relay) = new_relay {
                self.relays.add_user(RelayUse { relay, user: name });
                affected.insert(relay);
            }
        }

        // Paths that use this peer as a relay take `relay_method` for their first hop. Without one, they
        // cannot be used.
        let has_method_changed = self.relays.set_method(name, relay_method);
        if has_method_changed {
            self.is_table_stale = true;
            let dependents = self.peers.iter().filter(|(_, other)| other.info.relays.contains(&name));
            affected.extend(dependents.map(|(&other, _)| other));
        }
        affected
    }

    /// Returns whether a peer relays packets that the pods of this node exchange with others.
    fn relays_own_traffic(&self, relay: PeerName, now: Instant) -> bool {
        let mut users = self.relays.users(relay).filter_map(|user| self.peers.get(user));
        users.any(|user| user.traffic.has_own(now))
    }

    /// Selects a peer's path, and decides whether the peer needs a session, a link and a QUIC connection.
    fn select(&mut self, name: PeerName, state: &mut PeerState, now: Instant) {
        let before = forwarding::TableInputs::from(&*state);
        let needed_session = state.session_until.is_some();

        let context = self.context(state);
        state.last_encryption_cause = context.encryption_cause;
        state.refresh_paths(&context, now);
        state.select_path(&context, now);
        state.update_session_need(&context, now);
        state.reset_on_demand_paths(&context, now);
        state.quic_need = state.current_quic_need(name, &context, now);

        // A path that only stands in until the first reply carries no packets, so its changes are not logged.
        let is_stand_in = before.awaits_path || state.awaits_path();
        let change = match before.path {
            Some(from) if !is_stand_in => report::path_change(name, from, state, &context, now),
            Some(_) | None => None,
        };

        self.update_peer_sets(name, state, now);
        if needed_session != state.session_until.is_some() {
            self.changed_sessions.insert(name);
        }
        self.is_table_stale |= before != forwarding::TableInputs::from(&*state);
        if let Some(change) = change {
            self.notify(change, now);
        }
    }

    /// Updates whether a peer is among those that need a link, and among the [remote](super::remote) ones.
    fn update_peer_sets(&mut self, name: PeerName, state: &PeerState, now: Instant) {
        if state.needs_link(&self.context(state), now) {
            self.needed_links.insert(name);
        } else {
            self.needed_links.remove(&name);
        }

        let has_changed =
            if state.is_remote() { self.remote_peers.insert(name) } else { self.remote_peers.remove(&name) };
        self.is_table_stale |= has_changed;
    }

    /// Queues a change for the log. Beyond the log's rate limit, it only counts the change.
    fn notify(&mut self, change: PathChange, now: Instant) {
        if self.budget.take_log_line(now) {
            let suppressed = std::mem::take(&mut self.suppressed_changes);
            self.outputs.push_back(Output::Notify(PathChange { suppressed, ..change }));
        } else {
            self.suppressed_changes = self.suppressed_changes.saturating_add(1);
        }
    }

    /// Queues `Output::Persist` with what a restart needs to know about a peer, if that has changed.
    fn save(&mut self, name: PeerName, state: &PeerState) {
        let saved = SavedPath {
            peer: name,
            path: state.selected.map(|selected| selected.path),
            mtu: state.selected.and_then(|selected| selected.mtu),
            allows_plaintext: state.allows_plaintext == Some(true),
            forbids_plaintext: state.allows_plaintext == Some(false),
            vxlan_source: state.vxlan_source.filter(|&source| Some(source) != state.info.underlay),
        };
        // A new peer is stored only once there is something to restore.
        let empty = SavedPath {
            peer: name,
            path: None,
            mtu: None,
            allows_plaintext: false,
            forbids_plaintext: false,
            vxlan_source: None,
        };
        let before = self.saved.insert(name, saved).unwrap_or(empty);
        if before != saved {
            self.outputs.push_back(Output::Persist(saved));
        }
    }
}
