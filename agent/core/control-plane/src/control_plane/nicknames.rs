//! Finds the *nicknames* of peers: the host names by which the operator knows them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_proto::{Nickname, PeerName};

use super::ControlPlane;

impl ControlPlane {
    /// Returns the nicknames of all nodes by their own addresses. An unreachable peer is left out if a
    /// reachable one has its address or its nickname, because that is usually its successor. In a
    /// locked mesh, no node takes a nickname from the reachable member that was first admitted with it.
    pub fn nicknames_by_address(&self) -> BTreeMap<IpAddr, Nickname> {
        let taken: BTreeSet<&str> = self.reachable_peers().map(|peer| peer.nickname.as_str()).collect();
        let all = self.topology.peers().map(|peer| peer.advertisement);
        let unreachable = all.filter(|peer| !taken.contains(peer.nickname.as_str()));

        // Reachable peers come last, so they replace others with the same address.
        let mut nicknames = BTreeMap::new();
        let holders = self.first_holders();
        for peer in unreachable.chain(self.reachable_peers()) {
            let holder = holders.get(&peer.nickname.as_str().to_ascii_lowercase());
            if let Some(address) = peer.overlay
                && holder.is_none_or(|&holder| holder == peer.name)
            {
                nicknames.insert(address, peer.nickname.clone());
            }
        }
        nicknames
    }

    /// Returns the earliest reachable member that still has the nickname of its admission, by that nickname in
    /// lower case. Empty unless the mesh is locked.
    fn first_holders(&self) -> BTreeMap<String, PeerName> {
        let Some(list) = self.members().list.as_ref().filter(|list| list.locked.value) else {
            return BTreeMap::new();
        };
        let present = BTreeMap::from_iter(self.reachable_peers().map(|peer| (peer.name, &peer.nickname)));
        let mut members =
            Vec::from_iter(list.members.iter().filter(|it| present.get(&it.name) == Some(&&it.nickname)));
        members.sort_by_key(|member| (member.admitted_at, member.stamp));

        let mut holders = BTreeMap::new();
        for member in members {
            holders.entry(member.nickname.as_str().to_ascii_lowercase()).or_insert(member.name);
        }
        holders
    }

    /// Returns the nickname that each known peer advertises.
    pub fn nicknames(&self) -> impl Iterator<Item = (PeerName, &Nickname)> {
        self.topology.peers().map(|peer| (peer.advertisement.name, &peer.advertisement.nickname))
    }

    /// Returns a peer's nickname, from the first source that has one: its advertisement, the saved peers, the
    /// machines outside the cluster, or the revoked members.
    pub(crate) fn nickname(&self, peer: PeerName) -> Option<Nickname> {
        if let Some(view) = self.topology.peer(peer) {
            return Some(view.advertisement.nickname.clone());
        }
        if let Some(saved) = self.topology.known_peer(peer) {
            return Some(saved.nickname.clone());
        }
        if let Some(nickname) = self.outside.nickname(peer) {
            return Some(nickname);
        }
        let list = self.members().list.as_ref()?;
        list.revoked.iter().find(|revoked| revoked.name == peer)?.nickname.clone()
    }
}
