//! Keeps the addresses of machines outside a Kubernetes cluster, also while they are offline (docs/adr/0030).
//!
//! Such a machine advertises [`Features::OUTSIDE`]. But all agents that have seen it may be replaced while it
//! is away, and a new agent knows only the first split. So the cluster keeps a *roster*: the outside
//! machines, and a copy of the ring. Each agent of the cluster merges the roster before it removes a peer,
//! and writes it if it knows more. `roster_checks.rs` confirms to a machine that the roster has its
//! addresses.
//!
//! The *ring* records who owns each range of addresses. It starts from the initial allocation, the *first
//! split*, or from a *checkpoint* that sums up its history. A *Node* is a machine of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_proto::peer::checkpoint::Base;
use weave_proto::peer::ipam::IpamPhase;
use weave_proto::peer::{Features, IpamState};
use weave_proto::{AddressRange, Nickname, PeerName};

use super::ControlPlane;
use super::signers::signers;
use crate::{OutsideMachines, StoreOp};

/// What a cluster stores about the machines outside it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roster {
    /// The addresses that each machine owns in `ring`.
    pub addresses: BTreeMap<PeerName, Vec<AddressRange>>,
    /// The host names of the machines, if known.
    pub nicknames: BTreeMap<PeerName, Nickname>,
    /// The allocator's state of the agent that has written the roster, without the opinions, which readers
    /// discard.
    pub ring: IpamState,
}

impl Roster {
    /// Returns the number of the ring's last checkpoint, or 0 before the first one.
    fn checkpoint_number(&self) -> u64 {
        let IpamPhase::Checkpointed(state) = &self.ring.phase else { return 0 };
        match &state.base {
            Base::Checkpoint(signed) => signed.checkpoint.number,
            Base::FirstSplit | Base::Imported(_) => 0,
        }
    }
}

/// What an agent does about the stored roster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RosterStep {
    /// The roster and this peer's ring agree.
    Keep,
    /// The agent writes this roster, unless the stored one has changed meanwhile.
    Write(Box<Roster>),
    /// This peer has not adopted the roster's ring. It must remove no peer, and try again in a second.
    Behind,
}

/// Whether the allocator has the ring of a roster.
enum RingMerge {
    /// It has applied the ring, now or earlier, possibly without invalid parts.
    Applied,
    NotApplied,
}

/// The sources that say which peers are outside.
#[derive(Debug, Default)]
pub(super) struct OutsidePeers {
    /// The peers whose last advertisement says so.
    advertised: BTreeSet<PeerName>,
    /// The peers from rosters, with their host names. An owner stays here if the stored roster is deleted.
    listed: OutsideMachines,
    /// What the store has of `listed`. The roster may be deleted while no agent runs.
    saved: OutsideMachines,
    /// The peers that Nodes name. They are never outside, so a forged roster cannot take their votes.
    of_nodes: BTreeSet<PeerName>,
    /// The hash of the last ring that was merged from a roster.
    merged: Option<u64>,
}

impl OutsidePeers {
    pub(super) fn restore(saved: OutsideMachines) -> Self {
        Self { listed: saved.clone(), saved, ..Self::default() }
    }

    /// Adds the machines of a roster, with their host names.
    fn add_listed(&mut self, roster: &Roster) {
        for peer in roster.addresses.keys() {
            self.listed.insert(*peer, roster.nicknames.get(peer).cloned());
        }
    }

    /// Returns the peers that are outside.
    pub(super) fn all(&self) -> BTreeSet<PeerName> {
        let all = self.advertised.iter().chain(self.listed.keys());
        all.copied().filter(|peer| !self.of_nodes.contains(peer)).collect()
    }

    pub(super) fn nickname(&self, peer: PeerName) -> Option<Nickname> {
        self.listed.get(&peer)?.clone()
    }
}

impl ControlPlane {
    /// Merges the cluster's roster, and returns what to do about it. Call it after each change of the roster,
    /// of the Nodes, of the owners' ranges, and of the checkpoint. `of_nodes` are the peers that the Nodes
    /// name.
    pub fn sync_roster(
        &mut self,
        stored: Option<&Roster>,
        of_nodes: BTreeSet<PeerName>,
        now: Instant,
    ) -> RosterStep {
        // The roster of another mesh counts as absent.
        let stored = stored.filter(|roster| self.ipam.is_same_universe(&roster.ring));
        self.outside.of_nodes = of_nodes;
        if let Some(roster) = stored {
            self.outside.add_listed(roster);
        }
        let saved_addresses = match stored {
            Some(roster) => roster.addresses.clone(),
            // Without a roster, the cluster has stored no machine's addresses.
            None => BTreeMap::new(),
        };
        self.roster_checks.set_saved(saved_addresses);
        self.pass_outside_peers(now);

        let merge = stored.map(|roster| self.merge_ring(&roster.ring, now));
        self.run_until_idle(now);
        match merge {
            Some(RingMerge::Applied) | None => {}
            Some(RingMerge::NotApplied) => return RosterStep::Behind,
        }

        let outside = self.outside.all();
        let mut addresses = self.ipam.ranges();
        addresses.retain(|peer, _| outside.contains(peer));
        self.save_outside_owners(&addresses);
        self.compare_with_roster(stored, addresses)
    }

    /// Decides whether to write the roster. `addresses` are those of the outside machines in this peer's
    /// ring.
    fn compare_with_roster(
        &self,
        stored: Option<&Roster>,
        addresses: BTreeMap<PeerName, Vec<AddressRange>>,
    ) -> RosterStep {
        // Update the roster at each checkpoint, even without machines. A removed machine's ring is then never
        // newer than the roster's.
        let is_current = match stored {
            Some(roster) => {
                roster.addresses == addresses && roster.checkpoint_number() == self.ipam.checkpoint_number()
            }
            None => addresses.is_empty(),
        };
        if is_current { RosterStep::Keep } else { RosterStep::Write(Box::new(self.new_roster(addresses))) }
    }

    /// Forgets the listed machines that own no addresses, and stores the others if they have changed.
    fn save_outside_owners(&mut self, addresses: &BTreeMap<PeerName, Vec<AddressRange>>) {
        self.outside.listed.retain(|peer, _| addresses.contains_key(peer));
        if self.outside.saved != self.outside.listed {
            self.outside.saved.clone_from(&self.outside.listed);
            self.persist(StoreOp::Outside(self.outside.saved.clone()));
        }
    }

    fn new_roster(&self, addresses: BTreeMap<PeerName, Vec<AddressRange>>) -> Roster {
        let nicknames = addresses.keys().filter_map(|&peer| Some((peer, self.nickname(peer)?))).collect();
        let mut ring = self.ipam.state();
        if let IpamPhase::Checkpointed(state) = &mut ring.phase {
            state.opinions.clear();
        }
        Roster { addresses, nicknames, ring }
    }

    /// Merges the roster's ring, unless a [rival key](super::keys) has signed it.
    fn merge_ring(&mut self, ring: &IpamState, now: Instant) -> RingMerge {
        let digest = weave_ipam::digest(ring);
        if self.outside.merged == Some(digest) {
            return RingMerge::Applied;
        }
        if let Err(error) = self.check_signers(&signers(ring), now) {
            tracing::debug!(%error, "ignoring the roster's ring");
            return RingMerge::NotApplied;
        }

        let merged = self.ipam.handle_copy(ring.clone(), now);
        if let Some(error) = &merged.rejection {
            tracing::debug!(%error, "ignoring a part of the roster's ring");
        }
        if !merged.is_applied {
            return RingMerge::NotApplied;
        }
        self.outside.merged = Some(digest);
        RingMerge::Applied
    }

    /// Notes whether a peer, or this one, says that it is outside.
    pub(super) fn update_outside_peer(&mut self, name: PeerName) {
        if self.last_features(name).is_some_and(|features| features.has(Features::OUTSIDE)) {
            self.outside.advertised.insert(name);
        } else {
            self.outside.advertised.remove(&name);
        }
    }

    /// Returns the features that a peer has advertised last, even if it is unreachable now.
    fn last_features(&self, name: PeerName) -> Option<Features> {
        match self.topology.peer(name) {
            Some(peer) => Some(peer.advertisement.features),
            None => self.topology.known_peer(name).map(|saved| saved.features),
        }
    }

    /// Passes the outside peers to the allocator. Returns true if they have changed.
    pub(super) fn pass_outside_peers(&mut self, now: Instant) -> bool {
        self.ipam.handle_outside_peers(self.outside.all(), now)
    }
}
