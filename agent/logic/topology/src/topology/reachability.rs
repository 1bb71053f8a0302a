//! Reports to neighbours what they cannot see themselves: a firewall in front of them, and their addresses in
//! both families.
//!
//! A firewall without NAT changes no address. So each end of a link between two subnets makes a *port test*:
//! it asks the other end's port for an answer, from a port that no firewall has seen before. `obstacles.rs`
//! draws the conclusions.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{Features, Reachability, RoutedBody};

use super::Topology;
use crate::{LinkId, Output, PortState, Watch};

impl Topology {
    /// Handles a result of [`Watch::TestPort`].
    pub fn handle_port_test(&mut self, id: LinkId, state: PortState, now: Instant) {
        let Some(link) = self.links.by_id_mut(id) else { return };
        let peer = link.peer();
        // The other end assumes an open port until it gets a report.
        let has_changed = link.peer_port.unwrap_or(PortState::Open) != state;
        link.peer_port = Some(state);

        if has_changed && self.links.to(peer).is_some_and(|in_use| in_use.id == id) {
            let message = match state {
                PortState::Open => Reachability::PortOpen,
                PortState::Closed => Reachability::PortClosed,
            };
            self.send_routed(peer, RoutedBody::Reachability(message));
        }
        self.on_ports_changed(peer);
        self.finish_update(now);
    }

    /// Starts the port test of a new link. If the peer has links of both families now, sends it both
    /// addresses.
    pub(super) fn examine_link(&mut self, id: LinkId, now: Instant) {
        let Some(link) = self.links.by_id(id) else { return };
        let peer = link.peer();
        if link.leaves_subnet() && link.hello.features.has(Features::QUIET) {
            self.outputs.push_back(Output::Watch(id, Watch::TestPort));
        }
        if let Some(addresses) = self.links.dual_address(peer) {
            if self.connector.leads_to_target(link) {
                self.connector.families.last_checked = Some(now);
            }
            self.send_routed(peer, RoutedBody::Reachability(Reachability::ReceiverAt(addresses)));
        }
    }

    /// Handles a message that has arrived on the link `id`. A statement about this peer counts only if that
    /// neighbour has made it.
    pub(super) fn on_reachability(
        &mut self,
        id: LinkId,
        from: PeerName,
        message: Reachability,
        now: Instant,
    ) {
        let link = self.links.by_id_mut(id).filter(|link| link.peer() == from && link.leaves_subnet());
        match (message, link) {
            (Reachability::SenderAt(addresses), _) if self.peers.is_reachable(from) => {
                self.connector.families.insert(from, addresses, now);
                self.connector.invalidate();
            }
            (Reachability::PortClosed | Reachability::PortOpen, Some(link)) => {
                link.is_own_port_closed = message == Reachability::PortClosed;
                self.on_ports_changed(from);
            }
            (Reachability::ReceiverAt(addresses), Some(link)) if self.connector.leads_to_target(link) => {
                let old = self.connector.families.own.replace(addresses);
                if old != Some(addresses) {
                    self.connector.addresses.end_rests();
                    self.connector.invalidate();
                }
            }
            _ => tracing::debug!(peer = %from, report = ?message, "ignoring a report about reachability"),
        }
    }

    fn on_ports_changed(&mut self, peer: PeerName) {
        self.update_own_obstacles();
        self.update_quiet_links();
        self.reports.add_peers([peer]);
    }
}
