//! Reports to neighbours what they cannot see themselves: a firewall in front of them, and their addresses in
//! both families.
//!
//! A firewall without NAT changes no address. So each end of a link between two subnets makes a *port test*:
//! it asks the other end's port for an answer, from a port that no firewall has seen before.
//! `own_obstacles.rs` draws the conclusions.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{Reachability, RoutedBody};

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

        // The report travels on the link in use, and the other end applies it to that link. So the result for
        // a duplicate link is not reported.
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

    /// Starts the port test of a new link, if it leaves the subnet.
    pub(super) fn start_port_test(&mut self, id: LinkId) {
        let Some(link) = self.links.by_id(id) else { return };
        if link.leaves_subnet() {
            self.outputs.push_back(Output::Watch(id, Watch::TestPort));
        }
    }

    /// Sends the peer of a new link both of its addresses, if it has links by IPv4 and IPv6 now.
    pub(super) fn report_dual_address(&mut self, id: LinkId, now: Instant) {
        let Some(link) = self.links.by_id(id) else { return };
        let peer = link.peer();
        if let Some(addresses) = self.links.dual_address(peer) {
            // The target sees both links too, and reports this peer's addresses in return.
            if self.connector.leads_to_target(link) {
                self.connector.on_families_checked(now);
            }
            self.send_routed(peer, RoutedBody::Reachability(Reachability::ReceiverAt(addresses)));
        }
    }

    /// Handles a report of the peer `from` that has arrived on the link `id`.
    pub(super) fn on_reachability(&mut self, id: LinkId, from: PeerName, report: Reachability, now: Instant) {
        if !self.is_credible(report, id, from) {
            tracing::debug!(peer = %from, ?report, "ignoring a report about reachability");
            return;
        }
        match report {
            Reachability::SenderAt(addresses) => {
                self.connector.on_addresses_reported(from, addresses, now);
            }
            Reachability::ReceiverAt(addresses) => self.connector.set_own_addresses(addresses),
            Reachability::PortOpen => self.set_own_port(id, PortState::Open),
            Reachability::PortClosed => self.set_own_port(id, PortState::Closed),
        }
    }

    /// Returns whether `from` can know what it reports. A report about this peer must come from a neighbour
    /// in another subnet, on that neighbour's own link. This peer's addresses must come from a target.
    fn is_credible(&self, report: Reachability, id: LinkId, from: PeerName) -> bool {
        let outside_link = self.links.by_id(id).filter(|link| link.peer() == from && link.leaves_subnet());
        match report {
            Reachability::SenderAt(_) => self.peers.is_reachable(from),
            Reachability::ReceiverAt(_) => {
                outside_link.is_some_and(|link| self.connector.leads_to_target(link))
            }
            Reachability::PortOpen | Reachability::PortClosed => outside_link.is_some(),
        }
    }

    /// Notes the result of the port test that the other end of a link has made.
    fn set_own_port(&mut self, id: LinkId, state: PortState) {
        let Some(link) = self.links.by_id_mut(id) else { return };
        link.own_port = state;
        let peer = link.peer();
        self.on_ports_changed(peer);
    }

    fn on_ports_changed(&mut self, peer: PeerName) {
        self.update_own_obstacles();
        self.update_quiet_links();
        self.reports.add_peers([peer]);
    }
}
