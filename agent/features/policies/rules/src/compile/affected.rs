//! Tracks which connections the changes of the rules can concern.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// Limits the memory for changes that nobody reads.
const MAX_ADDRESSES: usize = 64;

/// The connections whose verdicts may have changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Affected {
    /// Any connection.
    #[default]
    All,
    /// Those from or to the pods with these addresses, in both families.
    Pods(BTreeSet<Ipv4Addr>),
}

impl Affected {
    /// No connection.
    pub const NONE: Self = Self::Pods(BTreeSet::new());

    pub(super) fn add(&mut self, address: Ipv4Addr) {
        match self {
            Self::Pods(addresses) if addresses.len() < MAX_ADDRESSES => _ = addresses.insert(address),
            Self::Pods(_) | Self::All => *self = Self::All,
        }
    }
}
