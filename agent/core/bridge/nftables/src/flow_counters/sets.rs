//! The sets in which the kernel counts connections: their names, keys and sizes.
//!
//! A *key* is a source, a destination, a protocol and a port. A *share* is the address that is charged for a
//! new key. Connections beyond its limit are counted together, as its *excess*. [`super`] has the details.

use std::time::Duration;

use crate::expression::IpFamily;
use crate::set::{KeyField, Set};

/// How long a counter stays after its last connection. The agent may be stopped for this time without missing
/// one.
pub const LIFETIME: Duration = Duration::from_secs(120);
/// Limits the keys of one family. The agent reads all of them every few seconds.
const MAX_KEYS: u32 = 8192;
/// From this many keys on, the agent empties the set. Otherwise one share could collect all keys over time.
pub const CROWDED_KEYS: u32 = MAX_KEYS / 8 * 7;
/// Limits the elements of each other set.
pub const MAX_SHARES: u32 = 2048;

/// The rate at which each source in the overlay adds keys.
pub(super) const SOURCE_RATES: &str = "flow_source_rates";
/// The rate at which outside hosts add keys for each destination.
pub(super) const DESTINATION_RATES: &str = "flow_destination_rates";
/// The addresses and ports of dropped packets, so that a retransmission is not counted again.
pub(super) const ATTEMPTS: &str = "flow_attempts";

/// Which packets a table sends to [`super::CHAIN`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packets {
    /// Only the first packet of each connection.
    First,
    /// Packets that are then dropped. The kernel does not track them, so the chain must recognise the
    /// repetitions of an attempt.
    Dropped,
}

/// The sets with counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CounterSet {
    /// One counter per key.
    Keys,
    /// The excess of each source.
    SourceExcess,
    /// The excess of each destination.
    DestinationExcess,
    /// The excess of each port of a destination. If this set is full, [`Self::DestinationExcess`] counts.
    PortExcess,
    /// The untracked packets of each pod, which is the counter's source. They are no connections.
    Untracked,
    /// The UDP replies that came after the kernel had forgotten their request, by the key of that request.
    LateReplies,
}

impl CounterSet {
    /// The sets that count connections rather than packets. The keys come first, so that a reader knows them
    /// when it finds an excess.
    pub const OF_CONNECTIONS: [Self; 4] =
        [Self::Keys, Self::SourceExcess, Self::PortExcess, Self::DestinationExcess];

    /// Returns the set's name in the kernel.
    pub fn name(self, family: IpFamily) -> String {
        let name = match self {
            Self::Keys => "flow_keys",
            Self::SourceExcess => "flow_source_excess",
            Self::DestinationExcess => "flow_destination_excess",
            Self::PortExcess => "flow_port_excess",
            Self::Untracked => "flow_untracked",
            Self::LateReplies => "flow_late_replies",
        };
        set_name(name, family)
    }
}

/// Returns the name of a set for the addresses of one family.
pub fn set_name(name: &str, family: IpFamily) -> String {
    match family {
        IpFamily::V4 => name.to_owned(),
        IpFamily::V6 => format!("{name}_ipv6"),
    }
}

/// Returns the sets that [`super::chains`] need. Adds one that the table's own rules fill:
/// [`CounterSet::LateReplies`] for [`Packets::First`], or [`CounterSet::Untracked`] for [`Packets::Dropped`].
pub fn sets(families: &[IpFamily], packets: Packets) -> Vec<Set> {
    let mut sets = Vec::new();
    for &family in families {
        let address = KeyField::address(family);
        let flow_key = [address, address, KeyField::Protocol, KeyField::Port];
        let port_key = [address, KeyField::Protocol, KeyField::Port];

        sets.push(expiring_set(CounterSet::Keys.name(family), &flow_key, MAX_KEYS));
        sets.push(expiring_set(set_name(SOURCE_RATES, family), &[address], MAX_SHARES));
        sets.push(expiring_set(set_name(DESTINATION_RATES, family), &[address], MAX_SHARES));
        sets.push(expiring_set(CounterSet::SourceExcess.name(family), &[address], MAX_SHARES));
        sets.push(expiring_set(CounterSet::DestinationExcess.name(family), &[address], MAX_SHARES));
        sets.push(expiring_set(CounterSet::PortExcess.name(family), &port_key, MAX_SHARES));

        match packets {
            Packets::First => {
                sets.push(expiring_set(CounterSet::LateReplies.name(family), &flow_key, MAX_SHARES));
            }
            Packets::Dropped => {
                let attempt_key = [address, KeyField::Port, address, KeyField::Port];
                sets.push(expiring_set(set_name(ATTEMPTS, family), &attempt_key, MAX_SHARES));
                sets.push(expiring_set(CounterSet::Untracked.name(family), &[address], MAX_SHARES));
            }
        }
    }
    sets
}

/// Describes a set whose elements expire after [`LIFETIME`].
fn expiring_set(name: String, key: &[KeyField], size: u32) -> Set {
    Set { size: Some(size), lifetime: Some(LIFETIME), ..Set::new(name, key.to_vec()) }
}
