//! Counts rejected messages by reason, in bounded memory.
//!
//! A reason is the text of an error, as `weave status` shows it. The text may contain names and numbers from
//! the message, so a neighbour can cause any number of different ones.

use std::collections::BTreeMap;

use weave_proto::PeerName;

/// The most reasons that are counted.
const MAX_REASONS: usize = 64;
/// The most reasons that one neighbour may add, so that it cannot displace all others.
const MAX_REASONS_PER_PEER: usize = 8;

/// The counters. The one that was used last is at the end.
#[derive(Debug, Default)]
pub(super) struct RejectionCounters(Vec<ReasonCounter>);

#[derive(Debug)]
struct ReasonCounter {
    reason: String,
    added_by: PeerName,
    count: u64,
}

impl RejectionCounters {
    /// Counts a message. At a limit, a new reason replaces the one that has not occurred for the longest
    /// time.
    pub(super) fn count(&mut self, from: PeerName, reason: String) {
        let mut counter = match self.0.iter().position(|counter| counter.reason == reason) {
            Some(index) => self.0.remove(index),
            None => ReasonCounter { reason, added_by: from, count: 0 },
        };
        counter.count += 1;
        self.0.push(counter);

        if let Some(index) = self.index_to_evict(from) {
            self.0.remove(index);
        }
    }

    /// Returns the counter to drop after `peer` has added one. `None` if no limit is exceeded.
    fn index_to_evict(&self, peer: PeerName) -> Option<usize> {
        let reasons_of_peer = self.0.iter().filter(|counter| counter.added_by == peer).count();
        if reasons_of_peer > MAX_REASONS_PER_PEER {
            self.0.iter().position(|counter| counter.added_by == peer)
        } else if self.0.len() > MAX_REASONS {
            Some(0)
        } else {
            None
        }
    }

    pub(super) fn by_reason(&self) -> BTreeMap<String, u64> {
        self.0.iter().map(|counter| (counter.reason.clone(), counter.count)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_peers_and_reasons_are_counted_at_the_limit() {
        let mut counters = RejectionCounters::default();
        for number in 0..200 {
            let peer = PeerName::from_bits([2, 0, 0, 0, 0, number]);
            counters.count(peer, "common".to_owned());
            counters.count(peer, format!("reason {number}"));
        }
        let counts = counters.by_reason();
        assert_eq!((counts.len(), counts["common"], counts["reason 199"]), (MAX_REASONS, 200, 1));
    }

    #[test]
    fn peer_with_many_reasons_displaces_its_own() {
        let mut counters = RejectionCounters::default();
        counters.count(PeerName::from_bits([2; 6]), "first".to_owned());
        (0..200).for_each(|number| counters.count(PeerName::from_bits([6; 6]), number.to_string()));
        let counts = counters.by_reason();
        assert_eq!((counts.len(), counts["first"], counts["199"]), (MAX_REASONS_PER_PEER + 1, 1, 1));
    }
}
