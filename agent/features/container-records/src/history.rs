//! Remembers what other nodes may still believe about the addresses of this one, and which networks it has used.
//!
//! A node that has not heard the news gives a reused address the rights of its former container. Only the address's own
//! node knows that. So it *withholds* the address from each peer until that has *confirmed* a later listing. A
//! container that has all rights of the former ones, such as one that restarts, needs no confirmation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weave_proto::PeerName;
use weave_proto::containers::{ContainerRecord, ContainerTable, Declaration, PeerState};
use weave_proto::hash::fnv1a;
use weave_proto::local::cni::AttachmentKey;

/// The most former rights that are told apart for one address. Older ones are merged.
const MAX_FORMER: usize = 4;
/// The most addresses with former rights. The allocator goes round a few thousand.
const MAX_ADDRESSES: usize = 16_384;
/// The most declarations that are remembered. Projects with random names would add them without end.
const MAX_USED: usize = 1024;
/// Stands for the hashes of several identities, so that no container matches it.
const SEVERAL_IDENTITIES: u64 = 0;

/// What another node grants to an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rights {
    networks: BTreeSet<String>,
    /// A hash of what policies can select.
    identity: Option<u64>,
}

impl From<&ContainerRecord> for Rights {
    fn from(record: &ContainerRecord) -> Self {
        let identity = record.identity.as_ref().map(|identity| {
            let name = identity.is_own_workload().then_some(&identity.name);
            fnv1a(serde_json::to_vec(&(&identity.namespace, name, &identity.labels)).unwrap_or_default())
        });
        Self { networks: record.networks.iter().map(|network| network.name.clone()).collect(), identity }
    }
}

impl Rights {
    fn add(&mut self, other: Self) {
        self.networks.extend(other.networks);
        self.identity = match (self.identity, other.identity) {
            (Some(own), Some(other)) if own != other => Some(SEVERAL_IDENTITIES),
            (own, other) => own.or(other),
        };
    }

    /// Returns whether a node gains nothing by taking this container for one with the `former` rights.
    fn covers(&self, former: &Self, has_policies: bool) -> bool {
        former.networks.is_subset(&self.networks)
            && (!has_policies || former.identity.is_none() || former.identity == self.identity)
    }
}

/// Counts the losses of rights, across all runs of the agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HistoryTime(u64);

/// Rights that an address had.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Former {
    rights: Rights,
    until: HistoryTime,
    /// False if the present container has had them too. It keeps its connections when it loses a right.
    has_ended: bool,
}

/// What a node must remember across restarts, beside the files of its containers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    now: HistoryTime,
    /// The interface that has each address, and its rights. Its files may be lost before the next start.
    holders: BTreeMap<Ipv4Addr, (AttachmentKey, Rights)>,
    /// Each list has the oldest first.
    former: BTreeMap<Ipv4Addr, Vec<Former>>,
    /// Up to when each peer knows of the losses.
    confirmed: BTreeMap<PeerName, HistoryTime>,
    /// The oldest first.
    used: VecDeque<Declaration>,
    /// Whether containers have joined by a CNI configuration whose name was not stored.
    has_unnamed_cni_network: bool,
    /// The peers that had policies. Their saved listings may be lost before the next start.
    with_policies: BTreeSet<PeerName>,
    /// The peers whose containers were known while the mesh had separate networks.
    separated: BTreeSet<PeerName>,
}

impl History {
    pub(crate) const fn now(&self) -> HistoryTime {
        self.now
    }

    pub(crate) const fn holders(&self) -> &BTreeMap<Ipv4Addr, (AttachmentKey, Rights)> {
        &self.holders
    }

    /// Sets the interface that has an address, and its rights. Returns whether anything has changed.
    pub(crate) fn set_holder(&mut self, address: Ipv4Addr, new: Option<(AttachmentKey, Rights)>) -> bool {
        if self.holders.get(&address) == new.as_ref() {
            return false;
        }
        if let Some((key, old)) = self.holders.remove(&address) {
            let kept = new.as_ref().filter(|(new_key, _)| *new_key == key).map(|(_, rights)| rights);
            self.note_change(address, old, kept);
        }
        if let Some(new) = new {
            let former = self.former.get_mut(&address).into_iter().flatten();
            former
                .filter(|former| new.1.covers(&former.rights, true))
                .for_each(|former| former.has_ended = false);
            self.holders.insert(address, new);
        }
        true
    }

    /// Notes that a container's rights at an address have become `new`, or with `None` that it has left the address.
    fn note_change(&mut self, address: Ipv4Addr, old: Rights, new: Option<&Rights>) {
        if self.confirmed.is_empty() || new.is_some_and(|new| new.covers(&old, true)) {
            return;
        }
        self.now.0 += 1;
        let list = self.former.entry(address).or_default();
        list.retain(|former| !old.covers(&former.rights, true));
        list.push(Former { rights: old, until: self.now, has_ended: false });
        if list.len() > MAX_FORMER {
            let oldest = list.remove(0);
            list[0].rights.add(oldest.rights);
            list[0].has_ended |= oldest.has_ended;
        }
        if new.is_none() {
            list.iter_mut().for_each(|former| former.has_ended = true);
        }

        if self.former.len() > MAX_ADDRESSES
            && let Some((&oldest, _)) =
                self.former.iter().min_by_key(|(_, list)| list.last().map(|it| it.until))
        {
            self.former.remove(&oldest);
        }
    }

    pub(crate) fn has_former(&self, address: Ipv4Addr) -> bool {
        self.former.contains_key(&address)
    }

    /// Returns the peers that have not confirmed the loss of some right at an address, which now has the rights `present`.
    pub(crate) fn unaware(&self, address: Ipv4Addr, present: &Rights) -> impl Iterator<Item = PeerName> {
        let lost = self.lost(address, present, true).map(|former| former.until).max();
        self.confirmed.iter().filter(move |&(_, &time)| Some(time) < lost).map(|(&peer, _)| peer)
    }

    /// Returns whether a peer may give an address rights of an earlier container that the `present` one lacks.
    pub(crate) fn must_withhold(
        &self,
        address: Ipv4Addr,
        present: &Rights,
        peer: PeerName,
        has_policies: bool,
    ) -> bool {
        let Some(&confirmed) = self.confirmed.get(&peer) else { return false };
        self.lost(address, present, has_policies).any(|former| former.has_ended && confirmed < former.until)
    }

    fn lost(&self, address: Ipv4Addr, present: &Rights, has_policies: bool) -> impl Iterator<Item = &Former> {
        let all = self.former.get(&address).into_iter().flatten();
        all.filter(move |former| !present.covers(&former.rights, has_policies))
    }

    /// Sets the peers whose rules depend on this node's listing. A new one knows no earlier listing. Returns whether
    /// anything has changed.
    pub(crate) fn set_peers(&mut self, peers: &BTreeSet<PeerName>) -> bool {
        if self.confirmed.keys().eq(peers) {
            return false;
        }
        let time = |peer| self.confirmed.get(peer).copied().unwrap_or(self.now);
        self.confirmed = peers.iter().map(|peer| (*peer, time(peer))).collect();
        self.forget_confirmed();
        true
    }

    /// Notes that a peer knows of all losses up to `time`.
    pub(crate) fn confirm(&mut self, peer: PeerName, time: HistoryTime) {
        if let Some(confirmed) = self.confirmed.get_mut(&peer) {
            *confirmed = time.max(*confirmed);
        }
        self.forget_confirmed();
    }

    fn forget_confirmed(&mut self) {
        let known_to_all = self.confirmed.values().copied().min().unwrap_or(self.now);
        self.former.retain(|_, list| {
            list.retain(|former| known_to_all < former.until);
            !list.is_empty()
        });
    }

    /// Returns whether a peer had policies when that was last known.
    pub fn had_policies(&self, peer: PeerName) -> bool {
        self.with_policies.contains(&peer)
    }

    /// Returns whether the table lacks the listing of a peer that may have containers in separate networks.
    pub fn misses_networks(&self, table: &ContainerTable) -> bool {
        self.separated.iter().filter_map(|peer| table.peers().get(peer)).any(|peer| peer.version.is_none())
    }

    /// Notes which rules the other nodes need. Returns whether anything has changed.
    pub(crate) fn note_peers(&mut self, table: &ContainerTable) -> bool {
        let select = |is_wanted: &dyn Fn(&PeerName, &PeerState) -> bool| {
            let wanted = table.peers().iter().filter(|(peer, state)| is_wanted(peer, state));
            BTreeSet::from_iter(wanted.map(|(&peer, _)| peer))
        };
        let is_separating = table.needs_separation();
        let with_policies = select(&|_, state| state.has_policies);
        let separated = select(&|peer, state| {
            if state.version.is_some() { is_separating } else { self.separated.contains(peer) }
        });
        let has_changed = with_policies != self.with_policies || separated != self.separated;
        (self.with_policies, self.separated) = (with_policies, separated);
        has_changed
    }

    /// Notes that containers of a CNI runtime are older than this history.
    pub(crate) const fn note_unnamed_cni_network(&mut self) {
        self.has_unnamed_cni_network = true;
    }

    pub(crate) fn may_have_used(&self, declaration: &Declaration) -> bool {
        self.used.contains(declaration)
            || (self.has_unnamed_cni_network && matches!(declaration, Declaration::CniNetwork(_)))
    }

    /// Notes that a container uses a declaration. Returns whether that is new.
    pub(crate) fn note_use(&mut self, declaration: Declaration) -> bool {
        if self.used.contains(&declaration) {
            return false;
        }
        self.has_unnamed_cni_network &= !matches!(declaration, Declaration::CniNetwork(_));
        // A node that has corrected a network must not return to its mistake unnoticed.
        self.used.retain(|old| match (old, &declaration) {
            (Declaration::Network { name: old, .. }, Declaration::Network { name, .. }) => old != name,
            (Declaration::CniNetwork(_), Declaration::CniNetwork(_)) => false,
            _ => true,
        });
        self.used.push_back(declaration);
        if self.used.len() > MAX_USED {
            self.used.pop_front();
        }
        true
    }
}
