//! Records what the topology learns about pods' traffic, about addresses, and from hole punching.
//!
//! An *introduction* is the hole punching before a dial. Failed ones are retried together, in *rounds*
//! ([`crate::rounds`]). An event that must affect the next [`Connector::plan`] invalidates the dial intents.

use std::collections::BTreeSet;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::DualAddress;

use super::Connector;
use crate::Reason;
use crate::links::Link;

impl Connector {
    /// Notes that pods have traffic with a peer. Returns true if they had none recently.
    pub(crate) fn on_traffic(&mut self, peer: PeerName, now: Instant) -> bool {
        let is_new = self.sparse.on_traffic(peer, now);
        if is_new {
            self.invalidate();
        }
        is_new
    }

    pub(crate) fn expire_traffic(&mut self, now: Instant) {
        self.sparse.expire_traffic(now);
    }

    /// Sets the peers with which VXLAN does not work. Returns those for which that has changed.
    pub(crate) fn set_unreached_by_vxlan(&mut self, peers: BTreeSet<PeerName>) -> Vec<PeerName> {
        let changed = self.sparse.set_unreached_by_vxlan(peers);
        if self.sparse.is_large() {
            self.invalidate();
        }
        changed
    }

    /// Notes that more peers are reachable than before.
    pub(crate) fn on_peers_reached(&mut self, now: Instant) {
        self.sparse.on_peers_reached(now);
    }

    /// Notes the end of any link, also if its peer has another one.
    pub(crate) fn on_link_ended(&mut self, link: &Link, reason: &Reason, now: Instant) {
        self.tcp.on_link_ended(link, reason, now);
        self.invalidate();
    }

    /// Makes the TCP targets due without waiting for UDP to fail.
    pub(crate) fn resume_tcp(&mut self, now: Instant) {
        self.tcp.skip_delay(now);
        self.invalidate();
    }

    /// Sets the peers on this side of the NAT.
    pub(crate) fn set_own_network(&mut self, peers: BTreeSet<PeerName>) {
        self.own_network = peers;
        self.invalidate();
    }

    /// Notes where a target sees this peer. From new addresses, dials may succeed that have failed so far.
    pub(crate) fn set_own_addresses(&mut self, addresses: DualAddress) {
        let old = self.families.own.replace(addresses);
        if old != Some(addresses) {
            self.addresses.end_rests();
            self.invalidate();
        }
    }

    /// Takes the IPv4 and IPv6 addresses that a peer reports for itself.
    pub(crate) fn on_addresses_reported(&mut self, peer: PeerName, addresses: DualAddress, now: Instant) {
        self.families.on_report(peer, addresses, now);
        self.invalidate();
    }

    /// Notes that this peer has links of both address families with a target.
    pub(crate) const fn on_families_checked(&mut self, now: Instant) {
        self.families.on_checked(now);
    }

    /// Makes the check of this peer's IPv4 and IPv6 addresses due again, if the last one is old.
    pub(crate) fn expire_family_check(&mut self, now: Instant) {
        self.families.expire_check(now);
    }

    /// Joins the round that another peer has begun, if this peer's next round may begin early.
    pub(crate) fn join_round(&mut self, now: Instant) {
        if self.rounds.may_begin_early(now) {
            self.rounds.begin_now();
            self.invalidate();
        }
    }

    /// Makes the introduction of `peer` wait for the next round, and postpones that round.
    pub(crate) fn defer_to_next_round(&mut self, peer: PeerName, now: Instant) {
        self.rounds.on_failure(peer, now);
    }

    /// Notes that the introduction of `peer` goes on.
    pub(crate) fn on_introduction_step(&mut self, peer: PeerName, now: Instant) {
        self.addresses.on_introduction_step(peer, now);
    }

    /// Notes that the introduction of `peer` has ended, so that it may be dialled.
    pub(crate) fn on_introduced(&mut self, peer: PeerName, now: Instant) {
        self.addresses.on_introduced(peer, now);
        self.invalidate();
    }
}
