//! Computes the faults of a run from its seed.
//!
//! The kinds of faults are shuffled like a deck of cards, and each round takes two. So five rounds contain every kind. A
//! longer run with the same seed begins with the same rounds.

use std::time::Duration;

use crate::rng::SeededRng;

/// The number of nodes. A fault names a node by its position, which the node's replacement takes over.
pub(super) const NODES: usize = 5;
/// The values of the pods' label `colour`. Each node has one pod of each.
pub(super) const COLOURS: [&str; 2] = ["red", "blue"];
/// The time that a round has for healing and checks.
const CHECK_TIME: Duration = Duration::from_secs(4);
/// How long the faults of the first deck last, so that a run of thirty seconds contains every kind.
const FIRST_HOLD: Duration = Duration::from_secs(2);
/// How long later faults last, in seconds. The long ones outlast the timeouts of paths and links.
const HOLDS: [u64; 8] = [0, 1, 2, 3, 4, 6, 12, 35];
const FAULTS_PER_ROUND: usize = 2;

/// A fault. Those of a round begin in this order, so that each is possible on the same node after the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// Packets between this node and all others are lost.
    Loss { node: usize, percent: u8 },
    /// One or two nodes are cut off from the others.
    Partition { nodes: [usize; 2] },
    /// The node's disk is full, and one of its pods is replaced, so that the agent must write.
    FullDisk { node: usize },
    /// The guarded port is opened to the next colour, and closed to the present one.
    ChangePolicy,
    /// `nft flush ruleset`.
    FlushRules { node: usize },
    /// One of the agent's devices is deleted. `choice` wraps around.
    DeleteDevice { node: usize, choice: usize },
    /// SIGSTOP.
    Pause { node: usize },
    /// SIGKILL.
    Kill { node: usize },
    /// The pod of this colour is replaced on every node.
    ChurnPods { colour: &'static str },
    /// The node loses power for good. A new one joins, and `weave rmpeer` removes the old one.
    Replace { node: usize },
}

/// Faults that begin and heal together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Round {
    pub(super) faults: Vec<Fault>,
    /// How long the faults last.
    pub(super) hold: Duration,
    /// The earliest end of the round, from the start of the run.
    pub(super) end: Duration,
}

/// Returns the rounds that start within `duration`.
pub(super) fn rounds(seed: u64, duration: Duration) -> Vec<Round> {
    let mut rng = SeededRng::new(seed);
    let (mut rounds, mut end, mut is_first) = (Vec::new(), Duration::ZERO, true);
    loop {
        for faults in deck(&mut rng).chunks_mut(FAULTS_PER_ROUND) {
            if end >= duration {
                return rounds;
            }
            faults.sort();
            let hold = if is_first { FIRST_HOLD } else { Duration::from_secs(rng.pick(&HOLDS)) };
            end += hold + CHECK_TIME;
            rounds.push(Round { faults: faults.to_vec(), hold, end });
        }
        is_first = false;
    }
}

/// Returns one fault of each kind, in random order.
fn deck(rng: &mut SeededRng) -> [Fault; 10] {
    // The first node's agent runs from start to end, so that its leaks add up.
    let mortal = |rng: &mut SeededRng| 1 + rng.index(NODES - 1);
    let mut deck = [
        Fault::Loss { node: rng.index(NODES), percent: rng.pick(&[5, 20, 50]) },
        Fault::Partition { nodes: [rng.index(NODES), rng.index(NODES)] },
        Fault::FullDisk { node: rng.index(NODES) },
        Fault::ChangePolicy,
        Fault::FlushRules { node: rng.index(NODES) },
        Fault::DeleteDevice { node: rng.index(NODES), choice: rng.index(12) },
        Fault::Pause { node: rng.index(NODES) },
        Fault::Kill { node: mortal(rng) },
        Fault::ChurnPods { colour: rng.pick(&COLOURS) },
        Fault::Replace { node: mortal(rng) },
    ];
    rng.shuffle(&mut deck);
    deck
}

#[cfg(test)]
mod tests;
