//! Puts the containers of the other nodes into the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_container_records::Input;
use weave_control_plane::PeerContainers;
use weave_proto::PeerName;
use weave_proto::containers::{ContainerTable, Item, PeerState};
use weave_proto::peer::containers::{ListedItem, only_in};

use super::registry::Identities;

/// The items of each peer that the table has, and what they were made from.
#[derive(Default)]
pub(super) struct PeerItems(BTreeMap<PeerName, (PeerContainers, Vec<ListedItem>)>);

impl PeerItems {
    /// Makes the table equal to what the control plane knows.
    pub(super) fn update(
        &mut self,
        mut current: BTreeMap<PeerName, PeerContainers>,
        identities: &Identities,
    ) {
        let mut records = weave_os::sync::lock(&identities.records);
        for (&peer, known) in current.iter_mut().filter(|(_, known)| !known.is_labelled) {
            known.state.has_policies = records.history().had_policies(peer);
        }
        let separating = current.iter().filter(|(_, peer)| peer.state.separates_networks);
        records.handle(Input::Peers(separating.map(|(&peer, _)| peer).collect()));
        drop(records);

        let states = BTreeMap::from_iter(current.iter().map(|(&peer, it)| (peer, it.state.clone())));
        let mut earlier = std::mem::take(&mut self.0);
        let mut changes = Vec::new();
        for (peer, new) in current {
            let (old, mut items) = earlier.remove(&peer).unwrap_or_else(|| (new.emptied(), Vec::new()));
            if !new.has_items_of(&old) || old.ranges != new.ranges {
                let old_items = std::mem::replace(&mut items, new.items());
                changes.push(Change::new(peer, (old, &old_items), (new.clone(), &items)));
            }
            self.0.insert(peer, (new, items));
        }
        changes.extend(
            earlier
                .into_iter()
                .map(|(peer, (old, items))| Change::new(peer, (old.clone(), &items), (old, &[]))),
        );

        let mut has_other_rules = false;
        identities.table.send_if_modified(|table| {
            let addresses = BTreeSet::from_iter(changes.iter().flat_map(Change::addresses));
            let before = Vec::from_iter(addresses.iter().map(|address| table.remote().get(address).cloned()));
            changes.iter().for_each(|change| change.apply(table));
            for (address, before) in addresses.iter().zip(&before) {
                let rights = [before.as_ref(), table.remote().get(address)]
                    .map(|holder| holder.map(|it| (it.peer, &it.record.identity, &it.record.networks)));
                if rights[0] != rights[1] {
                    identities.remote_changes.mark(address);
                    has_other_rules = true;
                }
            }
            has_other_rules |= !table.peers().iter().map(for_rules).eq(states.iter().map(for_rules));
            let has_changed = !changes.is_empty() || *table.peers() != states;
            table.set_peers(states);
            has_changed
        });
        if has_other_rules {
            identities.mesh.send_replace(());
        }
    }
}

/// Returns what rules depend on.
const fn for_rules<'a>((peer, state): (&'a PeerName, &'a PeerState)) -> impl PartialEq + use<'a> {
    (peer, &state.nickname, state.version.is_some(), state.separates_networks, state.has_policies)
}

/// How the items of a peer have changed. Each side has the ranges that the peer has owned at its time.
struct Change {
    peer: PeerName,
    removed: (PeerContainers, Vec<ListedItem>),
    added: (PeerContainers, Vec<ListedItem>),
}

impl Change {
    fn new(
        peer: PeerName,
        old: (PeerContainers, &[ListedItem]),
        new: (PeerContainers, &[ListedItem]),
    ) -> Self {
        // With other ranges, an unchanged container may count at other addresses.
        let (kept_old, kept_new) =
            if old.0.ranges == new.0.ranges { (old.1, new.1) } else { (&[][..], &[][..]) };
        let only = |first, second| only_in(first, second).map(|(_, item)| item.clone()).collect();
        Self { peer, removed: (old.0, only(old.1, kept_new)), added: (new.0, only(new.1, kept_old)) }
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let items = self.removed.1.iter().chain(&self.added.1).map(ListedItem::item);
        let records =
            items.filter_map(|item| if let Item::Container(record) = item { Some(record) } else { None });
        records.flat_map(|record| &record.addresses).map(|own| own.address.into())
    }

    fn apply(&self, table: &mut ContainerTable) {
        for listed in &self.removed.1 {
            table.remove(self.peer, listed.item(), |address| self.removed.0.owns(address));
        }
        for listed in &self.added.1 {
            table.insert(self.peer, listed.item(), |address| self.added.0.owns(address));
        }
    }
}
