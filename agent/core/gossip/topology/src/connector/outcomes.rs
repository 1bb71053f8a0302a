//! Records how attempts and links end, and delays the next attempts accordingly.
//!
//! The methods only change the state of the addresses. The next [`Connector::plan`] dials and reports.

use std::net::SocketAddr;
use std::time::Instant;

use rand::Rng;
use weave_proto::peer::RefusalCode;

use super::Connector;
use crate::address_book::{AddressSource, DialIntent, DialPriority};
use crate::links::Link;
use crate::{DialId, Notice, Output, Reason};

impl Connector {
    /// Notes that this peer accepts a link. `dial` is the attempt that led to it, if this peer dialled.
    pub(crate) fn on_link(&mut self, dial: Option<DialId>, link: &Link, rng: &mut impl Rng, now: Instant) {
        self.invalidate();
        self.sparse.on_link(now);
        if link.is_tcp() {
            if let Some(dial) = dial {
                self.tcp.on_link(dial, link.peer(), rng, now);
            }
            // UDP may have failed only because the other agent was down.
            self.addresses.skip_backoff(link.peer(), now);
            return;
        }

        // If the dialled address differs from the link's, both lead to this peer.
        if let Some(dial) = dial
            && let Some(dialled) = self.addresses.take_dial(dial)
        {
            self.addresses.on_link(dialled, link.peer(), now);
        }
        self.addresses.on_link(link.addr, link.peer(), now);
    }

    /// Notes that the other peer accepts a link too.
    pub(crate) const fn on_link_confirmed(&mut self) {
        self.full_peer_pause.backoff.reset();
        self.invalidate();
    }

    /// Notes that the last link with a peer has ended.
    pub(crate) fn on_link_lost(&mut self, link: &Link, reason: &Reason, rng: &mut impl Rng, now: Instant) {
        self.invalidate();
        if self.leads_to_target(link) {
            // This peer may have moved, so the addresses at which the target has seen it are in doubt.
            self.families.request_check();
        }
        self.addresses.on_link_lost(link, reason, rng, now);
    }

    /// Notes that an attempt has failed. Returns a notice for a TCP target. Others come with the next
    /// [`Self::plan`].
    pub(crate) fn on_dial_failed(
        &mut self,
        dial: DialId,
        reason: Reason,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Output> {
        let Some(addr) = self.addresses.take_dial(dial) else {
            // The attempt has used TCP, or has timed out before. `TcpTargets` ignores the latter.
            self.invalidate();
            return self.tcp.on_dial_failed(dial, reason, rng, now);
        };
        self.on_failure(addr, reason, rng, now);
        None
    }

    /// Notes that the peer at this address accepts no link, or does not answer. The next [`Self::plan`]
    /// reports it, if the address is a needed target and the reason is new.
    pub(crate) fn on_failure(&mut self, addr: SocketAddr, reason: Reason, rng: &mut impl Rng, now: Instant) {
        if self.addresses.is_new_error(addr, &reason) {
            self.unreported.push(addr);
        }
        self.delay_next_attempt(addr, reason, rng, now);
    }

    /// Delays the next attempt at an address after a refusal of either peer, or another failure. Reports
    /// nothing.
    pub(crate) fn delay_next_attempt(
        &mut self,
        addr: SocketAddr,
        reason: Reason,
        rng: &mut impl Rng,
        now: Instant,
    ) {
        self.invalidate();
        if reason.refusal_code() == Some(RefusalCode::Limit) {
            self.full_peer_pause.begin(rng, now);
        }

        // The address is unneeded if another one has led to a link meanwhile.
        if let Some(entry) = self.addresses.entry(addr)
            && let DialIntent { peer: Some(peer), needs_introduction: true, priority, .. } = entry.intent
            && priority != DialPriority::Unneeded
        {
            self.rounds.on_failure(peer, now);
        }
        self.addresses.on_failure(addr, reason, rng, now);
    }

    /// Describes the failure at an address. `None` if it is no target, or if no further link with its peer is
    /// needed.
    pub(super) fn failure_notice(&self, addr: SocketAddr, now: Instant) -> Option<Output> {
        let entry = self.addresses.entry(addr)?;
        let is_needed = !matches!(entry.intent.priority, DialPriority::Spare | DialPriority::Unneeded);
        if entry.intent.source != AddressSource::Target || !is_needed {
            return None;
        }
        let text = entry.last_error.as_ref()?.text.clone();
        let retry = self.dial_time(entry).map(|due| due.saturating_duration_since(now));
        Some(Output::Notify(Notice::DialFailed { addr, text, retry }))
    }
}
