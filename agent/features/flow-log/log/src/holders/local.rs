//! Records the present and the recent holders of this node's addresses.
//!
//! A *holder* is the pod, container or node that has an address. A container can connect before Docker or the
//! API server has reported its name. Until then its name is *provisional*, and its connections wait.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::{FORMER_HOLDER_LIFETIME_MS, Holder, HoldersAnswer, Naming, holder_at};
use crate::end::End;

/// Limits the memory of the former holders of a node, in bytes.
const MAX_FORMER_BYTES: usize = 1 << 20;
/// How long the connections of a holder wait for its proper name.
const PROVISIONAL_TIMEOUT_MS: u64 = 10_000;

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
    former: Vec<FormerTenancy>,
    /// False until the first update. All names are pending until then, and the occupants in that update have
    /// had their addresses for an unknown time.
    is_started: bool,
}

/// The time in which an occupant has an address.
#[derive(Debug)]
struct Tenancy {
    occupant: Occupant,
    /// `None` if it had the address when the agent started.
    since_ms: Option<u64>,
    /// When connections stop waiting for a better name, and get the provisional one.
    naming_deadline_ms: u64,
}

#[derive(Debug)]
struct FormerTenancy {
    address: IpAddr,
    tenancy: Tenancy,
    until_ms: u64,
}

impl FormerTenancy {
    fn bytes(&self) -> usize {
        self.tenancy.occupant.end.bytes()
    }
}

impl Tenancy {
    /// Returns `None` while the occupant's name is pending.
    fn to_holder(&self, until_ms: Option<u64>, now_ms: u64) -> Option<Holder> {
        if self.occupant.is_provisional && now_ms < self.naming_deadline_ms {
            return None;
        }
        Some(Holder { end: Arc::clone(&self.occupant.end), since_ms: self.since_ms, until_ms })
    }
}

impl Holders {
    /// Sets what has the node's addresses now.
    pub fn update(&mut self, occupants: BTreeMap<IpAddr, Occupant>, now_ms: u64) {
        let addresses: Vec<_> = self.addresses().collect();
        self.update_addresses(addresses, occupants, now_ms);
        self.is_started = true;
    }

    /// Like [`Self::update`], but only the holders of `addresses` can leave.
    pub fn update_addresses(
        &mut self,
        addresses: impl IntoIterator<Item = IpAddr>,
        occupants: BTreeMap<IpAddr, Occupant>,
        now_ms: u64,
    ) {
        for address in addresses {
            let stays =
                occupants.get(&address).is_some_and(|occupant| self.is_held_by(address, &occupant.id));
            if !stays && let Some(tenancy) = self.present.remove(&address) {
                self.former.push(FormerTenancy { address, tenancy, until_ms: now_ms });
            }
        }

        let since_ms = if self.is_started { Some(now_ms) } else { None };
        let naming_deadline_ms = now_ms + PROVISIONAL_TIMEOUT_MS;
        for (address, occupant) in occupants {
            match self.present.get_mut(&address) {
                // The API server may forget a pod before its sandbox is removed. The pod keeps its proper
                // name then.
                Some(_) if occupant.is_provisional => {}
                Some(tenancy) => tenancy.occupant = occupant,
                None => {
                    self.present.insert(address, Tenancy { occupant, since_ms, naming_deadline_ms });
                }
            }
        }
        self.forget_former(now_ms);
    }

    /// Forgets the former holders that have left long ago, and the oldest ones beyond the memory limit.
    fn forget_former(&mut self, now_ms: u64) {
        let mut bytes: usize = self.former.iter().map(FormerTenancy::bytes).sum();
        let mut excess = 0;
        for oldest in &self.former {
            if bytes <= MAX_FORMER_BYTES {
                break;
            }
            bytes -= oldest.bytes();
            excess += 1;
        }
        self.former.drain(..excess);

        let expired_until_ms = now_ms.saturating_sub(FORMER_HOLDER_LIFETIME_MS);
        self.former.retain(|former| former.until_ms > expired_until_ms);
    }

    /// Gives a former holder its proper name, if it had left before that was known. Returns whether it still
    /// waits for one. A holder that has been forgotten does not.
    #[must_use]
    pub fn rename_former(&mut self, address: IpAddr, occupant: Occupant) -> bool {
        let found = self
            .former
            .iter_mut()
            .rfind(|former| former.address == address && former.tenancy.occupant.id == occupant.id);
        let Some(FormerTenancy { tenancy, .. }) = found else { return false };

        if tenancy.occupant.is_provisional && !occupant.is_provisional {
            tenancy.occupant = occupant;
        }
        tenancy.occupant.is_provisional
    }

    /// Returns whether an address has a holder now.
    pub fn is_held(&self, address: IpAddr) -> bool {
        self.present.contains_key(&address)
    }

    /// Returns whether the occupant with this ID has the address now.
    pub fn is_held_by(&self, address: IpAddr, id: &str) -> bool {
        self.present.get(&address).is_some_and(|tenancy| tenancy.occupant.id == id)
    }

    /// Returns when the last former holder of an address has left.
    pub fn last_departure_ms(&self, address: IpAddr) -> Option<u64> {
        let last = self.former.iter().rfind(|former| former.address == address)?;
        Some(last.until_ms)
    }

    /// Returns the holders of an address, the oldest first. `None` while the name of one is pending, and
    /// before the first update.
    fn holders_of(&self, address: IpAddr, now_ms: u64) -> Option<Vec<Holder>> {
        if !self.is_started {
            return None;
        }

        let mut holders = Vec::new();
        for former in self.former.iter().filter(|former| former.address == address) {
            holders.push(former.tenancy.to_holder(Some(former.until_ms), now_ms)?);
        }
        if let Some(tenancy) = self.present.get(&address) {
            holders.push(tenancy.to_holder(None, now_ms)?);
        }
        Some(holders)
    }

    /// Returns the addresses that have a holder now.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.present.keys().copied()
    }

    /// Returns who had the address at `time_ms`.
    pub fn name(&self, address: IpAddr, time_ms: u64, now_ms: u64) -> Naming {
        match self.holders_of(address, now_ms) {
            Some(holders) => holder_at(&holders, time_ms),
            None => Naming::Pending,
        }
    }

    /// Returns the answer to another node's query for these addresses.
    pub fn answer(&self, addresses: &[IpAddr], now_ms: u64) -> HoldersAnswer {
        let mut answer = HoldersAnswer { now_ms, ..HoldersAnswer::default() };
        for &address in addresses {
            if let Some(holders) = self.holders_of(address, now_ms) {
                answer.holders.insert(address, holders);
            }
        }
        answer
    }
}
