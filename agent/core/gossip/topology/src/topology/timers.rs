//! Finds the earliest timer of the topology's modules, and does the work that is due.
//!
//! Periodic work is done in *rounds*, at the interval at which [`crate::gossip`] compares advertisements with
//! the neighbours.

use std::time::Instant;

use weave_proto::peer::{Advertisement, Refusal, RefusalCode};

use super::Topology;
use crate::{Notice, Output};

impl Topology {
    /// Returns when to call [`Self::handle_timeout`], and the name of that timer for diagnostics.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let timers = [
            (Some(self.gossip.next_round()), "send digests"),
            (self.gossip.news_due(), "announce advertisements"),
            (self.own.due(), "publish the own advertisement"),
            (self.snapshot.due(), "update the graph"),
            (self.connector.next_timeout(), "dial or resolve"),
            (self.links.next_expiry(), "close a duplicate link"),
            (self.peers.next_expiry(), "expire a peer"),
            (self.shed_timer.due(), "close surplus links"),
            (self.rejections.next_expiry(), "forget a refused connection"),
            (self.conflicts.duplicate_expires_at(), "forget a duplicate identity"),
            (self.peers.saved.next_write(), "store peers"),
        ];
        timers.into_iter().filter_map(|(at, reason)| Some((at?, reason))).min_by_key(|&(at, _)| at)
    }

    /// Does what is due at `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.has_expired_dial_timer(now) {
            self.connector.invalidate();
        }

        for link in self.links.take_expired(now) {
            let text = format!("there is another link between {} and {}", self.me(), link.peer());
            self.close(&link, Refusal { code: RefusalCode::Duplicate, text });
        }
        if self.gossip.next_round() <= now {
            self.start_round(now);
        }

        self.expire_entries(now);
        self.close_surplus(now);
        self.finish_update(now);
    }

    /// Returns whether a timer has expired that can change whom to dial. The other timers expire often while
    /// peers join, and choosing the dials again after each would be wasted work.
    fn has_expired_dial_timer(&self, now: Instant) -> bool {
        let timers = [
            Some(self.gossip.next_round()),
            self.links.next_expiry(),
            self.peers.next_expiry(),
            self.connector.next_timeout(),
        ];
        timers.into_iter().flatten().any(|at| at <= now)
    }

    /// Forgets departed peers, old refusals, and a duplicate identity that is no longer reported.
    fn expire_entries(&mut self, now: Instant) {
        for Advertisement { name: peer, nickname, .. } in self.peers.expire(now) {
            self.outputs.push_back(Output::Notify(Notice::PeerDeparted { peer, nickname }));
            self.reports.add_peers([peer]);
        }
        self.rejections.expire(now);
        let is_duplicate_gone = self.conflicts.expire_duplicate(now);
        if is_duplicate_gone {
            self.outputs.push_back(Output::Notify(Notice::DuplicateIdentityGone));
        }
    }

    /// Does the periodic work: expires idle state, compares summaries with neighbours, and repeats probes.
    fn start_round(&mut self, now: Instant) {
        self.connector.expire_traffic(now);
        // A new check of this peer's IPv4 and IPv6 addresses costs a dial. It helps only while pods lack a
        // link.
        if self.connector.lacks_busy_link(self.view()) {
            self.connector.expire_family_check(now);
        }
        self.close_idle_links(now);

        let summary = self.summary(now);
        // One number that changes if either hash does.
        let state_hash = summary.advertisements ^ summary.ipam;
        let compared = self.comparisons.start_round(state_hash);
        let in_use = self.links_to_compare(compared);
        let pending = self.links.pending().map(|link| link.id);
        self.gossip.start_round(&in_use, pending, &mut self.rng, now);

        self.probe_contested_links();
    }
}
