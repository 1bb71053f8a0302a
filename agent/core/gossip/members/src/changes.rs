//! Applies the changes of the admin node to a list.
//!
//! Each new entry or value gets a [stamp](crate::stamps), by which lists are merged.
//!
//! `invitations` opens and ends invitations, and `grants` carries out the requests of nodes.

mod grants;
mod invitations;

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::peer::members::{
    Change, ChangeOutcome, EndReason, InvitationId, MAX_HISTORY, MAX_INVITATIONS, Member, MemberAction,
    MemberList, MemberRequest, RevokedPeer, SeenStamps, Stamp, Stamped,
};
use weave_proto::{Nickname, PeerKey, PeerName};

use crate::admin::{Admin, check_admin_node};
use crate::error::ChangeError;
use crate::requests::denial_for;
use crate::stamps::{STAMP_CLOCK_START, limit_writers, next_stamp};

/// The highest stamp number of a value that a new admin key has inherited from the former one.
/// [`Draft::renumber_stamps`] gives the numbers from 1 to the admin node, the lock, the settings and the
/// policies. A value with a higher number was set with the new key.
pub(crate) const LAST_INHERITED_NUMBER: u64 = 4;

/// A copy of the list during one change. It is dropped if the change fails.
pub(crate) struct Draft<'a> {
    list: MemberList,
    admin: &'a Admin,
    /// In seconds since 1970.
    now: u64,
    /// The peers that this change has revoked, or has not admitted because they were revoked before.
    revoked: BTreeSet<PeerName>,
    /// The invitations that this change has cancelled.
    cancelled: Vec<InvitationId>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(list: MemberList, admin: &'a Admin, now: u64) -> Self {
        Self { list, admin, now, revoked: BTreeSet::new(), cancelled: Vec::new() }
    }

    /// Ends the expired invitations, and applies the change. After an error, the draft must be dropped.
    pub(crate) fn apply(&mut self, change: Change) -> Result<(), ChangeError> {
        self.authorize(&change)?;
        let now = self.now;
        self.end_invitations(EndReason::Expired, |open| open.expires_at <= now);
        if needs_locked_mesh(&change) && !self.list.locked.value {
            return Err(ChangeError::NotLocked);
        }

        match change {
            Change::Lock { peers, settings } => {
                self.lock(peers)?;
                self.change_settings(settings)?;
            }
            Change::NewKey => self.replace_key(),
            Change::TakeOver => self.list.admin_node = self.stamped(self.admin.name()),
            Change::ForgetRevoked { in_ring } => self.forget_revoked(&in_ring),
            Change::Request(request) => self.grant(request)?,
            // It only asks for what every change does: ending expired invitations, and signing the merge.
            Change::Refresh => {}
            Change::Unlock => {
                self.list.locked = self.stamped(false);
                self.end_invitations(EndReason::Cancelled, |_| true);
            }
            Change::Invite { key, lifetime_secs, uses } => self.invite(key, lifetime_secs, uses)?,
            Change::Cancel(id) => self.cancel(id)?,
            Change::Revoke { peers, keep_invitation } => {
                let joined_with = self.revoke(peers.into_iter().collect())?;
                if !keep_invitation {
                    self.end_invitations(EndReason::Cancelled, |open| joined_with.contains(&open.id()));
                }
            }
            Change::Set(settings) => self.change_settings(settings)?,
            Change::Policies(hash) if hash == self.list.policies.value => {}
            Change::Policies(hash) => self.list.policies = self.stamped(hash),
        }
        Ok(())
    }

    pub(crate) const fn list(&self) -> &MemberList {
        &self.list
    }

    /// Replaces all settings, and returns their new stamp.
    pub(crate) fn replace_settings(&mut self, values: BTreeMap<String, String>) -> Stamp {
        self.list.settings = self.stamped(values);
        self.list.settings.stamp
    }

    /// Gives a new stamp to the settings or the policies if the change sets them, even to their present
    /// value.
    pub(crate) fn restamp(&mut self, change: &Change) {
        if let Change::Set(_) = change {
            self.list.settings.stamp = self.next_stamp();
        } else if let Change::Policies(_) = change {
            self.list.policies.stamp = self.next_stamp();
        }
    }

    /// Brings the list within its limits, marks this node as a holder of the admin key, and returns the list.
    ///
    /// `signed` is the signed list from which the draft was copied, or `None` for a first list or a merge. A
    /// result that differs from it is new, and gets a new version.
    pub(crate) fn finish(
        mut self,
        signed: Option<&MemberList>,
    ) -> Result<(MemberList, ChangeOutcome), ChangeError> {
        self.drop_surplus_invitations();
        let Self { mut list, admin, revoked, cancelled, now } = self;
        if let Some(own) = list.members.iter_mut().find(|member| member.key == admin.node) {
            own.has_admin_key = true;
        }

        let is_new = signed != Some(&list);
        if is_new {
            // A change that only removes entries needs a version too.
            next_stamp(&mut list.seen, admin.writer, now);
        }
        limit_writers(&mut list.seen);
        if !list.is_valid() {
            return Err(ChangeError::ListTooLarge);
        }

        let revoked = list.revoked.iter().filter(|peer| revoked.contains(&peer.name)).cloned().collect();
        let outcome = ChangeOutcome { version: list.version(), is_new, revoked, cancelled };
        Ok((list, outcome))
    }

    /// Ends the invitations that are used up or exceed the limit, and forgets the oldest ended ones.
    fn drop_surplus_invitations(&mut self) {
        self.end_invitations(EndReason::Used, |open| open.used >= open.uses);
        // Only a merge can have too many invitations.
        if let Some(first_excess) = self.list.invitations.get(MAX_INVITATIONS).copied() {
            self.end_invitations(EndReason::Cancelled, |open| open.stamp >= first_excess.stamp);
        }
        let forgotten = self.list.ended.len().saturating_sub(MAX_HISTORY);
        self.list.ended.drain(..forgotten);
    }

    /// Returns an error unless this node may make the change with its admin key.
    fn authorize(&self, change: &Change) -> Result<(), ChangeError> {
        let list = &self.list;
        let admin = self.admin;
        // Any node may sign with a new key, because only the nodes that trust this key accept the list.
        if *change == Change::NewKey {
            return if admin.key == list.admin_key { Err(ChangeError::SameKey) } else { Ok(()) };
        }

        let node = self.acting_key(change);
        let name = admin.signer.name_of(&node);
        // A take-over is how another member with the admin key becomes the admin node.
        if *change != Change::TakeOver {
            check_admin_node(list, name)?;
        }
        if admin.key != list.admin_key {
            return Err(ChangeError::WrongKey(list.admin_key));
        }
        if list.admits(name, &node) {
            Ok(())
        } else {
            Err(ChangeError::AuthorNotMember(denial_for(list, name)))
        }
    }

    /// Returns the peer key in whose name this node makes a change. The admin node's own successor is no
    /// member yet, and acts in the name of its former key.
    fn acting_key(&self, change: &Change) -> PeerKey {
        let Change::Request(MemberRequest { action, signature }) = change else { return self.admin.node };
        let is_own_succession = *action == MemberAction::Succeed { key: self.admin.node };
        if is_own_succession && self.list.member(self.admin.name()).is_none() {
            signature.key
        } else {
            self.admin.node
        }
    }

    fn next_stamp(&mut self) -> Stamp {
        next_stamp(&mut self.list.seen, self.admin.writer, self.now)
    }

    fn stamped<T>(&mut self, value: T) -> Stamped<T> {
        Stamped { stamp: self.next_stamp(), value }
    }

    /// Locks the mesh. Its members are this node and the `peers`, except the revoked ones.
    fn lock(&mut self, peers: Vec<(PeerKey, Nickname)>) -> Result<(), ChangeError> {
        if self.list.locked.value {
            return Err(ChangeError::AlreadyLocked);
        }
        self.list.locked = self.stamped(true);

        let peers: BTreeMap<_, _> = peers.into_iter().collect();
        self.list.members.retain(|member| peers.contains_key(&member.key) || member.key == self.admin.node);
        self.add_own_node();

        for (key, nickname) in peers {
            let name = self.admin.signer.name_of(&key);
            if self.list.is_revoked(name) {
                self.revoked.insert(name);
            } else {
                self.add_member(key, nickname, None);
            }
        }
        Ok(())
    }

    /// Makes this node a member, even if it was revoked: the admin node of a locked mesh must be one.
    fn add_own_node(&mut self) {
        let name = self.admin.name();
        self.list.revoked.retain(|peer| peer.name != name);
        self.add_member(self.admin.node, self.admin.nickname.clone(), None);
    }

    /// Adds a member, unless one has its name.
    fn add_member(&mut self, key: PeerKey, nickname: Nickname, invitation: Option<InvitationId>) {
        let name = self.admin.signer.name_of(&key);
        if let Err(index) = self.list.members.binary_search_by_key(&name, |member| member.name) {
            let stamp = self.next_stamp();
            let admitted_at = self.now;
            let member = Member {
                stamp,
                generation: 0,
                name,
                key,
                nickname,
                admitted_at,
                invitation,
                predecessor: None,
                has_admin_key: false,
            };
            self.list.members.insert(index, member);
        }
    }

    /// Makes this node the admin node, with its new admin key.
    fn replace_key(&mut self) {
        // Each invitation contains the former admin key, so its node would refuse the list.
        self.end_invitations(EndReason::Cancelled, |_| true);
        self.add_own_node();

        let list = &mut self.list;
        list.admin_key = self.admin.key;
        list.admin_node.value = self.admin.name();
        for member in &mut list.members {
            member.has_admin_key = false;
        }

        self.renumber_stamps();
    }

    /// Counts the stamps from the start, because a thief of the former key may have used up the numbers. The
    /// first four are those up to [`LAST_INHERITED_NUMBER`].
    fn renumber_stamps(&mut self) {
        let list = &mut self.list;
        list.seen = SeenStamps::default();
        let mut stamps = vec![
            &mut list.admin_node.stamp,
            &mut list.locked.stamp,
            &mut list.settings.stamp,
            &mut list.policies.stamp,
        ];
        stamps.extend(list.members.iter_mut().map(|member| &mut member.stamp));
        stamps.extend(list.ended.iter_mut().map(|ended| &mut ended.stamp));
        stamps.extend(list.revoked.iter_mut().map(|peer| &mut peer.stamp));
        for stamp in stamps {
            *stamp = next_stamp(&mut list.seen, self.admin.writer, STAMP_CLOCK_START);
        }
    }

    /// Changes settings. An empty value removes its key.
    fn change_settings(&mut self, changes: BTreeMap<String, String>) -> Result<(), ChangeError> {
        let mut settings = self.list.settings.value.clone();
        settings.extend(changes);
        settings.retain(|_, value| !value.is_empty());
        if settings != self.list.settings.value {
            self.list.settings = self.stamped(settings);
        }
        if self.list.has_valid_settings() { Ok(()) } else { Err(ChangeError::SettingsTooLarge) }
    }

    /// Revokes peers. Returns the invitations with which they have joined.
    fn revoke(&mut self, names: BTreeSet<PeerName>) -> Result<BTreeSet<InvitationId>, ChangeError> {
        let mut nicknames: BTreeMap<_, _> = names.iter().map(|name| (*name, None)).collect();
        let mut invitations = BTreeSet::new();
        // A member may have replaced its key while the operator confirmed the command.
        let is_named = |member: &mut Member| {
            names.contains(&member.name) || member.predecessor.is_some_and(|name| names.contains(&name))
        };
        for member in self.list.members.extract_if(.., is_named) {
            invitations.extend(member.invitation);
            nicknames.insert(member.name, Some(member.nickname));
        }
        if nicknames.contains_key(&self.admin.name()) {
            return Err(ChangeError::RevokesAdminNode);
        }

        for (name, nickname) in nicknames {
            self.revoked.insert(name);
            if !self.list.is_revoked(name) {
                let stamp = self.next_stamp();
                self.list.revoked.push(RevokedPeer { stamp, name, nickname, revoked_at: self.now });
            }
        }

        Ok(invitations)
    }

    /// Keeps only the newest [`MAX_HISTORY`] revoked peers, and those that the ring still has.
    fn forget_revoked(&mut self, in_ring: &BTreeSet<PeerName>) {
        let mut gone = self.list.revoked.iter().filter(|peer| !in_ring.contains(&peer.name));
        if let Some(newest_excess) = gone.nth_back(MAX_HISTORY).map(|peer| peer.stamp) {
            self.list.revoked.retain(|peer| peer.stamp > newest_excess || in_ring.contains(&peer.name));
        }
    }
}

/// Returns whether a change is refused while the mesh is unlocked.
const fn needs_locked_mesh(change: &Change) -> bool {
    match change {
        Change::Unlock
        | Change::Invite { .. }
        | Change::Cancel(_)
        | Change::Revoke { .. }
        | Change::Set(_)
        | Change::Policies(_) => true,
        Change::Lock { .. }
        | Change::NewKey
        | Change::TakeOver
        | Change::ForgetRevoked { .. }
        | Change::Request(_)
        | Change::Refresh => false,
    }
}
