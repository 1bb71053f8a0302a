//! Knows who had an address at a given time. A *holder* is a pod, a container or a node, for as long as it
//! has the address.
//!
//! Only an address's own node knows its holders ([`Holders`]). Other nodes ask it, and keep the answers for a
//! while ([`RemoteHolders`]). So no node has to watch all pods of the cluster.

mod local;
mod remote;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::end::End;

pub use self::local::{Holders, Occupant};
pub use self::remote::{Departure, RemoteHolders};

/// How long a former holder is remembered. Its connections may be read a minute later, and then wait a minute
/// for their names.
const FORMER_HOLDER_LIFETIME_MS: u64 = 180_000;
/// How much earlier than noted a holder may have got its address.
const NOTICE_DELAY_MS: u64 = 5000;

/// An end, and the time in which it had an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    end: Arc<End>,
    /// `None` if it had the address when the agent started.
    #[serde(serialize_with = "serialize_since", deserialize_with = "deserialize_since")]
    since_ms: Option<u64>,
    /// `None` while it has the address.
    until_ms: Option<u64>,
}

impl Holder {
    fn held_at(&self, time_ms: u64) -> bool {
        let has_begun =
            self.since_ms.is_none_or(|since_ms| since_ms <= time_ms.saturating_add(NOTICE_DELAY_MS));
        let has_ended = self.until_ms.is_some_and(|until_ms| until_ms < time_ms);
        has_begun && !has_ended
    }
}

/// Writes `None` as 0, which is its form between agents.
fn serialize_since<S: Serializer>(since_ms: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(since_ms.unwrap_or(0))
}

fn deserialize_since<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    match u64::deserialize(deserializer)? {
        0 => Ok(None),
        since_ms => Ok(Some(since_ms)),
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

/// Returns the first of `holders` that had the address at `time_ms`. The oldest must come first: it wins
/// where [`NOTICE_DELAY_MS`] lets its successor overlap with it.
fn holder_at(holders: &[Holder], time_ms: u64) -> Naming {
    match holders.iter().find(|holder| holder.held_at(time_ms)) {
        Some(holder) => Naming::Known(Arc::clone(&holder.end)),
        None => Naming::Nobody,
    }
}

impl HoldersAnswer {
    /// Returns an answer in which no address has a holder. It stands in for an agent that names no holders.
    pub fn nobody(addresses: &[IpAddr]) -> Self {
        Self { holders: addresses.iter().map(|&address| (address, Vec::new())).collect(), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(name: &str) -> Arc<End> {
        Arc::new(End::Container { name: name.to_owned(), workload: None })
    }

    fn named(id: &str, name: &str) -> Occupant {
        Occupant { id: id.to_owned(), end: end(name), is_provisional: false }
    }

    #[test]
    fn late_name_and_slow_answer_confuse_no_holders() {
        let address = IpAddr::from([10, 32, 0, 2]);

        // The first holder leaves before its name is known.
        let mut holders = Holders::default();
        holders.update([(address, Occupant { is_provisional: true, ..named("1", "1") })].into(), 1000);
        holders.update([(address, named("2", "heir"))].into(), 1100);
        assert_eq!(holders.name(address, 1050, 1200), Naming::Pending);
        let awaits_name = holders.rename_former(address, named("1", "job"));
        assert!(!awaits_name);

        // The answer takes 500 ms. Without the handover, the first holder would seem to stay until 1600.
        let mut remote = RemoteHolders::default();
        let until_ms = holders.last_departure_ms(address).unwrap();
        remote.note_handover(Departure { address, until_ms }, 1110);
        remote.forget_outdated(2000);
        remote.insert(&[address], holders.answer(&[address], 2000), 0, 2500);
        assert_eq!(remote.name(address, 1050), Naming::Known(end("job")));
        assert_eq!(remote.name(address, 1120), Naming::Known(end("heir")));
    }
}
