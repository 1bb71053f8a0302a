//! Confirms to a machine outside a Kubernetes cluster that the cluster's roster has its new addresses.
//!
//! The [roster](super::outside) is the cluster's stored list of such machines and their addresses. A *Node*
//! is a peer inside the cluster. New addresses are *unsaved*, and stay unused, until a Node has confirmed
//! them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::peer::{RosterCheck, RoutedBody};
use weave_proto::{AddressRange, PeerName};

use super::ControlPlane;

/// Delay before a machine asks the next Node about its unsaved addresses. A container waits meanwhile.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct RosterChecks {
    /// On a Node: the addresses that the roster has for each machine.
    saved: BTreeMap<PeerName, Vec<AddressRange>>,
    /// On an outside machine: the Node that it has asked last about its unsaved addresses.
    last_asked: Option<PeerName>,
    /// When the machine asks again. `None` while it awaits no reply.
    next_check: Option<Instant>,
}

impl RosterChecks {
    pub(super) const fn next_check(&self) -> Option<Instant> {
        self.next_check
    }

    pub(super) fn set_saved(&mut self, addresses: BTreeMap<PeerName, Vec<AddressRange>>) {
        self.saved = addresses;
    }

    fn is_saved(&self, machine: PeerName, range: AddressRange) -> bool {
        self.saved.get(&machine).is_some_and(|ranges| ranges.iter().any(|saved| saved.covers(range)))
    }
}

impl ControlPlane {
    /// Asks the Nodes in turn whether the roster has this machine's unsaved addresses. Returns true if it has
    /// sent a request.
    pub(super) fn check_unsaved_addresses(&mut self, now: Instant) -> bool {
        if self.roster_checks.next_check.is_some_and(|at| now < at) {
            return false;
        }
        self.roster_checks.next_check = None;
        let Some(&range) = self.ipam.unsaved().first() else { return false };
        let Some(node) = self.next_node_to_ask() else { return false };

        self.roster_checks.last_asked = Some(node);
        self.roster_checks.next_check = Some(now + CHECK_INTERVAL);
        self.topology.send_routed(node, RoutedBody::RosterCheck(RosterCheck::Request(range)));
        true
    }

    /// Returns the reachable Node after the one that was asked last, or else the first.
    fn next_node_to_ask(&self) -> Option<PeerName> {
        let outside = self.outside.all();
        let mut nodes = self.reachable.all().keys().copied().filter(|peer| !outside.contains(peer));
        let first = nodes.clone().next();
        nodes.find(|&node| self.roster_checks.last_asked.is_none_or(|last| node > last)).or(first)
    }

    /// Answers a machine's request, or accepts a Node's confirmation. If either is lost, the machine asks
    /// again.
    pub(super) fn on_roster_check(&mut self, from: PeerName, check: RosterCheck, now: Instant) {
        match check {
            RosterCheck::Request(range) if self.roster_checks.is_saved(from, range) => {
                self.topology.send_routed(from, RoutedBody::RosterCheck(RosterCheck::Saved(range)));
            }
            RosterCheck::Saved(range) if self.awaits_confirmation(from, range) => {
                self.roster_checks.next_check = None;
                self.ipam.handle_saved(range, now);
            }
            RosterCheck::Request(_) | RosterCheck::Saved(_) => {}
        }
    }

    /// Returns whether these addresses are unsaved, and `from` is a Node, which alone can confirm them.
    fn awaits_confirmation(&self, from: PeerName, range: AddressRange) -> bool {
        self.ipam.unsaved().contains(&range) && !self.outside.all().contains(&from)
    }
}
