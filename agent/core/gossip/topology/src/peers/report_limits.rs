//! Limits the advertisements that neighbours report about other peers, because a neighbour may invent peers.
//!
//! Each advertisement counts against the limit of its *reporter*: the neighbour that has sent it first. An
//! advertisement that its own peer has sent counts against no limit.

use std::collections::BTreeMap;

use weave_proto::PeerName;
use weave_proto::peer::topology::MAX_ADVERTISED_LINKS;
use weave_proto::peer::{Advertisement, MAX_PEERS};

use super::{Entry, Peers};

/// The maximum number of peers that one neighbour may report. A new peer with one link learns of the whole
/// mesh through it, and of the peers that were just replaced. An advertisement with many links counts several
/// times: [`weight`].
pub(super) const MAX_REPORTED_PER_NEIGHBOUR: usize = MAX_PEERS + MAX_PEERS / 4;
/// The maximum number of peers that all neighbours may report: a whole mesh, and all that one neighbour
/// invents.
pub(crate) const MAX_REPORTED: usize = 2 * MAX_REPORTED_PER_NEIGHBOUR;

/// So many links in an advertisement count as one more peer against these limits.
const LINKS_PER_WEIGHT: usize = MAX_ADVERTISED_LINKS / 5;

/// Returns how many peers an advertisement counts for: six if it has the most links. So the limits also bound
/// the memory for links.
const fn weight(advertisement: &Advertisement) -> usize {
    1 + advertisement.links.len() / LINKS_PER_WEIGHT
}

/// The limit that a reported advertisement would exceed.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReportLimit {
    /// [`MAX_REPORTED_PER_NEIGHBOUR`].
    Neighbour,
    /// [`MAX_REPORTED`].
    Total,
}

/// The summed [`weight`] of the other peers that each neighbour has reported.
#[derive(Debug)]
pub(super) struct ReportedWeights(BTreeMap<PeerName, usize>);

impl ReportedWeights {
    fn count(entries: &BTreeMap<PeerName, Box<Entry>>) -> Self {
        let mut weights = BTreeMap::new();
        for (&name, entry) in entries {
            if entry.reporter != name {
                *weights.entry(entry.reporter).or_default() += weight(&entry.advertisement);
            }
        }
        Self(weights)
    }

    fn try_add(&mut self, reporter: PeerName, more: usize) -> Result<(), ReportLimit> {
        let reported = self.0.get(&reporter).copied().unwrap_or(0);
        if reported + more > MAX_REPORTED_PER_NEIGHBOUR {
            return Err(ReportLimit::Neighbour);
        }
        if self.0.values().sum::<usize>() + more > MAX_REPORTED {
            return Err(ReportLimit::Total);
        }
        *self.0.entry(reporter).or_default() += more;
        Ok(())
    }
}

impl Peers {
    /// Counts a newer advertisement against the limits of its reporter. After `Ok`, the caller must store it.
    ///
    /// While the total limit is in the way, other peers are evicted, the longest unreachable first. They stay
    /// evicted even if that does not make enough room.
    pub(super) fn reserve_room(
        &mut self,
        received: &Advertisement,
        from: PeerName,
    ) -> Result<(), ReportLimit> {
        let name = received.name;
        let known = self.entries.get(&name);
        let reporter = known.map_or(from, |entry| entry.reporter);
        let old_weight = known.map(|entry| weight(&entry.advertisement));
        let new_weight = weight(received);

        // A peer that has ever sent its advertisement itself is no invention, so it counts against no limit.
        let is_hearsay = from != name && reporter != name;
        let growth = new_weight.saturating_sub(old_weight.unwrap_or(0));
        if is_hearsay && growth > 0 {
            while let Err(limit) = self.weights_mut().try_add(reporter, growth) {
                let evicted = match limit {
                    ReportLimit::Neighbour => return Err(limit),
                    // `growth` is relative to the known entry of `name`, so that entry must stay.
                    ReportLimit::Total => self.longest_unreachable_except(name).ok_or(limit)?,
                };
                self.remove_entry(evicted);
                self.given_up.push(evicted);
            }
        }
        // The cached sums follow only the growth above. They are counted again after any change of a known
        // advertisement's weight, which may also shrink.
        if old_weight.is_some_and(|old| old != new_weight) {
            self.reported_weights = None;
        }
        Ok(())
    }

    /// Returns the cached sums, after counting them again if necessary.
    fn weights_mut(&mut self) -> &mut ReportedWeights {
        self.reported_weights.get_or_insert_with(|| ReportedWeights::count(&self.entries))
    }

    /// Returns the peer that has been unreachable for the longest time, among those that only others have
    /// reported.
    fn longest_unreachable_except(&self, kept: PeerName) -> Option<PeerName> {
        let reported = self.entries.iter().filter(|&(&name, entry)| name != kept && entry.reporter != name);
        let (_, name) =
            reported.filter_map(|(&name, entry)| Some((entry.unreachable_since()?, name))).min()?;
        Some(name)
    }
}
