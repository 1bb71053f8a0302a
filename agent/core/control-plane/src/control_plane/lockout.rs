//! Stops all traffic with peers whose cluster secret is no longer accepted.
//!
//! VXLAN needs no agent, so an unreachable peer normally keeps its path. A failed handshake cannot end that
//! path: any host can cause one, and a stolen node need not attempt one. Instead, each peer must show itself
//! again after a secret was withdrawn.
//!
//! ```text
//!               ── a secret is withdrawn ──▶               ── unreachable for 20 s ──▶
//!   confirmed                                 unconfirmed                                locked out
//!               ◀── a link, or one hour ────               ◀────── reachable ─────────
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use super::ControlPlane;
use crate::api::{Output, SavedTrust, StoreOp};

/// How often unconfirmed peers are checked. The links of a withdrawn secret have ended before the first
/// check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// In how many checks in a row a peer is unreachable until it is locked out. A withdrawal also closes the
/// older links of peers that have the new secret, and these must connect again without losing a packet.
const MAX_MISSED_CHECKS: u32 = 4;
/// After so many checks, a reachable peer is confirmed without a link. Most peers of a large mesh never get
/// one. Until then, the peer may be reachable only because the operator has not withdrawn the secret on all
/// nodes yet.
const CONFIRMING_CHECKS: u32 = 720;

/// How this peer reaches another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    Linked,
    Reachable,
    Unreachable,
    /// The peer was removed or forgotten.
    Unknown,
}

/// The checks of one unconfirmed peer.
#[derive(Debug, Default)]
struct Checks {
    /// All checks in which it was reachable.
    passed: u32,
    /// The checks since it was last reachable.
    missed: u32,
}

/// What the checks of a peer have shown so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Confirmed,
    Unconfirmed,
    LockedOut,
}

impl Checks {
    fn add(&mut self, contact: Contact) -> Standing {
        match contact {
            // A link proves an accepted secret. A forgotten peer has no path to end, so its checks stop too.
            Contact::Linked | Contact::Unknown => Standing::Confirmed,
            Contact::Reachable => {
                self.passed += 1;
                self.missed = 0;
                if self.passed >= CONFIRMING_CHECKS { Standing::Confirmed } else { Standing::Unconfirmed }
            }
            Contact::Unreachable => {
                self.missed += 1;
                if self.missed >= MAX_MISSED_CHECKS { Standing::LockedOut } else { Standing::Unconfirmed }
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Lockout {
    saved: SavedTrust,
    checks: BTreeMap<PeerName, Checks>,
    last_check: Instant,
}

impl Lockout {
    pub(super) const fn restore(saved: SavedTrust, now: Instant) -> Self {
        Self { saved, checks: BTreeMap::new(), last_check: now }
    }

    pub(super) fn is_locked_out(&self, peer: PeerName) -> bool {
        self.saved.locked_out.contains(&peer)
    }

    pub(super) fn next_check(&self) -> Option<Instant> {
        if self.saved.unconfirmed.is_empty() {
            return None;
        }
        Some(self.last_check + CHECK_INTERVAL)
    }

    fn set_secrets(&mut self, secrets: BTreeSet<u64>, peers: impl Iterator<Item = PeerName>, now: Instant) {
        let is_any_withdrawn = !self.saved.secrets.is_subset(&secrets);
        if is_any_withdrawn {
            self.saved.unconfirmed = peers.filter(|&peer| !self.is_locked_out(peer)).collect();
            self.checks.clear();
            self.last_check = now;
        }
        self.saved.secrets = secrets;
    }

    /// Begins a round of checks if it is due. Returns the peers to check.
    fn take_due(&mut self, now: Instant) -> BTreeSet<PeerName> {
        if self.next_check().is_none_or(|at| now < at) {
            return BTreeSet::new();
        }
        self.last_check = now;
        self.saved.unconfirmed.clone()
    }

    /// Checks an unconfirmed peer.
    fn check(&mut self, peer: PeerName, contact: Contact) -> Standing {
        let standing = self.checks.entry(peer).or_default().add(contact);
        if standing != Standing::Unconfirmed {
            self.checks.remove(&peer);
            self.saved.unconfirmed.remove(&peer);
        }
        if standing == Standing::LockedOut {
            self.saved.locked_out.insert(peer);
        }
        standing
    }

    /// Makes a peer that is locked out unconfirmed again.
    fn release(&mut self, peer: PeerName) {
        self.saved.locked_out.remove(&peer);
        self.saved.unconfirmed.insert(peer);
    }
}

impl ControlPlane {
    /// Handles the fingerprints of the accepted cluster secrets, at the start and after each change.
    pub fn handle_secrets(&mut self, secrets: BTreeSet<u64>, now: Instant) {
        if secrets != self.lockout.saved.secrets {
            let peers = self.topology.known_peers().map(|peer| peer.name).filter(|&name| name != self.me);
            self.lockout.set_secrets(secrets, peers, now);
            self.save_trust();
        }
    }

    pub(super) fn check_unconfirmed_peers(&mut self, now: Instant) {
        let mut has_changed = false;
        for peer in self.lockout.take_due(now) {
            let standing = self.lockout.check(peer, self.contact(peer));
            has_changed |= standing != Standing::Unconfirmed;
            if standing == Standing::LockedOut {
                self.unpublished.note_peer(peer);
                self.outputs.push_back(Output::CloseSessions(peer));
            }
        }
        if has_changed {
            self.save_trust();
        }
    }

    /// Ends the lockout of a peer that has returned or was removed.
    pub(super) fn review_lockout(&mut self, peer: PeerName) {
        if self.lockout.is_locked_out(peer) && self.contact(peer) != Contact::Unreachable {
            self.lockout.release(peer);
            self.save_trust();
        }
    }

    pub(super) fn lockout_warning(&self) -> Option<String> {
        let names = self.describe_peers(&self.lockout.saved.locked_out)?;
        Some(format!(
            "this node has locked out {names}, which did not connect after the mesh secret was changed: start the agent \
             there with the new secret, or if the node is lost, run `weave rmpeer` with its name, or `weave revoke` \
             in a locked mesh"
        ))
    }

    fn contact(&self, peer: PeerName) -> Contact {
        if self.topology.link_to(peer).is_some() {
            Contact::Linked
        } else if self.topology.is_reachable(peer) {
            Contact::Reachable
        } else if self.topology.known_peer(peer).is_some() {
            Contact::Unreachable
        } else {
            Contact::Unknown
        }
    }

    fn save_trust(&mut self) {
        self.persist(StoreOp::Trust(self.lockout.saved.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::Contact::{Linked, Reachable, Unreachable};
    use super::*;

    /// Returns whether a peer is locked out after the secrets 1 and 2 were replaced, and it had each contact
    /// for so many seconds.
    #[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
    fn is_locked_out(secrets: &[u64], history: &[(Contact, u64)]) -> bool {
        let (peer, now) = (PeerName::from_bits([2; 6]), Instant::now());
        let mut lockout =
            Lockout::restore(SavedTrust { secrets: [1, 2].into(), ..SavedTrust::default() }, now);
        lockout.set_secrets(secrets.iter().copied().collect(), [peer].into_iter(), now);
        for &(contact, seconds) in history {
            for _ in 0..seconds / CHECK_INTERVAL.as_secs() {
                if lockout.next_check().is_some() {
                    lockout.check(peer, contact);
                }
            }
        }
        lockout.is_locked_out(peer)
    }

    #[test]
    fn only_a_withdrawn_secret_locks_an_absent_peer_out() {
        assert!(is_locked_out(&[2], &[(Unreachable, 20)]));
        assert!(!is_locked_out(&[3, 2, 1], &[(Unreachable, 9000)]));
    }

    #[test]
    fn peer_is_locked_out_when_the_last_node_withdraws_its_secret() {
        assert!(is_locked_out(&[2], &[(Reachable, 3000), (Unreachable, 20)]));
        assert!(!is_locked_out(&[2], &[(Unreachable, 15), (Reachable, 5), (Unreachable, 15)]));
    }

    #[test]
    fn confirmed_peer_keeps_its_path_without_an_agent() {
        assert!(!is_locked_out(&[2], &[(Unreachable, 15), (Linked, 5), (Unreachable, 9000)]));
        assert!(!is_locked_out(&[2], &[(Reachable, 3600), (Unreachable, 9000)]));
    }
}
