//! Handles connections that become links, and links that end.
//!
//! A new link is *pending* until the first message on it *confirms* that the other peer accepts it too. Only
//! confirmed links are used and advertised. The new advertisement, routes and dials that follow from a
//! change are left to [`super::updates`], which runs once per event.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{Features, Refusal, RefusalCode};

use super::Topology;
use crate::hello::{HelloSide, check_hellos, with_original};
use crate::links::Link;
use crate::rejections::Noted;
use crate::{DialId, Direction, LinkId, LinkUp, Notice, Output, Reason, link_limit};

impl Topology {
    /// Makes a link of a connection, refuses it, or makes it wait. It waits while the [member
    /// list](super::members) lacks its key, or as a [contender](super::contenders) while another agent with
    /// its identity has a link.
    pub(super) fn on_connection(&mut self, up: LinkUp, now: Instant) {
        if let Err(refusal) = self.check_link(&up) {
            if self.is_rival(up.hello.name, up.key) {
                // The key needs no notice of its own, because the refusal names it.
                self.keys.note_rival(up.hello.name, up.key);
            }
            self.refuse_link(&up, refusal, now);
            return;
        }
        if !self.members.admits(up.hello.name, &up.key) {
            self.members.hold(up);
            return;
        }

        // The peer may have dialled because it has lost the link that this end still has.
        self.probe_link_with(up.hello.name);

        // Two agents cannot share an address and a port, so the earlier one has ended.
        let has_restarted = self.links.of_other_instance(&up.hello).any(|link| link.addr == up.addr);
        if has_restarted {
            self.close_links_of_earlier_start(up.hello.name);
        }

        if self.links.of_other_instance(&up.hello).next().is_some() {
            self.add_contender(up);
        } else {
            let dial = up.dial;
            let mut link = Link::new(self.me(), up, now);
            if has_restarted {
                link.mark_replacing();
            }
            self.accept_link(link, dial, now);
        }
    }

    /// Closes the links with a peer that has restarted. The advertisement keeps the link meanwhile, so that
    /// the mesh does not lose the peer for one round trip.
    fn close_links_of_earlier_start(&mut self, peer: PeerName) {
        for old in self.links.remove_all(peer) {
            let text = format!("peer {peer} has started again");
            self.close(&old, Refusal { code: RefusalCode::Duplicate, text });
            self.reports.add_peers([peer]);
        }
    }

    /// Returns the reason to refuse a new link, if there is one.
    fn check_link(&self, up: &LinkUp) -> Result<(), Refusal> {
        let theirs = HelloSide { hello: &up.hello, key: up.key };
        let known = self.other_key(up.hello.name, up.key);
        check_hellos(HelloSide { hello: &self.hello, key: self.key() }, theirs, known)?;
        if up.direction == Direction::Inbound && self.connector.is_full_for(up.hello.name, self.view()) {
            return Err(link_limit::refusal(self.me(), &self.hello.nickname, self.links.count()));
        }
        Ok(())
    }

    /// Adds a pending link, and sends the first messages on it. `dial` is the attempt that has led to it.
    fn accept_link(&mut self, link: Link, dial: Option<DialId>, now: Instant) {
        if link.direction == Direction::Outbound {
            self.own.on_dialled_from(link.local);
        }
        self.punch_for_sleeve(&link);
        self.connector.on_link(dial, &link, &mut self.rng, now);
        self.gossip.queue_advertisement(link.id, self.me());
        self.gossip.queue_digest(link.id);
        self.links.add(link, now);
    }

    /// Confirms a link if it is pending, because a message of its peer `from` has arrived on it.
    pub(super) fn confirm_link(&mut self, id: LinkId, from: PeerName, now: Instant) {
        let is_first_link = self.links.to(from).is_none();
        let was_pending = self.links.confirm(id, now);
        if !was_pending {
            return;
        }

        let Some(link) = self.links.by_id(id) else { return };
        self.connector.on_link_confirmed();
        if !self.snapshot.graph().is_reachable(link.peer()) {
            self.own.mark_new_links_needed();
        }
        self.rejections.forget(link.addr);
        if let Some(addr) = link.udp_addr() {
            self.peers.saved.set_address(link.peer(), addr);
        }

        if is_first_link {
            let peer = link.peer();
            let nickname = link.hello.nickname.clone();
            let addr = link.addr;
            self.outputs.push_back(Output::Notify(Notice::LinkUp { peer, nickname, addr }));
        }
        self.on_links_changed(from);
        self.start_port_test(id);
        self.report_dual_address(id, now);
    }

    pub(super) fn refuse_link(&mut self, up: &LinkUp, refusal: Refusal, now: Instant) {
        if self.is_cloned_from(up, &refusal) {
            self.report_duplicate_identity(with_original(refusal.clone(), up.addr).text, now);
        }
        self.note_refused_link(up, Reason::from(&refusal), now);
        self.outputs.push_back(Output::Close { link: up.link, refusal });
    }

    /// Returns whether this agent is a clone of the one at the other end of a refused connection.
    ///
    /// Two agents have one key if a node's disk was cloned, and one of them must stop giving out addresses.
    /// The clone came later, so it is taken to be the one that dials and has no link yet.
    fn is_cloned_from(&self, up: &LinkUp, refusal: &Refusal) -> bool {
        let has_own_key = up.key == self.key() && refusal.code == RefusalCode::NameCollision;
        has_own_key && up.direction == Direction::Outbound && self.links.in_use().next().is_none()
    }

    /// Delays the next dial after this peer has refused a connection, and reports the reason.
    pub(super) fn note_refused_link(&mut self, up: &LinkUp, reason: Reason, now: Instant) {
        if let (Direction::Outbound, Some(dial)) = (up.direction, up.dial) {
            self.outputs.extend(self.connector.on_dial_failed(dial, reason, &mut self.rng, now));
        } else {
            self.note_refused_caller(up, reason, now);
        }
    }

    /// Lists a refused inbound connection in the status, and logs it if its reason is new.
    fn note_refused_caller(&mut self, up: &LinkUp, reason: Reason, now: Instant) {
        // Dialling the refused peer would fail too.
        self.connector.delay_next_attempt(up.addr, reason.clone(), &mut self.rng, now);
        let refusal = match reason.refusal_code() {
            // A connection with itself shows as a failed dial already.
            Some(RefusalCode::SelfConnection) | None => return,
            Some(code) => Refusal { code, text: reason.text.clone() },
        };

        let caller = Some((up.hello.name, up.hello.nickname.clone()));
        let noted = self.rejections.note(up.addr, caller, reason, now);
        // A full peer is normal, so it is listed but not logged.
        if noted == Noted::New && refusal.code != RefusalCode::Limit {
            self.outputs.push_back(Output::Notify(Notice::Refused { addr: up.addr, refusal }));
        }
    }

    /// Closes the connection of a link that the caller has removed from the table.
    pub(super) fn close(&mut self, link: &Link, refusal: Refusal) {
        self.gossip.drop_link(link.id);
        self.outputs.push_back(Output::Close { link: link.id, refusal });
    }

    /// Removes and closes all links with a peer, and handles their end.
    pub(super) fn close_all(&mut self, peer: PeerName, refusal: &Refusal, now: Instant) {
        for link in self.links.remove_all(peer) {
            self.close(&link, refusal.clone());
            self.on_link_ended(&link, &Reason::from(refusal), now);
        }
    }

    /// Handles a link that was removed from the table. One that the other end never accepted counts as a
    /// failed attempt.
    pub(super) fn on_link_ended(&mut self, link: &Link, reason: &Reason, now: Instant) {
        // Only a link or a stored entry reserves a name for its key. Without both, another key may take the
        // name.
        let is_key_bound = self.links.has(link.peer()) || self.peers.saved.get(link.peer()).is_some();
        if !is_key_bound {
            self.outputs.push_back(Output::KeyForgotten(link.peer()));
        }
        self.connector.on_link_ended(link, reason, now);

        if !link.is_confirmed() {
            self.connector.on_failure(link.addr, reason.clone(), &mut self.rng, now);
            if link.is_replacing() {
                // The advertisement and the routes still have the link that this one was to replace.
                self.on_links_changed(link.peer());
            }
            return;
        }

        // If all links with a peer end together, only the one in use counts as the loss.
        if !link.is_duplicate() && self.links.to(link.peer()).is_none() {
            self.on_neighbour_lost(link, reason, now);
        }
        self.on_links_changed(link.peer());
    }

    /// Handles the end of the last confirmed link with a peer: delays the next dial, and reports the loss.
    fn on_neighbour_lost(&mut self, link: &Link, reason: &Reason, now: Instant) {
        let peer = link.peer();
        self.connector.on_link_lost(link, reason, &mut self.rng, now);
        // A refusal has passed the peer's NAT, so only a link that ends without one may have failed there.
        let may_be_caused_by_nat =
            reason.refusal_code().is_none() && self.has_feature(peer, Features::BEHIND_NAT);
        if may_be_caused_by_nat {
            self.connector.defer_to_next_round(peer, now);
        }

        let nickname = link.hello.nickname.clone();
        let text = reason.text.clone();
        self.outputs.push_back(Output::Notify(Notice::LinkDown { peer, nickname, addr: link.addr, text }));
    }

    /// Schedules what follows when the link with `peer` has come or gone: a new advertisement, new routes,
    /// and reports to the control plane.
    fn on_links_changed(&mut self, peer: PeerName) {
        self.own.on_links_changed();
        self.reports.add_link_change(peer);
        self.snapshot.invalidate();
        self.report_vxlan_source(peer);
    }

    /// Reports the VXLAN source address of the link in use. The peer's kernel chooses the source by the
    /// destination, which is this node's address on that link. So another link may mean another source.
    pub(super) fn report_vxlan_source(&mut self, from: PeerName) {
        if let Some(addr) = self.links.to(from).and_then(|link| link.vxlan_source) {
            self.outputs.push_back(Output::VxlanSource { from, addr });
        }
    }

    /// Closes some links if it is time and there are more than the limit allows.
    pub(super) fn close_surplus(&mut self, now: Instant) {
        if !self.shed_timer.has_expired(now) {
            return;
        }
        self.shed_timer.stop();
        for peer in self.connector.links_to_close(self.view(), now) {
            let refusal = link_limit::refusal(self.me(), &self.hello.nickname, self.links.count());
            self.close_all(peer, &refusal, now);
        }
    }
}
