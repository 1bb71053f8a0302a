//! Describes what a request waits for, and what the operator can do.

use std::collections::BTreeSet;
use std::fmt;

use weave_proto::PeerName;

use crate::api::CommaSeparated;

/// What a request waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the text of each reason explains its fields")]
pub enum WaitingFor {
    FounderCount,
    /// Peers expect different numbers of founders.
    FounderCountsDiffer {
        /// This peer's number.
        ours: u16,
        peer: PeerName,
        /// The number of `peer`.
        theirs: u16,
    },
    Founders {
        /// The number of reachable candidates, with this peer.
        present: usize,
        expected: u16,
    },
    /// The candidates have not locked on one electorate.
    Locks {
        /// The members that have not locked on it.
        missing: BTreeSet<PeerName>,
    },
    /// Too few members of the electorate vote.
    Votes {
        /// The number of reachable members.
        present: usize,
        majority: usize,
        /// The members out of reach.
        missing: BTreeSet<PeerName>,
    },
    /// This peer does not vote, and has not reached a peer with a ring.
    Ring,
    /// This peer has just returned, and does not know yet what it still owns.
    Neighbours,
    /// The answer of a donor.
    Donor(PeerName),
    /// The owner of a claimed address is out of reach.
    Owner(PeerName),
    /// All reachable donors have denied.
    Space {
        /// The owners out of reach.
        unreachable: BTreeSet<PeerName>,
    },
    /// The removal of a peer needs more signatures.
    Acknowledgements {
        missing: usize,
        /// The voters out of reach that have not signed.
        unreachable: BTreeSet<PeerName>,
    },
}

impl fmt::Display for WaitingFor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FounderCount => f.write_str(
                "the number of founders is not known: launch the first peers with --ipalloc-init consensus=N, \
                 or connect to a peer that owns addresses",
            ),
            Self::FounderCountsDiffer { ours, peer, theirs } => write!(
                f,
                "this peer expects {ours} founders and {peer} expects {theirs}: give both the same \
                 --ipalloc-init consensus=N"
            ),
            Self::Founders { present, expected } => write!(
                f,
                "waiting for founders: {present} of {expected} are connected; start the others, or connect to a peer \
                 that owns addresses"
            ),
            Self::Locks { missing } => {
                write!(f, "waiting for {} to agree on the voters for the first split", CommaSeparated(missing))
            }
            Self::Votes { present, majority, .. } if present >= majority => write!(
                f,
                "the founders vote on the first split: {present} are connected, {majority} must agree"
            ),
            Self::Votes { present, majority, missing } => write!(
                f,
                "waiting for a majority of the founders: {present} of {majority} are connected; reconnect {}, or if \
                 they are lost for good, run `weave reset` on all peers and launch them again",
                CommaSeparated(missing)
            ),
            Self::Ring => f.write_str("waiting for a peer that owns addresses: connect to one"),
            Self::Neighbours => f.write_str("waiting for other peers to confirm which addresses this one owns"),
            Self::Donor(peer) => write!(f, "waiting for {peer} to give free addresses"),
            Self::Owner(peer) => write!(
                f,
                "{peer} owns the address and cannot be reached: reconnect it, or run `weave rmpeer` if it is gone for good"
            ),
            Self::Space { unreachable } if unreachable.is_empty() => {
                f.write_str(
                    "every address of the range is taken: free some; only a new mesh can have a larger --ipalloc-range \
                     (`weave reset` on all nodes)",
                )
            }
            Self::Space { unreachable } => write!(
                f,
                "no reachable peer has a free address: reconnect {}, or run `weave rmpeer` for those that are gone for \
                 good",
                CommaSeparated(unreachable)
            ),
            Self::Acknowledgements { missing, unreachable } if unreachable.is_empty() => {
                write!(f, "waiting for {missing} more acknowledgements")
            }
            Self::Acknowledgements { missing, unreachable } => write!(
                f,
                "waiting for {missing} more acknowledgements: reconnect {}, or run `weave rmpeer` for them, too, if \
                 they are gone for good",
                CommaSeparated(unreachable)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_founder_is_named_if_a_majority_is_connected() {
        let votes = |present, missing: &[u8]| {
            let missing = missing.iter().map(|&name| PeerName::from_bits([2, 0, 0, 0, 0, name])).collect();
            WaitingFor::Votes { present, majority: 2, missing }.to_string()
        };
        assert_eq!(votes(3, &[]), "the founders vote on the first split: 3 are connected, 2 must agree");
        assert_eq!(votes(2, &[3]), "the founders vote on the first split: 2 are connected, 2 must agree");
        assert!(votes(1, &[2, 3]).contains("1 of 2 are connected; reconnect 02:00:00:00:00:02"));
    }
}
