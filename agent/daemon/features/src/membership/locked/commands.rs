//! Carries out the operator's requests about a locked mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use weave_base::identity::Identity;
use weave_base::text::trim;
use weave_event_loop::{EventLoopHandle, MembersReceiver, internal};
use weave_members::{ChangeError, MembersView, sign_request};
use weave_peer::InvitationKeys;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::members::{LockCandidate, LockPreview, MembersAnswer, MembersRequest, SecretText};
use weave_proto::name::bytes_from_hex;
use weave_proto::peer::Features;
use weave_proto::peer::members::{Change, InvitationId, MemberAction};
use weave_proto::{PeerKey, PeerUid};
use weave_router::Router;
use weave_settings::Settings;
use weave_settings::values::parse_targets;
use weave_status::membership;

use super::admin_key::{self, AdminKeyFile};
use crate::membership::invitation::Inviter;

/// How long a leaving member waits for the admin node. If that is off, the entry stays, but nobody has its key any more.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
pub struct MemberCommands {
    pub event_loop: EventLoopHandle,
    pub members: MembersReceiver,
    /// Locked while the file and the router may have different keys.
    pub key_file: Arc<Mutex<AdminKeyFile>>,
    pub identity: Identity,
    pub inviter: Inviter,
    pub settings: Arc<Settings>,
}

impl MemberCommands {
    pub async fn run(&self, request: MembersRequest) -> Result<MembersAnswer, Failure> {
        // After a start, a peer may have a newer list than this node.
        let view = self.members.clone().wait_for(|view| !view.is_comparing).await.map_err(internal)?.clone();
        match request {
            MembersRequest::Preview {} => return self.preview().await.map(MembersAnswer::Preview),
            MembersRequest::ShowPolicies {} => {
                return Ok(MembersAnswer::Policies(view.policies.as_deref().cloned()));
            }
            MembersRequest::Lock { keys } => self.lock(&view, keys).await,
            _ if view.admin_key.is_none() => Err(refused(ChangeError::NotLocked)),
            MembersRequest::Invite { seconds, uses, addresses, mark } => {
                let answer = self.invite(&view, seconds, uses, &addresses).await?;
                return self.mark(answer, mark).await;
            }
            MembersRequest::Backup {} => return self.backup(&view).await,
            MembersRequest::Unlock {} => self.change(Change::Unlock).await,
            MembersRequest::Cancel { invitation } => {
                self.change(Change::Cancel(trim(&invitation).parse().map_err(invalid)?)).await
            }
            MembersRequest::Revoke { peers, keep_invitations } => {
                self.change(Change::Revoke { peers, keep_invitation: keep_invitations }).await
            }
            MembersRequest::Set { settings } => {
                let values = settings.into_iter().map(|(key, value)| (key, value.unwrap_or_default()));
                self.change(Change::Set(values.collect())).await
            }
            MembersRequest::Policies { bundle: None } => self.change(Change::Policies(None)).await,
            MembersRequest::Policies { bundle: Some(bundle) } => {
                let changed = self.event_loop.change(|router, now| router.set_policies(bundle, now));
                changed.await?.map(drop).map_err(refused)
            }
            MembersRequest::TakeOver { key } => self.take_over(&view, &key.0).await,
            MembersRequest::NewKey {} => self.change_with_key(new_key()?, Change::NewKey).await,
            MembersRequest::Trust { key } => self.trust(&key).await,
        }?;
        Ok(MembersAnswer::Changed(Box::new(membership::status(&self.members.borrow()).unwrap_or_default())))
    }

    /// Asks the admin node to drop this member from the list, and waits briefly for that.
    pub async fn leave(&self) {
        let view = self.members.borrow().clone();
        if !membership::is_locked(&view) || view.is_admin {
            return;
        }
        let request = sign_request(MemberAction::Leave, &self.identity);
        if self.event_loop.change(|router, now| router.leave_members(request, now)).await.is_ok() {
            let mut members = self.members.clone();
            drop(tokio::time::timeout(LEAVE_TIMEOUT, members.wait_for(|view| view.refusal.is_some())).await);
        }
    }

    pub(super) async fn change(&self, change: Change) -> Result<(), Failure> {
        self.event_loop
            .change(|router, now| router.change_members(change, now))
            .await?
            .map(drop)
            .map_err(refused)
    }

    /// Saves an admin key, and makes a change with it. If the change is refused, restores the earlier key.
    async fn change_with_key(&self, key: Identity, change: Change) -> Result<(), Failure> {
        let file = self.key_file.lock().await;
        let earlier = file.read().ok().flatten();
        file.write(Some(&key)).map_err(internal)?;
        let earlier_signer = earlier.clone().map(admin_key::signer);
        let changed = self.event_loop.change(|router, now| {
            router.set_admin_signer(Some(admin_key::signer(key)), now);
            router.change_members(change, now).inspect_err(|_| router.set_admin_signer(earlier_signer, now))
        });
        let Err(error) = changed.await? else { return Ok(()) };
        file.write(earlier.as_ref()).map_err(internal)?;
        Err(refused(error))
    }

    async fn preview(&self) -> Result<LockPreview, Failure> {
        if self.settings.identity.open_to_anyone {
            return Err(refused(
                "a mesh with --open-to-anyone cannot be locked: first restart all nodes with the same --secret-file instead",
            ));
        }
        let peers = self.event_loop.read(candidates).await.map_err(internal)?;
        Ok(LockPreview {
            kubernetes: self.inviter.is_cluster,
            gateway: !self.settings.network.no_gateway,
            peers,
        })
    }

    async fn lock(&self, view: &MembersView, keys: Vec<PeerKey>) -> Result<(), Failure> {
        if let Some(option) = self.settings.option_against_lock() {
            return Err(refused(format!("an agent with {option} cannot lock its mesh")));
        }
        let status = self.inviter.status.borrow().clone();
        if status.ipam.as_ref().is_none_or(|ipam| ipam.universe.is_none()) {
            let message = "this node is not in a mesh yet: see `weave status` for the reason";
            return Err(Failure::new(FailureCode::NotReady, message));
        }
        let candidates = self.preview().await?.peers;
        let all_encrypt = self.settings.network.encrypt && status.router.plaintext_peers.is_none();
        let keys = BTreeSet::from_iter(keys);
        let known = candidates.into_iter().filter_map(|peer| peer.key.zip(peer.nickname));
        let peers = known.filter(|(key, _)| keys.contains(key)).collect();
        let shared = view.list.as_ref().map(|list| list.settings.value.clone()).unwrap_or_default();
        let settings = self.inviter.settings.borrow().changes_for_lock(shared, all_encrypt);
        let change = Change::Lock { peers, settings };
        // The nodes of a mesh that was locked before still trust its admin key.
        match view.admin_key {
            Some(_) => self.change(change).await,
            None => self.change_with_key(new_key()?, change).await,
        }
    }

    async fn invite(
        &self,
        view: &MembersView,
        lifetime_secs: u64,
        uses: u32,
        addresses: &[String],
    ) -> Result<MembersAnswer, Failure> {
        let signer = new_key()?;
        let keys = view.admin_key.map(|admin_key| InvitationKeys { admin_key, seed: *signer.seed() });
        let command = self.inviter.command(parse_targets(addresses)?, keys);
        let command = command.map_err(|error| Failure::new(FailureCode::NotReady, format!("{error:#}")))?;
        self.change(Change::Invite { key: signer.key(), lifetime_secs, uses }).await?;
        let id = InvitationId::from_key(&signer.key()).to_string();
        let status = membership::status(&self.members.borrow()).unwrap_or_default();
        let invitation = status.invitations.into_iter().find(|invitation| invitation.id == id);
        let invitation = invitation.ok_or_else(|| internal("the member list lacks the new invitation"))?;
        Ok(MembersAnswer::Invited { invitation, command: SecretText(command) })
    }

    async fn backup(&self, view: &MembersView) -> Result<MembersAnswer, Failure> {
        let key = self.key_file.lock().await.read().map_err(internal)?;
        match key.filter(|key| Some(key.key()) == view.admin_key) {
            Some(key) => Ok(MembersAnswer::Key(SecretText(admin_key::to_text(&key)))),
            None => Err(refused("this node does not have the admin key: `weave admin` names the admin node")),
        }
    }

    async fn take_over(&self, view: &MembersView, backup: &str) -> Result<(), Failure> {
        let key = admin_key::parse(backup).ok_or_else(|| {
            invalid("the file has no admin key: use one that `weave admin backup` has written")
        })?;
        match view.admin_key {
            Some(trusted) if trusted != key.key() => Err(refused(ChangeError::WrongKey(trusted))),
            Some(_) | None => self.change_with_key(key, Change::TakeOver).await,
        }
    }

    async fn trust(&self, text: &str) -> Result<(), Failure> {
        // The message does not repeat the text, which may be the private key.
        let key = bytes_from_hex(trim(text)).map(PeerKey).ok_or_else(|| {
            invalid("a public admin key has 64 hexadecimal digits: `weave admin` shows it on the admin node")
        })?;
        self.event_loop.change(move |router, now| router.trust_admin(key, now)).await
    }
}

/// Returns the peers in reach and the owners of addresses.
fn candidates(router: &Router) -> Vec<LockCandidate> {
    let mut peers = BTreeMap::new();
    for name in router.ipam().ring_snapshot().owners {
        let saved = router.topology().known_peer(name);
        let (nickname, key) = saved.map(|peer| (peer.nickname.clone(), peer.key)).unzip();
        let supported = saved.is_some_and(|peer| peer.features.has(Features::MEMBERS));
        peers.insert(name, LockCandidate { name, nickname, key, reachable: false, supported });
    }
    for peer in router.topology().peers().filter(|peer| peer.reachable).map(|peer| peer.advertisement) {
        let (name, nickname, key) = (peer.name, Some(peer.nickname.clone()), Some(peer.key));
        let supported = peer.features.has(Features::MEMBERS);
        peers.insert(name, LockCandidate { name, nickname, key, reachable: true, supported });
    }
    peers.into_values().collect()
}

fn new_key() -> Result<Identity, Failure> {
    Identity::generate(PeerUid(1)).map_err(internal)
}

fn refused(reason: impl ToString) -> Failure {
    Failure::new(FailureCode::Refused, reason.to_string())
}

fn invalid(reason: impl ToString) -> Failure {
    Failure::new(FailureCode::Invalid, reason.to_string())
}
