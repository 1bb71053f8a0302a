//! Binds each name to one whole key.
//!
//! A name has only 46 bits of its key's hash, so a member can search for a second key with the name of
//! another peer. Such a key is a *rival*. This peer refuses the links and advertisements of rivals. The first
//! of these sources that knows the name decides:
//!
//! 1. The key that the peer has *proved* to this one, on a link or by signing its advertisement. It is stored
//!    with the peer.
//! 2. The key that a Kubernetes Node lists. If Nodes list two keys with one name, both are refused.
//! 3. The key with which the peer has signed a part of the *ring*, the shared record of which peer owns which
//!    pod addresses.
//!
//! If no source knows the name, the first key that is proved keeps it.
//!
//! A stolen Node can list a rival, so a Node does not replace a proved key. The exception is the first list
//! of Nodes after the start: it replaces keys that were proved only while the agent waited for it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_proto::peer::{Refusal, RefusalCode};
use weave_proto::{Nickname, PeerKey, PeerName};

use super::Topology;
use crate::peers::UNREACHABLE_GRACE;
use crate::{Notice, Output, SavedPeer};

/// The maximum number of rivals that are reported. Each is reported once.
const MAX_RIVALS: usize = 64;

type KeysByName = BTreeMap<PeerName, BTreeSet<PeerKey>>;

/// Whether a list of Nodes can still replace proved keys.
#[derive(Debug)]
enum Phase {
    /// No list has arrived. The first one replaces the keys of all peers except those that were `stored` at
    /// the start.
    AwaitingNodes {
        stored: BTreeSet<PeerName>,
    },
    Settled,
}

impl Phase {
    fn may_replace_key_of(&self, name: PeerName) -> bool {
        matches!(self, Self::AwaitingNodes { stored } if !stored.contains(&name))
    }
}

/// Two keys with one name.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyConflict {
    pub(super) name: PeerName,
    /// The key to which the name is bound.
    pub(super) bound: PeerKey,
    /// The key that is refused.
    pub(super) rival: PeerKey,
}

/// The keys that the Nodes and the ring list, and the rivals that have appeared.
#[derive(Debug)]
pub(super) struct Keys {
    name_of: fn(&PeerKey) -> PeerName,
    started: Instant,
    of_nodes: KeysByName,
    of_ring: KeysByName,
    phase: Phase,
    rivals: BTreeSet<(PeerName, PeerKey)>,
}

impl Keys {
    pub(super) fn new(stored: &[SavedPeer], name_of: fn(&PeerKey) -> PeerName, now: Instant) -> Self {
        Self {
            name_of,
            started: now,
            of_nodes: KeysByName::new(),
            of_ring: KeysByName::new(),
            phase: Phase::AwaitingNodes { stored: stored.iter().map(|peer| peer.name).collect() },
            rivals: BTreeSet::new(),
        }
    }

    /// Returns the name that follows from a key.
    pub(super) fn name_of(&self, key: &PeerKey) -> PeerName {
        (self.name_of)(key)
    }

    fn by_name(&self, keys: &BTreeSet<PeerKey>) -> KeysByName {
        let mut by_name = KeysByName::new();
        for key in keys {
            by_name.entry(self.name_of(key)).or_default().insert(*key);
        }
        by_name
    }

    /// Returns the key to which the Nodes or the ring bind the name, if that is not `claimed`.
    fn other_listed_key(&self, name: PeerName, claimed: PeerKey) -> Option<PeerKey> {
        if let Some(listed) = self.of_nodes.get(&name) {
            return listed.iter().copied().find(|key| *key != claimed);
        }
        // A second key may have signed while the peer was absent. Refusing both would lock the genuine peer
        // out for good.
        let signed = self.of_ring.get(&name)?;
        if signed.contains(&claimed) { None } else { signed.first().copied() }
    }

    /// Notes a rival. Returns whether it must be reported: it is new, and among the first [`MAX_RIVALS`].
    pub(super) fn note_rival(&mut self, name: PeerName, key: PeerKey) -> bool {
        if self.rivals.len() >= MAX_RIVALS {
            return false;
        }
        self.rivals.insert((name, key))
    }
}

impl Topology {
    /// Sets the keys that the Kubernetes Nodes list. Returns the peers that are forgotten, because they have
    /// proved a rival.
    pub fn set_node_keys(&mut self, keys: &BTreeSet<PeerKey>, now: Instant) -> Vec<PeerName> {
        self.keys.of_nodes = self.keys.by_name(keys);
        let phase = std::mem::replace(&mut self.keys.phase, Phase::Settled);

        let mut forgotten = Vec::new();
        for &listed in keys {
            let name = self.keys.name_of(&listed);
            let Some(proved) = self.proved_key(name) else { continue };
            if proved == listed {
                continue;
            }

            if name != self.me() && phase.may_replace_key_of(name) {
                let conflict = KeyConflict { name, bound: listed, rival: proved };
                self.report_once(conflict, Notice::NodeKey { name, proved, listed, refused: proved });
                self.forget_rival(conflict, now);
                forgotten.push(name);
            } else {
                let conflict = KeyConflict { name, bound: proved, rival: listed };
                self.report_once(conflict, Notice::NodeKey { name, proved, listed, refused: listed });
            }
        }

        self.finish_update(now);
        forgotten
    }

    /// Closes the links with a peer that has proved the rival of a key that a Node lists, and forgets it.
    fn forget_rival(&mut self, conflict: KeyConflict, now: Instant) {
        let KeyConflict { name, bound, rival } = conflict;
        let text = format!("a Node lists the key {bound} for the name {name}, not {rival}");
        self.close_all(name, &Refusal { code: RefusalCode::NameCollision, text }, now);
        self.peers.forget(name);
        self.reports.add_peers([name]);
        self.outputs.push_back(Output::KeyForgotten(name));
    }

    /// Sets the keys of the signatures in this peer's ring.
    pub fn set_ring_keys(&mut self, keys: &BTreeSet<PeerKey>) {
        self.keys.of_ring = self.keys.by_name(keys);
    }

    /// Returns whether this peer's ring has a signature with this name and key.
    pub fn is_in_ring(&self, name: PeerName, key: PeerKey) -> bool {
        self.keys.of_ring.get(&name).is_some_and(|keys| keys.contains(&key))
    }

    /// Returns whether the key gives this name, although the name is bound to another key.
    pub fn is_rival(&self, name: PeerName, key: PeerKey) -> bool {
        self.other_key(name, key).is_some() && self.keys.name_of(&key) == name
    }

    /// Returns whether a peer is not listed although this agent has run for a minute. A lost peer stays
    /// listed for a minute too, so it has been unreachable for at least that long, unless it was removed.
    pub fn is_long_absent(&self, name: PeerName, now: Instant) -> bool {
        self.peer(name).is_none() && now >= self.keys.started + UNREACHABLE_GRACE
    }

    /// Returns whether a Kubernetes Node lists a key with this name.
    pub fn has_node_key(&self, name: PeerName) -> bool {
        self.keys.of_nodes.contains_key(&name)
    }

    /// Returns the names in which a rival, or two different keys, have signed parts of this peer's ring.
    pub fn rivals_in_ring(&self) -> impl Iterator<Item = PeerName> {
        let signed = self.keys.of_ring.iter();
        signed
            .filter(|(name, keys)| keys.len() > 1 || keys.iter().any(|key| self.is_rival(**name, *key)))
            .map(|(name, _)| *name)
    }

    /// Returns the names for which a rival has appeared since the start. Only the first `MAX_RIVALS` count.
    pub fn contested_names(&self) -> BTreeSet<PeerName> {
        self.keys.rivals.iter().map(|&(name, _)| name).collect()
    }

    /// Returns the key to which the name is bound, if that is not `claimed`.
    pub(super) fn other_key(&self, name: PeerName, claimed: PeerKey) -> Option<PeerKey> {
        if let Some(proved) = self.proved_key(name) {
            return if proved != claimed { Some(proved) } else { None };
        }
        self.keys.other_listed_key(name, claimed)
    }

    /// Reports an advertisement with a rival's key. `nickname` is the one in that advertisement.
    pub(super) fn report_rival(&mut self, conflict: KeyConflict, nickname: Nickname) {
        let KeyConflict { name, bound, rival } = conflict;
        self.report_once(conflict, Notice::NameCollision { name, known: bound, claimed: rival, nickname });
    }

    /// Notes a rival, and outputs the notice if the rival is new and among the first [`MAX_RIVALS`].
    fn report_once(&mut self, conflict: KeyConflict, notice: Notice) {
        let must_report = self.keys.note_rival(conflict.name, conflict.rival);
        if must_report {
            self.outputs.push_back(Output::Notify(notice));
        }
    }

    /// Returns the key that a peer has proved. Its advertisement, its stored entry and its links never have
    /// different keys.
    fn proved_key(&self, name: PeerName) -> Option<PeerKey> {
        if let Some(advertisement) = self.advertisement(name) {
            Some(advertisement.key)
        } else if let Some(saved) = self.peers.saved.get(name) {
            Some(saved.key)
        } else {
            self.links.key_of(name)
        }
    }
}
