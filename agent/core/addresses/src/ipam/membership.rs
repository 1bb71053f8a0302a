//! Frees the addresses of the revoked members of a locked mesh.
//!
//! A *locked* mesh admits only the peers on a member list, which its *admin node* signs (docs/adr/0032). The
//! [universe](crate::universe) describes voters, heirs, and when an owner is away.
//!
//! The admin node requests the removal of revoked members as `weave rmpeer` does, and so becomes their heir.
//! The request follows from the member list and the ring, so it is made again after a restart, and by a new
//! admin node. The voters do not look at the list.
//!
//! An owner that the list merely lacks is never removed, because the list may be an old one. The ring may be
//! an old one, too, in which all other voters are revoked. The admin node would then decide alone, and fork
//! the ring. So after a start, it first compares its ring with that of another member.

use std::collections::BTreeSet;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::local::cni::AttachmentKey;

use super::{Ipam, Phase};

/// What the allocator needs of the member list. The default is a mesh that is not locked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// The admitted peers.
    pub members: BTreeSet<PeerName>,
    /// The peers that the list names as revoked.
    pub revoked: BTreeSet<PeerName>,
    /// Whether this peer is the admin node.
    pub is_admin: bool,
    /// True from the restore of a backup until `weave admin accept`. This peer may have given away any of its
    /// addresses since the backup.
    pub is_restored: bool,
}

impl Membership {
    /// Returns true if the mesh is locked. Only then does it have members.
    fn is_locked(&self) -> bool {
        !self.members.is_empty()
    }
}

impl Ipam {
    /// Sets the members of a locked mesh.
    pub fn handle_membership(&mut self, membership: Membership, now: Instant) {
        if self.membership == membership {
            return;
        }
        if membership.is_restored {
            self.catch_up.doubt_ring();
        }
        // The operator can accept the restore before another member's ring has arrived. So this peer
        // waits for the ring before it gives out addresses again.
        let was_restored = self.membership.is_restored;
        if was_restored && self.catch_up.may_have_old_ring() {
            self.catch_up.await_state(now);
        }
        self.membership = membership;
        self.must_review_owners = true;
        self.process(now);
    }

    /// Returns the revoked peers whose addresses are not freed yet.
    pub fn revoked_owners(&self) -> BTreeSet<PeerName> {
        let Some(founded) = self.founded() else { return BTreeSet::new() };
        &self.membership.revoked & founded.ring.owners()
    }

    /// Returns the owners in a locked mesh that are away, and neither members nor revoked.
    pub fn unlisted_owners(&self) -> BTreeSet<PeerName> {
        let Membership { members, revoked, .. } = &self.membership;
        let Some(founded) = self.founded() else { return BTreeSet::new() };
        if !self.membership.is_locked() {
            return BTreeSet::new();
        }

        let mut unlisted = founded.ring.owners() - members;
        unlisted.retain(|owner| !revoked.contains(owner) && founded.presence.is_away(*owner));
        unlisted
    }

    /// Returns the peers whose absence keeps the addresses of [`Self::revoked_owners`] from being freed.
    pub fn awaited_for_freeing(&self) -> BTreeSet<PeerName> {
        let Some(founded) = self.founded() else { return BTreeSet::new() };
        let revoked = self.revoked_owners();
        // Until a revoked owner is away, no vote is due, and this peer may still be connecting.
        if !revoked.iter().any(|owner| founded.presence.is_away(*owner)) {
            return BTreeSet::new();
        }

        let mut awaited = &self.absent_newcomers() | &founded.awaited_for_removal(&revoked);
        // The vote could begin, but the admin node must first compare its ring with that of any member.
        if self.catch_up.may_have_old_ring() && self.membership.is_admin && awaited.is_empty() {
            awaited.extend(self.membership.members.iter().filter(|member| !self.reaches(**member)));
        }
        awaited
    }

    /// Returns whether a restore keeps this peer from giving out addresses. The bridge needs the node's own
    /// address, [`AttachmentKey::expose`], so the restriction begins only once that is allocated.
    pub(super) fn awaits_accept(&self) -> bool {
        self.membership.is_restored && self.allocations.by_key.contains_key(&AttachmentKey::expose())
    }

    /// Notes that a neighbour has no later ring. The next step makes the requests that have waited for that.
    pub(super) fn note_current_ring(&mut self) {
        if self.catch_up.may_have_old_ring() {
            self.catch_up.confirm_ring();
            self.must_review_owners = true;
        }
    }

    /// Requests the removal of the revoked owners, if this peer is the admin node.
    pub(super) fn request_removal_of_revoked(&mut self) {
        let mut revoked = self.revoked_owners();
        revoked.retain(|owner| !self.reaches(*owner));
        let may_inherit = self.membership.is_admin && self.heir.is_none() && self.departure.is_none();
        // A sole member has no other ring to compare its own with.
        let awaits_ring = self.catch_up.may_have_old_ring() && self.membership.members.len() > 1;
        if !may_inherit || awaits_ring || revoked.is_empty() || !self.absent_newcomers().is_empty() {
            return;
        }

        let Phase::Founded(founded) = &mut self.phase else { return };
        for owner in revoked {
            founded.request_removal(owner);
        }
    }

    /// Returns the members out of reach that own nothing in this peer's ring. No majority counts them. But
    /// they may have got all their addresses from a revoked peer, and would lose them by its removal.
    fn absent_newcomers(&self) -> BTreeSet<PeerName> {
        let Some(founded) = self.founded() else { return BTreeSet::new() };
        let removed = founded.removed();
        let mut newcomers = &self.membership.members - founded.ring.owners();
        newcomers.retain(|member| !self.reaches(*member) && !removed.contains_key(member));
        newcomers
    }
}
