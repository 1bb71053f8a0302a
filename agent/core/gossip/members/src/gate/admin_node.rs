//! Does the work of the admin node, the one node that signs member lists. It decides the requests of other
//! nodes in batches, ends expired invitations, and forgets old revoked peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::hash::fnv1a;
use weave_proto::peer::members::{Change, ChangeOutcome, Denial, MAX_HISTORY, MemberAction, MemberRequest};
use weave_proto::peer::{AdmissionMessage, RefusalCode, Signer};
use weave_proto::{PeerKey, PeerName, RateLimit, TokenBucket};

use super::{Gate, MeshState};
use crate::admin::Admin;
use crate::error::ChangeError;
use crate::requests::{RequestState, check_request};

/// Limits the lists that the admin node publishes by itself, because every node verifies and stores each of
/// them.
const BATCH_LIMIT: RateLimit = RateLimit { per_second: 1, burst: 2 };
/// The most requests in a batch. Each takes a few milliseconds in the largest mesh. Members repeat the
/// others.
const MAX_BATCH: usize = 64;
/// The longest time between two searches for expired invitations. The wall clock can jump.
const MAX_EXPIRY_INTERVAL_SECS: u64 = 60;
/// How often a long list of revoked peers is searched for those whose addresses are freed. Freeing takes
/// about 6 s.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

/// The time of day at one moment.
#[derive(Debug)]
struct WallClock {
    unix_seconds: u64,
    read_at: Instant,
}

/// A request that waits for the next batch.
#[derive(Debug)]
struct QueuedRequest {
    /// The member that has forwarded it last, and receives a denial.
    from: PeerName,
    request: MemberRequest,
}

#[derive(Debug)]
pub(super) struct AdminState {
    /// `None` unless this node has an admin key.
    pub(super) identity: Option<Admin>,
    /// Makes the stamps of this run differ from those of earlier ones.
    seed: u64,
    /// Counts from 1970 until the first [`Gate::set_wall_clock`], so no invitation expires too early.
    wall_clock: WallClock,
    requests: BTreeMap<PeerKey, QueuedRequest>,
    batches: TokenBucket,
    next_prune: Instant,
    /// While a proposal is being stored, no other change may use its stamps.
    pub(super) has_proposal: bool,
    /// The number of requests and merges that this agent has signed.
    pub(super) decisions: u64,
}

impl AdminState {
    pub(super) const fn new(seed: u64, now: Instant) -> Self {
        let batches = TokenBucket::new(BATCH_LIMIT);
        Self {
            identity: None,
            seed,
            wall_clock: WallClock { unix_seconds: 0, read_at: now },
            requests: BTreeMap::new(),
            batches,
            next_prune: now,
            has_proposal: false,
            decisions: 0,
        }
    }

    pub(super) fn unix_seconds(&self, now: Instant) -> u64 {
        self.wall_clock.unix_seconds + now.saturating_duration_since(self.wall_clock.read_at).as_secs()
    }
}

impl Gate {
    /// Sets the time of day, which runs on with `now` until the next call.
    pub const fn set_wall_clock(&mut self, unix_seconds: u64, now: Instant) {
        self.admin.wall_clock = WallClock { unix_seconds, read_at: now };
    }

    /// Sets the admin key that this node has.
    pub fn set_admin_signer(&mut self, signer: Option<Arc<dyn Signer>>) {
        self.admin.identity = self.admin_with(signer);
        self.updates.request();
    }

    /// Returns this node's identity with the admin key `signer`. `None` without one, or if the gate is
    /// disabled.
    pub(super) fn admin_with(&self, signer: Option<Arc<dyn Signer>>) -> Option<Admin> {
        if !self.is_enabled {
            return None;
        }
        let signer = signer?;
        Some(Admin {
            // A `Signer` reveals its public key only as a part of its signatures.
            key: signer.sign(&[]).key,
            signer,
            // The peer key keeps two nodes with the same seed apart.
            writer: self.admin.seed ^ fnv1a(self.me.key.0),
            node: self.me.key,
            nickname: self.me.nickname.clone(),
        })
    }

    /// Signs a list with this change, and uses it at once.
    ///
    /// # Errors
    /// Returns an error if this node may not make the change, or the list does not allow it.
    pub fn change(&mut self, change: Change, now: Instant) -> Result<ChangeOutcome, ChangeError> {
        let admin = self.check_author(self.admin.identity.as_ref(), &change)?;
        let merges_lists = self.lists.signed().len() > 1;
        let is_decision = matches!(change, Change::Request(_)) || merges_lists;
        let outcome = self.lists.change(admin, change, self.admin.unix_seconds(now))?;
        if outcome.is_new {
            if is_decision {
                self.admin.decisions += 1;
            }
            self.note_changed_lists();
        }
        Ok(outcome)
    }

    /// Returns `admin` if this node may sign the change now.
    pub(super) fn check_author<'a>(
        &self,
        admin: Option<&'a Admin>,
        change: &Change,
    ) -> Result<&'a Admin, ChangeError> {
        let Some(admin) = admin else {
            self.lists.check_admin_node(self.me.name)?;
            return Err(ChangeError::NoAdminKey);
        };
        if self.comparing_until.is_some() {
            return Err(ChangeError::Comparing);
        }
        if self.admin.has_proposal {
            return Err(ChangeError::Busy);
        }

        // A revoked node gets no new list, so its own list still admits it. Only the refusal of a peer shows
        // that it must not take over.
        let is_refused =
            self.view.refusal.as_ref().is_some_and(|refusal| refusal.code == RefusalCode::NotMember);
        if is_refused && *change == Change::TakeOver {
            return Err(ChangeError::Denied(Denial::NotMember));
        }
        Ok(admin)
    }

    pub(super) fn is_admin(&self) -> bool {
        let has_key =
            self.admin.identity.as_ref().is_some_and(|admin| Some(admin.key) == self.lists.admin_key());
        has_key && self.admin_node() == Some(self.me.name)
    }

    /// Adds a request to the next batch. An invalid one is denied at once. A request that cannot be decided
    /// now is dropped, because its sender repeats it.
    pub(super) fn queue_request(&mut self, from: PeerName, request: MemberRequest) {
        let Some(list) = self.lists.current() else { return };
        if !self.is_admin() || self.admin.requests.len() >= MAX_BATCH {
            return;
        }

        // A node that is restored from a backup admits no new nodes. Their invitation may have ended since
        // the backup, and their connection would be mistaken for that of a member with the latest list.
        if self.view.is_restored && matches!(request.action, MemberAction::Join { .. }) {
            return;
        }
        match check_request(list, &request, &*self.me.signer) {
            Ok(RequestState::Pending) => {
                self.admin.requests.insert(request.key(), QueuedRequest { from, request });
            }
            Ok(RequestState::Fulfilled) => {}
            // A node that still compares its lists may lack the one that allows the request.
            Err(_) if self.comparing_until.is_some() => {}
            Err(denial) => self.route(from, AdmissionMessage::Denied { key: request.key(), denial }),
        }
    }

    /// Decides the waiting requests, signs the merge of several lists, and ends expired invitations.
    pub(super) fn act_as_admin(&mut self, mesh: &dyn MeshState, now: Instant) {
        let may_sign =
            self.admin.identity.is_some() && self.comparing_until.is_none() && !self.admin.has_proposal;
        if !may_sign {
            return;
        }

        self.admit_own_successor(now);
        if self.is_admin() {
            self.prune_revoked(mesh, now);
            self.decide_batch_if_due(mesh, now);
            self.schedule_expiry(now);
        }
    }

    /// Decides this node's own request if it is the admin node, restarted with a new key. No other node can
    /// admit that key.
    fn admit_own_successor(&mut self, now: Instant) {
        let Some(request) = &self.own_request else { return };
        if self.is_admitted() {
            return;
        }
        let predecessor = self.me.signer.name_of(&request.signature.key);
        if self.admin_node() == Some(predecessor) {
            self.decide(self.me.name, request.clone(), now);
            self.own_request = None;
        }
    }

    /// Decides a batch if there is work for one, as soon as [`BATCH_LIMIT`] allows it.
    fn decide_batch_if_due(&mut self, mesh: &dyn MeshState, now: Instant) {
        if self.admin.requests.is_empty() && !self.lists.needs_refresh(self.admin.unix_seconds(now)) {
            return;
        }
        match self.admin.batches.take(1, now) {
            Ok(()) => self.decide_batch(mesh, now),
            Err(wait) => self.updates.request_at(now + wait),
        }
    }

    /// Schedules an update for the end of the next invitation.
    fn schedule_expiry(&mut self, now: Instant) {
        let Some(list) = self.lists.current() else { return };
        let Some(expiry) = list.invitations.iter().map(|open| open.expires_at).min() else { return };
        let left = expiry.saturating_sub(self.admin.unix_seconds(now));
        // An expired invitation may be waiting for its batch. A delay of zero would cause a busy loop.
        self.updates.request_at(now + Duration::from_secs(left.clamp(1, MAX_EXPIRY_INTERVAL_SECS)));
    }

    /// Forgets old revoked peers that own no addresses, so that the list does not grow with the age of the
    /// mesh.
    fn prune_revoked(&mut self, mesh: &dyn MeshState, now: Instant) {
        if self.lists.current().is_none_or(|list| list.revoked.len() <= MAX_HISTORY) {
            return;
        }
        if self.admin.next_prune <= now {
            self.admin.next_prune = now + PRUNE_INTERVAL;
            if let Err(error) = self.change(Change::ForgetRevoked { in_ring: mesh.owners() }, now) {
                tracing::debug!(%error, "cannot forget revoked peers");
            }
        }
        self.updates.request_at(self.admin.next_prune);
    }

    fn decide_batch(&mut self, mesh: &dyn MeshState, now: Instant) {
        for QueuedRequest { from, request } in std::mem::take(&mut self.admin.requests).into_values() {
            // A member gets a new key only once its former key owns no addresses. Otherwise it could become
            // many owners, one key after the other. A premature request is dropped, and its sender repeats
            // it.
            let is_premature = matches!(request.action, MemberAction::Succeed { .. })
                && mesh.owners().contains(&self.me.signer.name_of(&request.signature.key));
            if !is_premature {
                self.decide(from, request, now);
            }
        }

        if self.lists.needs_refresh(self.admin.unix_seconds(now))
            && let Err(error) = self.change(Change::Refresh, now)
        {
            tracing::debug!(%error, "cannot refresh the member list");
        }
    }

    fn decide(&mut self, from: PeerName, request: MemberRequest, now: Instant) {
        let key = request.key();
        match self.change(Change::Request(request), now) {
            Ok(_) => {}
            Err(ChangeError::Denied(denial)) => self.route(from, AdmissionMessage::Denied { key, denial }),
            Err(error) => tracing::warn!(%key, %error, "cannot apply the request of a node"),
        }
    }
}
