//! Connects the member list of a locked mesh with the topology, the allocator and the store.
//!
//! The *gate* of the crate `weave-members` keeps the list, and decides about the connections of unlisted
//! keys. Its *view* is the list with this node's standing in it.
//!
//! The topology forgets a peer that the list no longer admits. Paths, sessions, names, groups and labels
//! exist only for peers that the topology knows, so they end with it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use weave_ipam::{Ipam, Membership};
use weave_members::{
    ChangeError, Dismissal, GateOutput, LocalPeer, MembersCommand, MembersView, MeshState, Proposal,
};
use weave_proto::PeerName;
use weave_proto::peer::members::{Change, ChangeOutcome, MemberRequest};
use weave_proto::peer::{Message, RoutedBody, Signer};
use weave_topology::{AdmittedKeys, Exclusion, LinkId, Topology};

use super::ControlPlane;
use crate::{Output, StoreOp};

/// Answers the questions of the gate about the mesh.
struct Modules<'a> {
    topology: &'a Topology,
    ipam: &'a Ipam,
}

impl MeshState for Modules<'_> {
    fn has_link(&self, peer: PeerName) -> bool {
        self.topology.link_to(peer).is_some()
    }

    fn is_reachable(&self, peer: PeerName) -> bool {
        self.topology.is_reachable(peer)
    }

    fn owners(&self) -> BTreeSet<PeerName> {
        self.ipam.ranges().into_keys().collect()
    }
}

pub(super) fn local_peer(config: &weave_topology::Config) -> LocalPeer {
    let nickname = config.nickname.clone();
    let signer = Arc::clone(&config.signer);
    LocalPeer { name: config.name, key: config.key, nickname, signer }
}

const fn exclusion(dismissal: Dismissal) -> Exclusion {
    match dismissal {
        Dismissal::Denied(denial) => Exclusion::Denied(denial),
        Dismissal::Undecided(text) => Exclusion::Undecided(text),
    }
}

/// Returns the keys with which the topology may have links.
fn admitted_keys(view: &MembersView) -> AdmittedKeys {
    match &view.list {
        Some(list) if list.locked.value => AdmittedKeys::Listed(Arc::clone(list)),
        // This node trusts an admin key, and waits for its first list.
        None if view.admin_key.is_some() => AdmittedKeys::None,
        Some(_) | None => AdmittedKeys::All,
    }
}

/// Returns what the allocator must know about the members. It is empty unless the mesh is locked.
fn membership(view: &MembersView) -> Membership {
    match &view.list {
        Some(list) if list.locked.value => Membership {
            members: list.members.iter().map(|member| member.name).collect(),
            revoked: list.revoked.iter().map(|peer| peer.name).collect(),
            // A restored list may lack members, whose addresses a removal would take.
            is_admin: view.is_admin && !view.is_restored,
            is_restored: view.is_restored,
        },
        Some(_) | None => Membership::default(),
    }
}

impl ControlPlane {
    /// Returns what this node knows about the members. [`Output::Members`] reports the same once it is
    /// stored.
    pub const fn members(&self) -> &MembersView {
        self.gate.view()
    }

    /// Sets the time of day, which runs on with `now` until the next call. Only the admin node reads it.
    pub const fn set_wall_clock(&mut self, unix_seconds: u64, now: Instant) {
        self.gate.set_wall_clock(unix_seconds, now);
    }

    /// Sets the admin key that this node has.
    pub fn set_admin_signer(&mut self, signer: Option<Arc<dyn Signer>>, now: Instant) {
        self.gate.set_admin_signer(signer);
        self.run_until_idle(now);
    }

    /// Signs a list with this change. The next outputs store and publish it.
    ///
    /// # Errors
    /// Returns an error if this node may not make the change, or the list does not allow it.
    pub fn change_members(&mut self, change: Change, now: Instant) -> Result<ChangeOutcome, ChangeError> {
        let result = self.gate.change(change, now);
        self.run_until_idle(now);
        result
    }

    /// Returns the state after a command, which the caller must store. `signer` replaces this node's admin
    /// key.
    ///
    /// # Errors
    /// As [`Self::change_members`], or if the policies are invalid.
    pub fn propose_members(
        &mut self,
        command: MembersCommand,
        signer: Option<Arc<dyn Signer>>,
        now: Instant,
    ) -> Result<Proposal, ChangeError> {
        self.gate.propose(command, signer, now)
    }

    /// Puts the stored proposal in force. `None` drops the proposal.
    pub fn conclude_members(&mut self, stored: Option<Proposal>, now: Instant) {
        match stored {
            Some(proposal) => self.gate.commit_proposal(proposal),
            None => self.gate.end_proposal(),
        }
        self.run_until_idle(now);
    }

    /// Asks the admin node to drop this member. [`MembersView::refusal`] shows when it has.
    pub fn leave_members(&mut self, request: MemberRequest, now: Instant) {
        self.gate.leave(request, now);
        self.run_until_idle(now);
    }

    /// Updates the gate, and performs its outputs. Returns whether there were any.
    pub(super) fn update_gate(&mut self, now: Instant) -> bool {
        let has_outputs = self.gate.update(&Modules { topology: &self.topology, ipam: &self.ipam }, now);
        while let Some(output) = self.gate.poll_output() {
            match output {
                GateOutput::StoreLists(lists) => self.persist(StoreOp::Members(lists)),
                GateOutput::StorePolicies(bundle) => self.persist(StoreOp::Policies(bundle)),
                GateOutput::View(view) => self.enforce(view, now),
                GateOutput::Send(id, message) => {
                    self.outputs
                        .push_back(Output::Send { link: LinkId(id.0), message: Message::Members(message) });
                }
                GateOutput::Route(to, message) => {
                    self.topology.send_routed(to, RoutedBody::Admission(message))
                }
                GateOutput::Refuse(id, dismissal) => {
                    self.topology.refuse_held(LinkId(id.0), exclusion(dismissal), now);
                }
            }
        }
        has_outputs
    }

    /// Passes a new view to the topology and the allocator, and outputs it.
    fn enforce(&mut self, view: MembersView, now: Instant) {
        let unlisted = self.topology.set_admitted(admitted_keys(&view), now);
        if !unlisted.is_empty() {
            self.persist(StoreOp::ForgetPeers(unlisted));
            self.unpublished.note_urgent();
        }

        self.ipam.handle_membership(membership(&view), now);
        self.outputs.push_back(Output::Members(view));
    }
}

#[cfg(test)]
mod tests;
