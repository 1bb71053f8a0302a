//! Merges the opinions of other peers, within a limit on their size.
//!
//! An [`Opinion`] has one peer's requests for removals, and its [vote](super::vote) on the next checkpoint.

use std::collections::BTreeMap;

use weave_proto::PeerName;
use weave_proto::peer::checkpoint::Opinion;
use weave_proto::peer::ipam::{Accepted, Signature};

use super::Universe;
use crate::rejection::{Rejection, Statement};

/// Limits the names and entries in all opinions together. Only the opinion of a voter may exceed the limit.
/// An opinion itself counts as [`OPINION_SIZE`].
const MAX_OPINIONS_SIZE: usize = 1 << 18;
/// The cost of an opinion without its lists, in the unit of [`MAX_OPINIONS_SIZE`]. It limits their number.
const OPINION_SIZE: usize = 256;

impl Universe {
    /// Keeps the latest opinion of each peer, as far as [`MAX_OPINIONS_SIZE`] permits. Stops with an error at
    /// the first forged opinion. Those before it stay merged.
    pub(super) fn merge_opinions(&mut self, theirs: BTreeMap<PeerName, Opinion>) -> Result<(), Rejection> {
        self.effects.peer_is_behind |= self
            .opinions
            .iter()
            .any(|(peer, ours)| theirs.get(peer).is_none_or(|theirs| precedence(theirs) < precedence(ours)));

        let mut total: usize = self.opinions.values().map(opinion_size).sum();
        for (peer, opinion) in theirs {
            if !self.is_new_opinion(peer, &opinion) {
                continue;
            }

            let replaced = self.opinions.get(&peer).map_or(0, opinion_size);
            let new_total = total - replaced + opinion_size(&opinion);
            // Any member can send opinions, so their size is limited. Those of the voters are always kept, or
            // no vote could end.
            if new_total > MAX_OPINIONS_SIZE && !self.is_next_voter(peer) {
                continue;
            }

            if !self.notary.verify_opinion(peer, self.checkpoint_number(), &opinion) {
                return Err(Rejection::Forged { by: peer, statement: Statement::Vote });
            }
            self.opinions.insert(peer, opinion);
            total = new_total;
            self.effects.learned = true;
        }
        Ok(())
    }

    /// Returns true if `opinion` is the first one of `peer`, or replaces the known one.
    fn is_new_opinion(&self, peer: PeerName, opinion: &Opinion) -> bool {
        let Some(known) = self.opinions.get(&peer) else { return true };
        // This peer's own vote is replaced only by a later version, never by the tie-break of signatures.
        let is_own_version = peer == self.notary.me && known.version == opinion.version;
        !is_own_version && precedence(known) < precedence(opinion)
    }
}

/// Orders the opinions of one peer. Only a malicious peer has two with one version. The signature selects the
/// same one on all peers.
const fn precedence(opinion: &Opinion) -> (u64, Signature) {
    (opinion.version, opinion.signature)
}

/// Returns how much the opinion counts towards [`MAX_OPINIONS_SIZE`].
fn opinion_size(opinion: &Opinion) -> usize {
    let mut size = OPINION_SIZE + opinion.stance.removes.len();
    if let Some(Accepted { value: checkpoint, .. }) = &opinion.stance.vote.accepted {
        size += checkpoint.owners.len() + checkpoint.entries.len() + checkpoint.removed.len();
    }
    size
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the simulated time needs a start")]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use weave_proto::peer::checkpoint::{Base, MAX_ENTRIES, Stance};
    use weave_proto::peer::ipam::Founding;
    use weave_simnet::Named;

    use super::*;
    use crate::{Config, Mode, Notary};

    /// So many opinions with [`MAX_ENTRIES`] requests fit, and leave room for small ones.
    const LARGE_THAT_FIT: usize = MAX_OPINIONS_SIZE / (OPINION_SIZE + MAX_ENTRIES);

    fn name(index: usize) -> PeerName {
        let [high, low] = u16::try_from(index).unwrap().to_be_bytes();
        PeerName::from_bits([2, 0, 0, 0, high, low])
    }

    /// Returns a signed opinion that requests so many `removals`.
    fn opinion(universe: &Universe, by: PeerName, version: u64, removals: usize) -> Opinion {
        let notary = Notary { me: by, universe: universe.notary.universe, signer: Arc::new(Named(by)) };
        let stance = Stance { removes: (0..removals).map(name).collect(), ..Stance::default() };
        notary.sign_opinion(0, version, stance)
    }

    /// Returns a universe whose only voter is peer 0. The next peers have filled it with large opinions.
    fn nearly_full() -> Universe {
        let me = name(0);
        let range = "10.32.0.0/20".parse().unwrap();
        let config = Config { me, signer: Arc::new(Named(me)), range, mode: Mode::Observer, alone: false };
        let founding = Founding { founders: [me].into(), nonce: 0 };
        let mut universe = Universe::new(&config, founding, Base::FirstSplit, Instant::now()).unwrap();
        for peer in (1..=LARGE_THAT_FIT).map(name) {
            universe.opinions.insert(peer, opinion(&universe, peer, 1, MAX_ENTRIES));
        }
        universe
    }

    #[test]
    fn skipped_opinion_leaves_room_for_later_ones() {
        let mut universe = nearly_full();
        let large = name(100);
        let small = name(101);
        let theirs =
            [(large, opinion(&universe, large, 1, MAX_ENTRIES)), (small, opinion(&universe, small, 1, 1))];

        universe.merge_opinions(theirs.into()).unwrap();

        assert!(!universe.opinions.contains_key(&large));
        assert!(universe.opinions.contains_key(&small));
    }

    #[test]
    fn replaced_opinion_leaves_room_for_its_next_version() {
        let mut universe = nearly_full();
        let peer = name(1);
        let theirs = [(peer, opinion(&universe, peer, 2, MAX_ENTRIES))];

        universe.merge_opinions(theirs.into()).unwrap();

        assert_eq!(universe.opinions[&peer].version, 2);
    }
}
