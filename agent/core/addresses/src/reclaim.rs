//! Decides which peers of a Kubernetes cluster are gone for good, and when this agent requests their removal.
//!
//! A peer is *gone* if it owns addresses, no Node names it, and no path leads to it. All three must hold for
//! the whole grace period. So a partition, a drained machine, or a Node that is created again removes no
//! peer. A Node with a wiped disk names a new peer, so the former peer is gone although the Node exists. The
//! grace period keeps running while the API server does not answer, but no peer is removed during that time.
//! A machine outside the cluster is never gone.
//!
//! A removal is safe only if this agent's ring is up to date. A new agent knows only the first split, whose
//! owners may have been replaced long ago. So the agent waits for the Nodes whose peers it does not reach and
//! that may know more:
//!
//! * A running Node may have got addresses from a gone peer.
//! * If most voters are out of reach, any Node may have a later checkpoint, even one that is switched off.
//!
//! An agent that can give out no address does not wait for the grace period. So pods start soon after all
//! Nodes were replaced.
//!
//! The agent that requests a removal becomes the *heir*: it takes over the addresses. The agents take
//! *turns*: each waits longer than the one before it. While an owner is in reach, that only saves work,
//! because the owners vote on each removal. If no owner is in reach, the heirs vote, and two agents that act
//! at once could each take the whole range.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use crate::paxos::majority;

/// How long the awaited peers must have been in reach before a removal. Their rings arrive in this time.
const CATCH_UP_DELAY: Duration = Duration::from_secs(5);
/// Delay before the first turn of an agent without addresses. In this time, Nodes with running pods request
/// the removal of their former peers.
const FORMER_PEERS_DELAY: Duration = Duration::from_secs(3);
/// Delay between the turns of two agents. A removal among reachable peers is faster.
const TURN_DELAY: Duration = Duration::from_secs(15);
/// Limits the wait for a turn while owners vote on the removal. All later agents share the last turn.
const MAX_TURN_WAIT: Duration = Duration::from_secs(120);

/// What a peer knows of the ring and the mesh at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RingSnapshot {
    /// The owners of addresses, except machines outside the cluster.
    pub owners: BTreeSet<PeerName>,
    /// The owners that vote on checkpoints.
    pub voters: Vec<PeerName>,
    /// The peers in reach, including this one.
    pub reachable: BTreeSet<PeerName>,
    /// The owners whose removal a peer in reach requests already.
    pub requested: BTreeSet<PeerName>,
    /// Whether this peer has a free address for a pod, or can get one from a peer in reach.
    pub can_allocate: bool,
}

/// A Node that names a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisteredNode {
    /// The name of the Node.
    pub name: String,
    /// Whether its kubelet reports to the API server.
    pub is_running: bool,
}

/// The Nodes of the cluster, by the peers that they name.
pub type RegisteredNodes = BTreeMap<PeerName, RegisteredNode>;

/// What an agent does about gone peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReclaimStep {
    /// No peer is gone, or the agent cannot tell because it lacks an up-to-date list of the Nodes.
    Idle,
    /// Peers are gone, but the agent must first reach the peers of these Nodes.
    WaitForNodes(BTreeSet<String>),
    /// Peers are gone, but this agent's time to request their removal has not come, or another agent has
    /// requested it.
    NotDue,
    /// The agent requests the removal of these peers.
    Remove(Vec<PeerName>),
}

struct GonePeer {
    peer: PeerName,
    gone_since: Instant,
}

/// Tracks the peers that are gone.
#[derive(Debug, Clone)]
pub struct Reclaimer {
    me: PeerName,
    /// The peer that this node was before it lost its store, if pods still have addresses of it.
    former: Option<PeerName>,
    /// How long a peer must be gone before it is removed.
    grace_period: Duration,
    gone_since: BTreeMap<PeerName, Instant>,
    /// Since when peers have been gone and all awaited Nodes in reach, without a break.
    ready_since: Option<Instant>,
}

impl Reclaimer {
    /// Creates the state of the peer `me`. It removes its `former` peer without the grace period, and so
    /// becomes its heir.
    pub const fn new(me: PeerName, former: Option<PeerName>, grace_period: Duration) -> Self {
        Self { me, former, grace_period, gone_since: BTreeMap::new(), ready_since: None }
    }

    /// Returns what to do now. `nodes` is `None` if the API server does not answer. Call it after each change
    /// of the Nodes or of the owners in reach, and every second unless it has returned [`ReclaimStep::Idle`].
    pub fn update(
        &mut self,
        ring: &RingSnapshot,
        nodes: Option<&RegisteredNodes>,
        now: Instant,
    ) -> ReclaimStep {
        self.gone_since.retain(|peer, _| is_gone(*peer, ring, nodes));

        let step = match nodes {
            Some(nodes) if nodes.contains_key(&self.me) => self.update_with_nodes(ring, nodes, now),
            // A list without this peer may also lack the peers that have registered before it.
            Some(_) | None => ReclaimStep::Idle,
        };
        if matches!(step, ReclaimStep::Idle | ReclaimStep::WaitForNodes(_)) {
            // The wait before a removal must be uninterrupted, so it starts again.
            self.ready_since = None;
        }
        step
    }

    /// Notes the peers that have gone according to an up-to-date list of Nodes, and returns what to do.
    fn update_with_nodes(
        &mut self,
        ring: &RingSnapshot,
        nodes: &RegisteredNodes,
        now: Instant,
    ) -> ReclaimStep {
        for &peer in &ring.owners {
            if is_gone(peer, ring, Some(nodes)) {
                self.gone_since.entry(peer).or_insert(now);
            }
        }
        if self.gone_since.is_empty() {
            return ReclaimStep::Idle;
        }

        let awaited = awaited_nodes(ring, nodes);
        if !awaited.is_empty() {
            return ReclaimStep::WaitForNodes(awaited);
        }
        let ready_since = *self.ready_since.get_or_insert(now);

        let mut due = Vec::new();
        for (&peer, &gone_since) in &self.gone_since {
            let due_at = self.due_at(GonePeer { peer, gone_since }, ring, nodes, ready_since);
            if !ring.requested.contains(&peer) && due_at <= now {
                due.push(peer);
            }
        }
        if due.is_empty() { ReclaimStep::NotDue } else { ReclaimStep::Remove(due) }
    }

    /// Returns the peers that were gone at the last update.
    pub fn gone(&self) -> BTreeSet<PeerName> {
        self.gone_since.keys().copied().collect()
    }

    /// Returns when this agent requests the removal of a gone peer.
    fn due_at(
        &self,
        GonePeer { peer, gone_since }: GonePeer,
        ring: &RingSnapshot,
        nodes: &RegisteredNodes,
        ready_since: Instant,
    ) -> Instant {
        let earliest = gone_since.max(ready_since) + CATCH_UP_DELAY;
        let owners_in_reach: BTreeSet<PeerName> =
            ring.owners.intersection(&ring.reachable).copied().collect();
        if self.former == Some(peer) {
            // Pods of this node still use addresses of that peer, so this agent must be the first to request
            // the removal.
            earliest
        } else if owners_in_reach.is_empty() {
            // No owner is in reach to vote, so all Nodes take turns, and no two may share one.
            earliest + FORMER_PEERS_DELAY + self.turn_delay(nodes.keys())
        } else if !ring.can_allocate {
            // New pods of this node get no address, so the agent waits neither for the grace period nor for a
            // turn.
            earliest + FORMER_PEERS_DELAY
        } else {
            // The owner whose name follows that of the gone peer has the first turn. So removed peers have
            // different heirs.
            let in_turn = owners_in_reach.range(peer..).chain(owners_in_reach.range(..peer));
            earliest.max(gone_since + self.grace_period) + self.turn_delay(in_turn).min(MAX_TURN_WAIT)
        }
    }

    /// Returns how long this agent waits for those before it. It is the last if it is not among them.
    fn turn_delay<'a>(&self, in_turn: impl Iterator<Item = &'a PeerName>) -> Duration {
        let before = in_turn.take_while(|peer| **peer != self.me).count();
        TURN_DELAY * u32::try_from(before).unwrap_or(u32::MAX)
    }
}

/// Returns true if `peer` owns addresses, is out of reach, and is not known to be named by a Node.
fn is_gone(peer: PeerName, ring: &RingSnapshot, nodes: Option<&RegisteredNodes>) -> bool {
    let is_registered = nodes.is_some_and(|nodes| nodes.contains_key(&peer));
    ring.owners.contains(&peer) && !ring.reachable.contains(&peer) && !is_registered
}

/// Returns the names of the Nodes whose peers are out of reach and may know more of the ring than this one.
fn awaited_nodes(ring: &RingSnapshot, nodes: &RegisteredNodes) -> BTreeSet<String> {
    let voters_in_reach = ring.voters.iter().filter(|voter| ring.reachable.contains(voter)).count();
    let has_last_checkpoint = voters_in_reach >= majority(ring.voters.len());

    let mut awaited = BTreeSet::new();
    for (peer, node) in nodes {
        if !ring.reachable.contains(peer) && (node.is_running || !has_last_checkpoint) {
            awaited.insert(node.name.clone());
        }
    }
    awaited
}

#[cfg(test)]
mod tests;
