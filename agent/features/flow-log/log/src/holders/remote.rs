//! Caches what other nodes have answered about the holders of their addresses.
//!
//! A *holder* is the pod, container or node that has an address. In a *handover*, the address's node reports
//! that a holder has left, and this node reads its counters. That reading separates the holder's connections
//! from those of its successor more exactly than a comparison of the two nodes' clocks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{FORMER_HOLDER_LIFETIME_MS, Holder, HoldersAnswer, Naming, holder_at};
use crate::end::EndPool;

/// Limits the memory of the answers of other nodes, in bytes.
const MAX_REMOTE_BYTES: usize = 1 << 20;
/// The memory of one address or holder in [`RemoteHolders`], without its end.
const ENTRY_BYTES: usize = 64;
/// Limits the handovers that a node remembers. Further departures are dated by comparing the clocks.
const MAX_HANDOVERS: usize = 4096;

/// What other nodes have answered about their addresses. Their times are converted to this node's clock.
#[derive(Debug, Default)]
pub struct RemoteHolders {
    answers: BTreeMap<IpAddr, RemoteAnswer>,
    ends: EndPool,
    /// The number of addresses and holders in `answers`, including those that were replaced since the last
    /// cleanup.
    entries: usize,
    /// When this node has read the last connections of each holder that has left.
    handovers: BTreeMap<Departure, u64>,
}

/// Identifies a holder that has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Departure {
    /// The address that it had.
    pub address: IpAddr,
    /// When it has left, on the clock of the address's node.
    pub until_ms: u64,
}

#[derive(Debug)]
struct RemoteAnswer {
    /// The answer counts for connections up to this time.
    valid_until_ms: u64,
    holders: Vec<Holder>,
}

/// The answering node's clock when it has sent an answer, and this node's clock when the answer has arrived.
#[derive(Clone, Copy)]
struct AnswerClocks {
    remote_ms: u64,
    local_ms: u64,
}

impl AnswerClocks {
    const fn to_local(self, remote_time_ms: u64) -> u64 {
        let age_ms = self.remote_ms.saturating_sub(remote_time_ms);
        self.local_ms.saturating_sub(age_ms)
    }
}

impl RemoteHolders {
    /// Notes the answer to a query for `asked`, which has just arrived. It also counts for the connections of
    /// the next `trust_ms`.
    pub fn insert(&mut self, asked: &[IpAddr], mut answer: HoldersAnswer, trust_ms: u64, now_ms: u64) {
        let clocks = AnswerClocks { remote_ms: answer.now_ms, local_ms: now_ms };
        for address in asked {
            let Some(mut holders) = answer.holders.remove(address) else { continue };
            for holder in &mut holders {
                holder.end = self.ends.intern(&holder.end);
                holder.since_ms = holder.since_ms.map(|since_ms| clocks.to_local(since_ms));
                holder.until_ms =
                    holder.until_ms.map(|until_ms| self.departure_ms(*address, until_ms, clocks));
            }

            // A free address may get a holder at any moment.
            let is_held = holders.iter().any(|holder| holder.until_ms.is_none());
            let valid_until_ms = if is_held { now_ms + trust_ms } else { now_ms };
            self.entries += 1 + holders.len();
            self.answers.insert(*address, RemoteAnswer { valid_until_ms, holders });
        }
    }

    /// Returns when a holder has left, on this node's clock.
    fn departure_ms(&self, address: IpAddr, until_ms: u64, clocks: AnswerClocks) -> u64 {
        match self.handovers.get(&Departure { address, until_ms }) {
            // A converted time is late by the delay of the answer, so the next holder may have connected
            // before it.
            Some(&read_ms) => read_ms,
            None => clocks.to_local(until_ms),
        }
    }

    /// Notes a *handover*: all connections after `read_ms` belong to the successors of the holder that has
    /// left. The cached answer for its address is forgotten.
    pub fn note_handover(&mut self, departure: Departure, read_ms: u64) {
        self.answers.remove(&departure.address);
        if self.handovers.len() < MAX_HANDOVERS {
            self.handovers.entry(departure).or_insert(read_ms);
        }
    }

    /// Returns who had the address at `time_ms`. The name is pending if the address's node must be asked.
    pub fn name(&self, address: IpAddr, time_ms: u64) -> Naming {
        match self.answers.get(&address) {
            Some(answer) if time_ms <= answer.valid_until_ms => holder_at(&answer.holders, time_ms),
            Some(_) | None => Naming::Pending,
        }
    }

    /// Returns whether no further answers should be inserted before the next [`Self::forget_outdated`].
    pub const fn is_full(&self) -> bool {
        self.ends.bytes() + self.entries * ENTRY_BYTES > MAX_REMOTE_BYTES
    }

    /// Forgets the answers that count for no further connections. Forgets all answers if they take too much
    /// memory.
    pub fn forget_outdated(&mut self, now_ms: u64) {
        self.handovers.retain(|_, read_ms| now_ms <= *read_ms + FORMER_HOLDER_LIFETIME_MS);
        if self.is_full() {
            self.answers.clear();
        }
        self.answers.retain(|_, answer| now_ms <= answer.valid_until_ms);
        self.recompute_memory();
    }

    /// Counts the entries again, and forgets the ends that no answer has any more.
    fn recompute_memory(&mut self) {
        self.ends = EndPool::default();
        self.entries = self.answers.len();
        for holder in self.answers.values().flat_map(|answer| &answer.holders) {
            self.ends.intern(&holder.end);
            self.entries += 1;
        }
    }
}
