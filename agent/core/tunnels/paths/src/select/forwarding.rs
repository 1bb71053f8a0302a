//! Builds the forwarding table from the selected paths.
//!
//! A *VTEP* is a node's end of the VXLAN tunnels. A *distant* peer is one in a large mesh that has no link
//! with this node. A [remote](super::remote) one is across a NAT or the internet.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weave_proto::PeerName;
use weave_proto::local::status::EncryptionCause;
use weave_proto::peer::Features;

use super::Overlay;
use super::peer::{PeerState, QuicNeed, SelectionContext};
use crate::{ForwardingTable, Method, NoPath, Path, PeerRoute, QuicRequest, RelayRoute, Via, Vtep};

/// What the selection for one peer contributes to the table. A comparison shows whether the table must be
/// built again.
#[derive(PartialEq, Eq)]
pub(super) struct TableInputs {
    pub(super) path: Option<Path>,
    mtu: Option<u32>,
    is_on_demand: bool,
    pub(super) awaits_path: bool,
    quic_need: QuicNeed,
    relay_path: Option<Path>,
    encryption_cause: Option<EncryptionCause>,
}

impl From<&PeerState> for TableInputs {
    fn from(state: &PeerState) -> Self {
        Self {
            path: state.selected.map(|selected| selected.path),
            mtu: state.selected.and_then(|selected| selected.mtu),
            is_on_demand: state.queues_without_session,
            awaits_path: state.awaits_path(),
            quic_need: state.quic_need,
            relay_path: relay_path(state),
            encryption_cause: state.last_encryption_cause,
        }
    }
}

impl Overlay {
    /// Returns how every peer is reached. Equal knowledge gives equal tables.
    pub fn table(&self) -> ForwardingTable {
        let routes = Vec::with_capacity(self.peers.len());
        let vteps = Vec::with_capacity(self.peers.len());
        let mut table = ForwardingTable {
            routes,
            vteps,
            remote_peers: self.remote_peers.clone(),
            ..ForwardingTable::default()
        };
        for (&peer, state) in &self.peers {
            // An unreachable peer gets no route. `Self::report` shows the reason to the operator.
            if let Ok(route) = self.route_to(peer, state) {
                table.routes.push(route);
            }
            if let Some(path) = relay_path(state).or_else(|| self.path_along_links(state)) {
                table.relay_routes.push(RelayRoute { peer, path });
            }
            match state.quic_need {
                QuicNeed::None => {}
                QuicNeed::Later => table.quic_requests.push(QuicRequest { peer, immediate: false }),
                QuicNeed::Immediate => table.quic_requests.push(QuicRequest { peer, immediate: true }),
            }
            table.is_large |= state.info.is_sparse;
            table.needs_encryption |= !state.info.ranges.is_empty()
                && self.encryption_cause(state).is_some_and(EncryptionCause::is_certain);
        }
        self.add_vteps(&mut table);
        table
    }

    /// Adds the peers to which VXLAN may be sent, and the addresses from which it is accepted.
    fn add_vteps(&self, table: &mut ForwardingTable) {
        let encrypting = self.peers.values().filter(|state| self.encryption_cause(state).is_some());
        let must_encrypt: BTreeSet<IpAddr> = encrypting.filter_map(|state| state.info.underlay).collect();

        for (&peer, state) in &self.peers {
            if self.encryption_cause(state).is_some() || !self.both_support_vxlan(state) {
                continue;
            }
            let (Some(underlay), Some(overlay)) = (state.info.underlay, state.info.overlay) else { continue };

            let is_accepted = self.accepts_vxlan(state, underlay, &must_encrypt);
            table.vteps.push(Vtep { peer, underlay, overlay, is_accepted });
            if is_accepted {
                table.vxlan_from.insert(underlay);
            }
            if let Some(source) = state.vxlan_source
                && self.accepts_vxlan(state, source, &must_encrypt)
            {
                table.vxlan_from.insert(source);
            }
        }
    }

    fn both_support_vxlan(&self, state: &PeerState) -> bool {
        self.own_features.has(Features::FASTDP) && state.info.features.has(Features::FASTDP)
    }

    /// This node accepts VXLAN only from addresses with which its policy requires no encryption. It never
    /// accepts VXLAN from the address of a peer that must encrypt, even if another peer has the same address:
    /// both may be behind one router.
    fn accepts_vxlan(&self, state: &PeerState, source: IpAddr, must_encrypt: &BTreeSet<IpAddr>) -> bool {
        !self.policy_requires_encryption(state, source) && !must_encrypt.contains(&source)
    }

    /// Returns the route to a peer's pods, or why they cannot be reached.
    pub(super) fn route_to(&self, peer: PeerName, state: &PeerState) -> Result<PeerRoute, NoPath> {
        if state.info.ranges.is_empty() {
            return Err(NoPath::OwnsNothing);
        }
        let overlay = state.info.overlay.ok_or(NoPath::NoOverlayAddress)?;
        let selected = state.selected_path(&self.context(state))?;
        let underlay = state.info.underlay;
        // Encrypted methods send to the address from which the peer last sent, so they need none here.
        if underlay.is_none() && selected.path == Path::direct(Method::FastDp) {
            return Err(NoPath::NoDirectLink);
        }

        Ok(PeerRoute {
            peer,
            path: selected.path,
            underlay,
            overlay,
            ranges: Arc::clone(&state.info.ranges),
            mtu: selected.mtu,
            is_on_demand: state.queues_without_session,
            awaits_path: state.awaits_path(),
        })
    }

    /// Returns the path to a distant peer through the neighbour that is nearest to it. The first packets of
    /// remote peers take such paths from relay to relay, so a mesh without remote peers has none.
    pub(super) fn path_along_links(&self, state: &PeerState) -> Option<Path> {
        if !state.info.is_distant || self.remote_peers.is_empty() {
            return None;
        }
        state.info.relays.iter().find_map(|&hop| Some(Path::relay(self.relays.method(hop)?, hop)))
    }

    /// Returns what the selection for one peer needs to know about this node and the relays.
    pub(super) fn context(&self, state: &PeerState) -> SelectionContext<'_> {
        SelectionContext {
            names: self.names,
            own_features: self.own_features,
            encryption_cause: self.encryption_cause(state),
            relays: &self.relays,
        }
    }
}

/// Returns the path by which this node forwards encrypted records to a peer, if one is alive.
fn relay_path(state: &PeerState) -> Option<Path> {
    if let Some(method) = state.encrypted_method() {
        return Some(Path::direct(method));
    }
    let selected = state.selected?;
    let is_alive = state.paths.get(&selected.id)?.health.is_alive();
    if is_alive && selected.path.via != Via::Direct { Some(selected.path) } else { None }
}
