//! Simulates the operator of a locked mesh, and the keys that agents keep next to their stores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_members::{ChangeError, MembersConfig, MembersView, sign_request};
use weave_proto::peer::members::{Change, ChangeOutcome, MemberAction, MemberList};
use weave_proto::{Nickname, PeerKey, PeerName};
use weave_simnet::Named;

use super::{Machine, NodeIndex, World, key, name};

/// No machine has this index. Its first key is the admin key, and the later ones are invitations.
const OPERATOR: NodeIndex = 60_000;
const INVITATION_LIFETIME_SECS: u64 = 86_400;

fn admin_key() -> PeerKey {
    key(OPERATOR, 0)
}

pub(super) fn nickname(node: NodeIndex) -> Nickname {
    Nickname::lossy(&format!("node{node}"))
}

impl Machine {
    pub(super) fn members_config(&self) -> MembersConfig {
        MembersConfig {
            is_enabled: true,
            saved: self.disk.members.clone(),
            policies: self.disk.policies.clone(),
            admin: if self.disk.has_admin_key { Some(Arc::new(Named(name(&admin_key())))) } else { None },
            request: self.disk.request.clone(),
        }
    }

    pub(super) fn note_revocations(&mut self, view: &MembersView) {
        let revoked = view.list.iter().flat_map(|list| &list.revoked);
        self.disk.known_revocations.extend(revoked.map(|peer| peer.name));
    }

    /// Replaces the key of a removed peer. The old key signs the new one, which matters only in a locked mesh.
    pub(super) fn take_successor_key(&mut self, key: PeerKey) {
        self.disk.request = Some(sign_request(MemberAction::Succeed { key }, &Named(name(&self.key))));
        self.key = key;
    }
}

impl World {
    /// Returns the member list on which a running agent acts.
    pub fn member_list(&self, at: NodeIndex) -> Option<&MemberList> {
        self.control_plane(at)?.members().list.as_deref()
    }

    /// Copies the admin key to a machine.
    pub fn give_admin_key(&mut self, at: NodeIndex) {
        self.machines[at].disk.has_admin_key = true;
        let signer = self.machines[at].members_config().admin;
        self.drive(at, |control_plane, now| control_plane.set_admin_signer(signer, now));
    }

    /// Lets an agent change the list. Returns `None` if it does not run.
    pub fn change_members(
        &mut self,
        at: NodeIndex,
        change: Change,
    ) -> Option<Result<ChangeOutcome, ChangeError>> {
        let mut result = None;
        self.drive(at, |control_plane, now| result = Some(control_plane.change_members(change, now)));
        result
    }

    /// Locks the mesh with all running agents as its members.
    ///
    /// # Panics
    /// Panics if the agent refuses that.
    pub fn lock(&mut self, admin: NodeIndex) {
        let others = self.nodes().filter(|&node| node != admin && self.control_plane(node).is_some());
        let peers = others.map(|node| (self.machines[node].key, nickname(node))).collect();
        self.give_admin_key(admin);
        let result = self.change_members(admin, Change::Lock { peers, settings: BTreeMap::new() });
        assert!(matches!(result, Some(Ok(_))), "{result:?}");
    }

    /// Opens an invitation for one node, and returns its key. `None` if the agent does not run, or refuses.
    pub fn invite(&mut self, admin: NodeIndex) -> Option<PeerKey> {
        self.invitations += 1;
        let key = key(OPERATOR, self.invitations);
        self.change_members(admin, Change::Invite { key, lifetime_secs: INVITATION_LIFETIME_SECS, uses: 1 })?
            .ok()?;
        Some(key)
    }

    /// Starts a machine with an invitation.
    pub fn start_invited(&mut self, at: NodeIndex, invitation: &PeerKey) {
        let machine = &mut self.machines[at];
        let action = MemberAction::Join { key: machine.key, nickname: nickname(at) };
        machine.disk.request = Some(sign_request(action, &Named(name(invitation))));
        machine.disk.members.admin_key = Some(admin_key());
        self.start(at);
    }

    /// Returns the peers for which an agent has a link, an advertisement, names, keys, a route or a VXLAN source.
    pub fn accepted_peers(&self, at: NodeIndex) -> BTreeSet<PeerName> {
        let Some(agent) = &self.machines[at].agent else { return BTreeSet::new() };
        let topology = agent.control_plane.topology();
        let mut peers: BTreeSet<_> = topology.links().map(|(peer, _)| peer).collect();
        peers.extend(topology.peers().map(|peer| peer.advertisement.name));
        peers.extend(agent.directory.keys());
        peers.extend(agent.unlinked.iter().map(|peer| peer.name));
        if let Some(snapshot) = &agent.snapshot {
            peers.extend(snapshot.table.routes.iter().map(|route| route.peer));
            peers.extend(snapshot.table.relay_routes.iter().map(|route| route.peer));
            peers.extend(snapshot.table.vteps.iter().map(|vtep| vtep.peer));
        }
        peers.remove(&self.name_of(at));
        peers
    }
}
