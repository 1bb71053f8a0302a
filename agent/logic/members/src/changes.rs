//! Applies the changes of the admin node to a list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_proto::peer::Signer;
use weave_proto::peer::members::{
    Change, ChangeOutcome, Denial, EndReason, EndedInvitation, Invitation, InvitationId, MAX_HISTORY,
    MAX_INVITATIONS, MAX_WRITERS, Member, MemberAction, MemberList, MemberRequest, RevokedPeer, SeenStamps,
    Stamp, Stamped,
};
use weave_proto::{Nickname, PeerKey, PeerName};

use crate::error::ChangeError;
use crate::requests::{RequestState, check_request, denial_for};

/// How far the clock may be before the creation of an invitation, in seconds. A clock that was set back further would
/// prolong the invitation. Smaller steps are ordinary corrections.
const MAX_CLOCK_STEP_SECS: u64 = 300;

/// A node with an admin key.
#[derive(Debug, Clone)]
pub struct Admin {
    /// Signs with the admin key.
    pub signer: Arc<dyn Signer>,
    /// The public key of `signer`.
    pub key: PeerKey,
    /// A random number per start of the agent. With it, a node that is restored from a backup never repeats a stamp.
    pub writer: u64,
    /// This node's peer key.
    pub node: PeerKey,
    /// This node's nickname.
    pub nickname: Nickname,
}

impl Admin {
    fn name(&self) -> PeerName {
        self.signer.name_of(&self.node)
    }

    /// Returns the list of a mesh that was never locked.
    pub(crate) fn empty_list(&self) -> MemberList {
        MemberList {
            admin_key: self.key,
            seen: SeenStamps::default(),
            admin_node: Stamped { stamp: Stamp::default(), value: self.name() },
            locked: Stamped::default(),
            members: Vec::new(),
            invitations: Vec::new(),
            ended: Vec::new(),
            revoked: Vec::new(),
            settings: Stamped::default(),
            policies: Stamped::default(),
        }
    }
}

pub(crate) fn check_admin_node(list: &MemberList, node: PeerName) -> Result<(), ChangeError> {
    let admin_node = list.admin_node.value;
    match list.member(admin_node) {
        _ if admin_node == node => Ok(()),
        Some(member) => Err(ChangeError::NotAdminNode(member.nickname.to_string())),
        None if list.locked.value => Err(ChangeError::AdminNodeGone),
        None => Err(ChangeError::NotAdminNode(admin_node.to_string())),
    }
}

/// The number of the policies' stamp in the first list of a new admin key. The lock and the settings have lower ones.
pub(crate) const LAST_INHERITED_NUMBER: u64 = 4;

/// The start of 2026. Counted from there, a stamp's number takes four bytes until 2034, and eight afterwards.
const STAMP_CLOCK_START: u64 = 1_767_225_600;
/// The clock must count faster than changes do. A command takes about three stamps.
const STAMPS_PER_SECOND: u64 = 16;

/// Returns a stamp above all seen ones, and adds it to them.
///
/// A new writer starts at the time `now`, above the changes that a restored node has lost. A known writer only counts on: the
/// snapshot of a running machine repeats it, and a jump would claim that it has seen those changes.
fn next_stamp(seen: &mut SeenStamps, writer: u64, now: u64) -> Stamp {
    let by_clock = now.saturating_sub(STAMP_CLOCK_START).saturating_mul(STAMPS_PER_SECOND);
    let lowest = if seen.writers.contains_key(&writer) { 0 } else { by_clock };
    let number = seen.latest().number.saturating_add(1).max(lowest);
    seen.writers.insert(writer, number);
    Stamp { number, writer }
}

/// A copy of the list during one change. It is dropped if the change fails.
pub(crate) struct Draft<'a> {
    list: MemberList,
    admin: &'a Admin,
    now: u64,
    revoked: BTreeSet<PeerName>,
    cancelled: Vec<InvitationId>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(list: MemberList, admin: &'a Admin, now: u64) -> Self {
        Self { list, admin, now, revoked: BTreeSet::new(), cancelled: Vec::new() }
    }

    pub(crate) fn apply(&mut self, change: Change) -> Result<(), ChangeError> {
        self.authorize(&change)?;
        let now = self.now;
        self.end_invitations(EndReason::Expired, |open| open.expires_at <= now);
        match change {
            Change::Lock { peers, settings } => {
                self.lock(peers)?;
                self.set(settings)?;
            }
            Change::NewKey => self.replace_key(),
            Change::TakeOver => self.list.admin_node = self.stamped(self.admin.name()),
            Change::ForgetRevoked { in_ring } => self.forget_revoked(&in_ring),
            Change::Request(request) => self.grant(request)?,
            Change::Refresh => {}
            _ if !self.list.locked.value => return Err(ChangeError::NotLocked),
            Change::Unlock => {
                self.list.locked = self.stamped(false);
                self.end_invitations(EndReason::Cancelled, |_| true);
            }
            Change::Invite { key, lifetime_secs, uses } => self.invite(key, lifetime_secs, uses)?,
            Change::Cancel(id) => self.cancel(id)?,
            Change::Revoke { peers, keep_invitation } => {
                self.revoke(peers.into_iter().collect(), keep_invitation)?;
            }
            Change::Set(settings) => self.set(settings)?,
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

    /// Gives a new stamp to the value that a change names, even if that value stays.
    pub(crate) fn restamp(&mut self, change: &Change) {
        if let Change::Set(_) = change {
            self.list.settings.stamp = self.next_stamp();
        } else if let Change::Policies(_) = change {
            self.list.policies.stamp = self.next_stamp();
        }
    }

    /// Brings the list within its limits, and returns it. It is new unless it equals `signed`.
    pub(crate) fn finish(
        mut self,
        signed: Option<&MemberList>,
    ) -> Result<(MemberList, ChangeOutcome), ChangeError> {
        self.end_invitations(EndReason::Used, |open| open.used >= open.uses);
        // Only a merge can have too many invitations.
        if let Some(first_excess) = self.list.invitations.get(MAX_INVITATIONS).copied() {
            self.end_invitations(EndReason::Cancelled, |open| open.stamp >= first_excess.stamp);
        }
        let Self { mut list, admin, revoked, cancelled, now } = self;
        list.ended.drain(..list.ended.len().saturating_sub(MAX_HISTORY));
        if let Some(own) = list.members.iter_mut().find(|member| member.key == admin.node) {
            own.has_admin_key = true;
        }
        let is_new = signed != Some(&list);
        if is_new {
            // A change that only removes entries needs a version too.
            next_stamp(&mut list.seen, admin.writer, now);
        }
        let SeenStamps { floor, writers } = &mut list.seen;
        while writers.len() > MAX_WRITERS {
            *floor = writers.values().copied().min().unwrap_or(*floor);
            writers.retain(|_, number| *number > *floor);
        }
        if !list.is_valid() {
            return Err(ChangeError::ListTooLarge);
        }
        let revoked = list.revoked.iter().filter(|peer| revoked.contains(&peer.name)).cloned().collect();
        let outcome = ChangeOutcome { version: list.version(), is_new, revoked, cancelled };
        Ok((list, outcome))
    }

    fn authorize(&self, change: &Change) -> Result<(), ChangeError> {
        let list = &self.list;
        let admin = self.admin;
        if *change == Change::NewKey {
            return if admin.key == list.admin_key { Err(ChangeError::SameKey) } else { Ok(()) };
        }
        // The admin node's own successor acts in the name of its former key.
        let node = if let Change::Request(MemberRequest { action, signature }) = change
            && *action == (MemberAction::Succeed { key: admin.node })
            && list.member(admin.name()).is_none()
        {
            signature.key
        } else {
            admin.node
        };
        let name = admin.signer.name_of(&node);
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

    fn next_stamp(&mut self) -> Stamp {
        next_stamp(&mut self.list.seen, self.admin.writer, self.now)
    }

    fn stamped<T>(&mut self, value: T) -> Stamped<T> {
        Stamped { stamp: self.next_stamp(), value }
    }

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

    fn replace_key(&mut self) {
        // Each invitation contains the former admin key, so its node would refuse the list.
        self.end_invitations(EndReason::Cancelled, |_| true);
        self.add_own_node();
        let list = &mut self.list;
        list.admin_key = self.admin.key;
        list.admin_node.value = self.admin.name();
        list.members.iter_mut().for_each(|member| member.has_admin_key = false);
        // Count from the start, because a thief of the former key may have used up the numbers.
        list.seen = SeenStamps::default();
        let stamps = [
            &mut list.admin_node.stamp,
            &mut list.locked.stamp,
            &mut list.settings.stamp,
            &mut list.policies.stamp,
        ]
        .into_iter()
        .chain(list.members.iter_mut().map(|member| &mut member.stamp))
        .chain(list.ended.iter_mut().map(|ended| &mut ended.stamp))
        .chain(list.revoked.iter_mut().map(|peer| &mut peer.stamp));
        for stamp in stamps {
            *stamp = next_stamp(&mut list.seen, self.admin.writer, 0);
        }
    }

    fn set(&mut self, changes: BTreeMap<String, String>) -> Result<(), ChangeError> {
        let mut settings = self.list.settings.value.clone();
        settings.extend(changes);
        settings.retain(|_, value| !value.is_empty());
        if settings != self.list.settings.value {
            self.list.settings = self.stamped(settings);
        }
        if self.list.has_valid_settings() { Ok(()) } else { Err(ChangeError::SettingsTooLarge) }
    }

    fn invite(&mut self, key: PeerKey, lifetime_secs: u64, uses: u32) -> Result<(), ChangeError> {
        let id = InvitationId::from_key(&key);
        if lifetime_secs == 0 || uses == 0 {
            return Err(ChangeError::EmptyInvitation);
        }
        if self.list.invitations.len() >= MAX_INVITATIONS {
            return Err(ChangeError::TooManyInvitations);
        }
        if self.is_known_invitation(id) {
            return Err(ChangeError::DuplicateInvitation(id));
        }
        let stamp = self.next_stamp();
        let expires_at = self.now.saturating_add(lifetime_secs);
        self.list.invitations.push(Invitation {
            stamp,
            key,
            created_at: self.now,
            expires_at,
            uses,
            used: 0,
        });
        Ok(())
    }

    fn is_known_invitation(&self, id: InvitationId) -> bool {
        self.list.invitations.iter().any(|open| open.id() == id)
            || self.list.ended.iter().any(|ended| ended.id == id)
            || self.list.members.iter().any(|member| member.invitation == Some(id))
    }

    fn cancel(&mut self, id: InvitationId) -> Result<(), ChangeError> {
        self.end_invitations(EndReason::Cancelled, |open| open.id() == id);
        match self.list.ended.iter().find(|ended| ended.id == id) {
            Some(ended) if ended.reason != EndReason::Used => Ok(()),
            _ if self.is_known_invitation(id) => Err(ChangeError::InvitationUsed(id)),
            _ => Err(ChangeError::UnknownInvitation(id)),
        }
    }

    fn end_invitations(&mut self, reason: EndReason, has_ended: impl Fn(&Invitation) -> bool) {
        for invitation in self.list.invitations.extract_if(.., |open| has_ended(open)) {
            let stamp = next_stamp(&mut self.list.seen, self.admin.writer, self.now);
            let id = invitation.id();
            self.list.ended.push(EndedInvitation { stamp, id, reason, ended_at: self.now });
            if reason == EndReason::Cancelled {
                self.cancelled.push(id);
            }
        }
    }

    fn grant(&mut self, request: MemberRequest) -> Result<(), Denial> {
        if check_request(&self.list, &request, &*self.admin.signer)? == RequestState::Fulfilled {
            return Ok(());
        }
        let signer = request.signature.key;
        match request.action {
            MemberAction::Join { key, nickname } => {
                let invitation = self.list.invitations.iter_mut().find(|open| open.key == signer);
                let invitation = invitation.ok_or(Denial::InvitationUnknown)?;
                if invitation.created_at.saturating_sub(self.now) > MAX_CLOCK_STEP_SECS {
                    return Err(Denial::ClockBehind);
                }
                invitation.used += 1;
                self.add_member(key, nickname, Some(InvitationId::from_key(&signer)));
            }
            MemberAction::Succeed { key } => {
                let member = self.list.members.iter_mut().find(|member| member.key == signer);
                let member = member.ok_or(Denial::NotMember)?;
                let former = member.name;
                let name = self.admin.signer.name_of(&key);
                (member.name, member.key, member.predecessor) = (name, key, Some(former));
                member.generation = member.generation.saturating_add(1);
                self.list.members.sort_by_key(|member| member.name);
                if self.list.admin_node.value == former {
                    self.list.admin_node = self.stamped(name);
                }
            }
            MemberAction::Leave => self.list.members.retain(|member| member.key != signer),
        }
        Ok(())
    }

    fn revoke(&mut self, names: BTreeSet<PeerName>, keep_invitation: bool) -> Result<(), ChangeError> {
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
        if !keep_invitation {
            self.end_invitations(EndReason::Cancelled, |open| invitations.contains(&open.id()));
        }
        Ok(())
    }

    fn forget_revoked(&mut self, in_ring: &BTreeSet<PeerName>) {
        let mut gone = self.list.revoked.iter().filter(|peer| !in_ring.contains(&peer.name));
        if let Some(newest_excess) = gone.nth_back(MAX_HISTORY).map(|peer| peer.stamp) {
            self.list.revoked.retain(|peer| peer.stamp > newest_excess || in_ring.contains(&peer.name));
        }
    }
}
