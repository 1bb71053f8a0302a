//! Keeps what was reported about peers that the mesh does not know yet.
//!
//! A link and its session exist before the first gossip about their peer, and their events are not repeated.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_proto::PeerName;

use super::peer::{PeerState, TransportState};
use crate::Transport;

/// Above this number of unknown peers, those without a usable transport are forgotten. The others stay,
/// because the data plane does not report their transports again.
const PRUNE_THRESHOLD: usize = 256;

/// The fields of a [`PeerState`] that can be reported before the mesh knows the peer.
#[derive(Debug, Default)]
pub(super) struct EarlyState {
    pub(super) allows_plaintext: Option<bool>,
    pub(super) vxlan_source: Option<IpAddr>,
    pub(super) transports: BTreeMap<Transport, TransportState>,
}

impl EarlyState {
    /// Copies the reports to the peer's state, where they replace what was restored.
    pub(super) fn apply_to(self, state: &mut PeerState) {
        state.allows_plaintext = self.allows_plaintext.or(state.allows_plaintext);
        state.vxlan_source = self.vxlan_source.or(state.vxlan_source);
        state.transports.extend(self.transports);
    }

    fn has_usable_transport(&self) -> bool {
        self.transports.values().any(TransportState::is_up)
    }
}

#[derive(Debug, Default)]
pub(super) struct EarlyPeers(BTreeMap<PeerName, EarlyState>);

impl EarlyPeers {
    /// Returns the state of a peer, which is added if it is missing. Prunes all peers first, if there are
    /// more than [`PRUNE_THRESHOLD`].
    pub(super) fn get_or_insert(&mut self, name: PeerName) -> &mut EarlyState {
        if self.0.len() > PRUNE_THRESHOLD {
            self.0.retain(|_, early| early.has_usable_transport());
        }
        self.0.entry(name).or_default()
    }

    pub(super) fn take(&mut self, name: PeerName) -> Option<EarlyState> {
        self.0.remove(&name)
    }

    /// Keeps the transports of a peer that the mesh has forgotten, if one is up. If the peer returns, the
    /// data plane does not report them again.
    pub(super) fn keep_transports(
        &mut self,
        name: PeerName,
        transports: BTreeMap<Transport, TransportState>,
    ) {
        let early = EarlyState { transports, ..EarlyState::default() };
        if early.has_usable_transport() {
            self.0.insert(name, early);
        }
    }
}
