//! Knows who had an address at a given time. A *holder* is a pod, a container or a node, for as long as it has the address.
//!
//! Only an address's own node knows its holders ([`Holders`]). Other nodes ask it, and keep the answers for a while
//! ([`RemoteHolders`]). So no node has to watch all pods of the cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::end::{End, EndPool};

/// How long a former holder is remembered. Its connections may be read a minute later, and then wait a minute for their names.
const FORMER_HOLDER_LIFETIME_MS: u64 = 180_000;
/// Limits the memory of the former holders of a node, in bytes.
const MAX_FORMER_BYTES: usize = 1 << 20;
/// How much earlier than noted a holder may have got its address.
const NOTICE_DELAY_MS: u64 = 5000;
/// How long the connections of a holder wait for its proper name.
const PROVISIONAL_TIMEOUT_MS: u64 = 10_000;
/// Limits the memory of the answers of other nodes, in bytes.
const MAX_REMOTE_BYTES: usize = 1 << 20;
/// The memory of one address or holder in [`RemoteHolders`], without its end.
const ENTRY_BYTES: usize = 64;
/// Limits the handovers that a node remembers.
const MAX_HANDOVERS: usize = 4096;

/// An end, and the time in which it had an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    end: Arc<End>,
    /// 0 if it had the address when the agent started.
    since_ms: u64,
    /// `None` while it has the address.
    until_ms: Option<u64>,
}

impl Holder {
    const fn held_at(&self, time_ms: u64) -> bool {
        let has_begun = self.since_ms <= time_ms.saturating_add(NOTICE_DELAY_MS);
        match self.until_ms {
            Some(until_ms) => has_begun && time_ms <= until_ms,
            None => has_begun,
        }
    }
}

/// What is known about the holder of an address at some time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Naming {
    /// This end had the address.
    Known(Arc<End>),
    /// No end had the address, or its node does not name any.
    Nobody,
    /// The name will be known later.
    Pending,
}

/// What has an address of this node now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Occupant {
    /// Tells successive holders of an address apart, such as the ID of a container.
    pub id: String,
    /// Its name.
    pub end: Arc<End>,
    /// Whether a better name is expected, from Docker or from the API server.
    pub is_provisional: bool,
}

/// The present and the recent holders of this node's addresses.
#[derive(Debug, Default)]
pub struct Holders {
    present: BTreeMap<IpAddr, Tenancy>,
    /// The oldest first.
    former: Vec<(IpAddr, Tenancy)>,
    is_started: bool,
}

#[derive(Debug)]
struct Tenancy {
    occupant: Occupant,
    since_ms: u64,
    /// When a provisional name begins to count.
    named_by_ms: u64,
    until_ms: Option<u64>,
}

impl Tenancy {
    const fn is_pending(&self, now_ms: u64) -> bool {
        self.occupant.is_provisional && now_ms < self.named_by_ms
    }
}

/// The answer to a query for the holders of addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldersAnswer {
    /// The clock of the answering node, to which the holders' times refer.
    now_ms: u64,
    /// The holders of each address, the oldest first. An address is missing if its name is pending.
    holders: BTreeMap<IpAddr, Vec<Holder>>,
    /// The addresses of the node's devices. Only a query without addresses gets them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_addresses: Vec<IpAddr>,
}

impl Holders {
    /// Sets what has the node's addresses now.
    pub fn update(&mut self, occupants: BTreeMap<IpAddr, Occupant>, now_ms: u64) {
        let has_left = |address: &IpAddr, tenancy: &mut Tenancy| {
            occupants.get(address).is_none_or(|occupant| occupant.id != tenancy.occupant.id)
        };
        for (address, tenancy) in self.present.extract_if(.., has_left) {
            self.former.push((address, Tenancy { until_ms: Some(now_ms), ..tenancy }));
        }
        let since_ms = if self.is_started { now_ms } else { 0 };
        let named_by_ms = now_ms + PROVISIONAL_TIMEOUT_MS;
        for (address, occupant) in occupants {
            match self.present.get_mut(&address) {
                // The API server may forget a pod before its sandbox is removed. The pod keeps its proper name then.
                Some(_) if occupant.is_provisional => {}
                Some(tenancy) => tenancy.occupant = occupant,
                None => drop(
                    self.present.insert(address, Tenancy { occupant, since_ms, named_by_ms, until_ms: None }),
                ),
            }
        }
        self.is_started = true;
        self.forget_former(now_ms);
    }

    fn forget_former(&mut self, now_ms: u64) {
        let mut bytes: usize = self.former.iter().map(|(_, holder)| holder.occupant.end.bytes()).sum();
        self.former.retain(|(_, holder)| {
            let is_recent = holder.until_ms > Some(now_ms.saturating_sub(FORMER_HOLDER_LIFETIME_MS));
            let fits = bytes <= MAX_FORMER_BYTES;
            bytes -= holder.occupant.end.bytes();
            is_recent && fits
        });
    }

    /// Gives a former holder its proper name, if it had left before that was known. Returns whether it still waits for one.
    pub fn rename_former(&mut self, address: IpAddr, occupant: Occupant) -> bool {
        let mut former = self.former.iter_mut().rev();
        let Some((_, tenancy)) = former.find(|(held, it)| *held == address && it.occupant.id == occupant.id)
        else {
            return false;
        };
        if tenancy.occupant.is_provisional && !occupant.is_provisional {
            tenancy.occupant = occupant;
        }
        tenancy.occupant.is_provisional
    }

    /// Returns whether the occupant with this ID has the address now.
    pub fn is_held_by(&self, address: IpAddr, id: &str) -> bool {
        self.present.get(&address).is_some_and(|tenancy| tenancy.occupant.id == id)
    }

    /// Returns when the last former holder of an address has left.
    pub fn last_departure_ms(&self, address: IpAddr) -> Option<u64> {
        self.former.iter().rfind(|(held, _)| *held == address)?.1.until_ms
    }

    /// Returns the holders of an address, the oldest first. `None` while the name of one is pending.
    fn of(&self, address: IpAddr, now_ms: u64) -> Option<Vec<Holder>> {
        let former = self.former.iter().filter(|(held, _)| *held == address).map(|(_, tenancy)| tenancy);
        let mut holders = Vec::new();
        for tenancy in former.chain(self.present.get(&address)) {
            if tenancy.is_pending(now_ms) {
                return None;
            }
            let Tenancy { since_ms, until_ms, .. } = *tenancy;
            holders.push(Holder { end: Arc::clone(&tenancy.occupant.end), since_ms, until_ms });
        }
        if self.is_started { Some(holders) } else { None }
    }

    /// Returns the addresses that have a holder now.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.present.keys().copied()
    }

    /// Returns who had the address at `time_ms`.
    pub fn name(&self, address: IpAddr, time_ms: u64, now_ms: u64) -> Naming {
        self.of(address, now_ms).map_or(Naming::Pending, |holders| holder_at(&holders, time_ms))
    }

    /// Returns the answer to another node's query for these addresses.
    pub fn answer(&self, addresses: &[IpAddr], now_ms: u64) -> HoldersAnswer {
        let holders = addresses.iter().filter_map(|&address| Some((address, self.of(address, now_ms)?)));
        HoldersAnswer { now_ms, holders: holders.collect(), node_addresses: Vec::new() }
    }
}

fn holder_at(holders: &[Holder], time_ms: u64) -> Naming {
    let holder = holders.iter().find(|holder| holder.held_at(time_ms));
    holder.map_or(Naming::Nobody, |holder| Naming::Known(Arc::clone(&holder.end)))
}

impl HoldersAnswer {
    /// Returns what stands for the answer of an agent that names no holders.
    pub fn nobody(addresses: &[IpAddr]) -> Self {
        Self { holders: addresses.iter().map(|&address| (address, Vec::new())).collect(), ..Self::default() }
    }
}

/// What other nodes have answered about their addresses. All times are those of this node's clock.
#[derive(Debug, Default)]
pub struct RemoteHolders {
    answers: BTreeMap<IpAddr, RemoteAnswer>,
    ends: EndPool,
    entries: usize,
    /// When this node has read the last connections of a holder, by its address and the `until_ms` of its own node.
    handovers: BTreeMap<(IpAddr, u64), u64>,
}

#[derive(Debug)]
struct RemoteAnswer {
    /// The answer counts for connections up to this time.
    valid_until_ms: u64,
    holders: Vec<Holder>,
}

impl RemoteHolders {
    /// Notes the answer to a query for `asked`, which has just arrived. It also counts for the connections of the next `trust_ms`.
    pub fn insert(&mut self, asked: &[IpAddr], mut answer: HoldersAnswer, trust_ms: u64, now_ms: u64) {
        let own_time = |time_ms: u64| now_ms.saturating_sub(answer.now_ms.saturating_sub(time_ms));
        for address in asked {
            let Some(mut holders) = answer.holders.remove(address) else { continue };
            for holder in &mut holders {
                holder.end = self.ends.share(&holder.end);
                holder.since_ms = if holder.since_ms == 0 { 0 } else { own_time(holder.since_ms) };
                // A converted time is late by the delay of the answer, so the next holder may have connected before it.
                let handover = holder.until_ms.and_then(|until_ms| self.handovers.get(&(*address, until_ms)));
                holder.until_ms = handover.copied().or_else(|| holder.until_ms.map(own_time));
            }
            // A free address may get a holder at any moment.
            let is_held = holders.iter().any(|holder| holder.until_ms.is_none());
            let valid_until_ms = if is_held { now_ms + trust_ms } else { now_ms };
            self.entries += 1 + holders.len();
            self.answers.insert(*address, RemoteAnswer { valid_until_ms, holders });
        }
    }

    /// Notes a *handover*: all connections after `read_ms` belong to the successors of the holder that has left at `until_ms`.
    pub fn note_handover(&mut self, address: IpAddr, until_ms: u64, read_ms: u64) {
        self.answers.remove(&address);
        if self.handovers.len() < MAX_HANDOVERS {
            self.handovers.entry((address, until_ms)).or_insert(read_ms);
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

    /// Forgets the answers that count for no further connections. Forgets all answers if they take too much memory.
    pub fn forget_outdated(&mut self, now_ms: u64) {
        let is_full = self.is_full();
        let Self { mut answers, mut handovers, .. } = std::mem::take(self);
        handovers.retain(|_, read_ms| now_ms <= *read_ms + FORMER_HOLDER_LIFETIME_MS);
        self.handovers = handovers;
        answers.retain(|_, answer| !is_full && now_ms <= answer.valid_until_ms);
        for holder in answers.values().flat_map(|answer| &answer.holders) {
            self.ends.share(&holder.end);
            self.entries += 1;
        }
        self.entries += answers.len();
        self.answers = answers;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_name_and_slow_answer_confuse_no_holders() {
        let address = IpAddr::from([10, 32, 0, 2]);
        let end = |name: &str| Arc::new(End::Container { name: name.to_owned(), workload: None });
        let occupant =
            |id: &str, name, is_provisional| Occupant { id: id.to_owned(), end: end(name), is_provisional };
        let mut holders = Holders::default();
        holders.update([(address, occupant("1", "1", true))].into(), 1000);
        holders.update([(address, occupant("2", "heir", false))].into(), 1100);
        assert_eq!(holders.name(address, 1050, 1200), Naming::Pending);
        assert!(!holders.rename_former(address, occupant("1", "job", false)));

        let mut remote = RemoteHolders::default();
        remote.note_handover(address, holders.last_departure_ms(address).unwrap(), 1110);
        remote.forget_outdated(2000);
        remote.insert(&[address], holders.answer(&[address], 2000), 0, 2500);
        assert_eq!(remote.name(address, 1050), Naming::Known(end("job")));
        assert_eq!(remote.name(address, 1120), Naming::Known(end("heir")));
    }
}
