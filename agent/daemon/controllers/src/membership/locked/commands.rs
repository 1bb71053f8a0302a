//! Carries out the operator's requests about a locked mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Mutex, Notify};
use tokio::task::{block_in_place, spawn_blocking};
use weave_event_loop::{EventLoopHandle, MembersReceiver, internal};
use weave_members::{ChangeError, MembersCommand, MembersView, Proposal, sign_request};
use weave_os::text::trim;
use weave_peer::InvitationKeys;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::members::{LockCandidate, LockPreview, MembersAnswer, MembersRequest, SecretText};
use weave_proto::local::status::MembershipStatus;
use weave_proto::name::bytes_from_hex;
use weave_proto::peer::Features;
use weave_proto::peer::members::{Change, InvitationId, MemberAction};
use weave_proto::{PeerKey, PeerUid};
use weave_router::Router;
use weave_settings::shared;
use weave_settings::table::Values;
use weave_settings::values::parse_targets;
use weave_settings::{Settings, token_options};
use weave_state_files::identity::Identity;
use weave_status::membership;
use weave_store::backup::{Backup, key_to_text, parse_key};
use weave_store::{Store, StoreOp};
use zeroize::Zeroizing;

use super::admin_key::{self, AdminKeyFile};
use crate::membership::invitation::Inviter;

/// How long a leaving member waits for a connected admin node. If the entry stays, nobody has its key any more.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(8);

/// Reads and changes the member list for the operator. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MemberCommands {
    pub event_loop: EventLoopHandle,
    pub members: MembersReceiver,
    /// Locked during each change, because the file and the router may have different keys meanwhile.
    pub key_file: Arc<Mutex<AdminKeyFile>>,
    /// Locked while an invitation gets its mark.
    pub marking: Arc<Mutex<()>>,
    pub identity: Identity,
    pub inviter: Inviter,
    pub settings: Arc<Settings>,
    /// It must not keep the store open after the agent has closed it.
    pub store: Weak<Store>,
    /// Restarts the agent, which then installs a backup.
    pub restore: Arc<Notify>,
}

impl MemberCommands {
    /// Carries out a request. A change is on the disk when this returns.
    pub async fn run(&self, request: MembersRequest) -> Result<MembersAnswer, Failure> {
        // After a start, a peer may have a newer list than this node.
        let view = self.members.clone().wait_for(|view| !view.is_comparing).await.map_err(internal)?.clone();
        if needs_admin_key(&request) && view.admin_key.is_none() {
            return Err(refused(ChangeError::NotLocked));
        }

        let changed = |()| MembersAnswer::Changed(Box::new(self.status()));
        match request {
            MembersRequest::Preview {} => self.preview().await.map(MembersAnswer::Preview),
            MembersRequest::ShowPolicies {} => Ok(MembersAnswer::Policies(view.policies.as_deref().cloned())),
            MembersRequest::PreviousPolicies {} => {
                let previous = block_in_place(|| Store::previous_policies(&self.settings.paths.data_dir));
                previous.map(MembersAnswer::Policies).map_err(internal)
            }
            MembersRequest::Restore { backup } => block_in_place(|| self.stage(&backup.0)).map(changed),
            MembersRequest::Lock { keys } => self.lock(&view, keys).await.map(changed),
            MembersRequest::Invite { seconds, uses, addresses, mark } => {
                let answer = self.invite(&view, seconds, uses, &addresses).await?;
                self.mark(answer, mark).await
            }
            MembersRequest::Backup {} => self.backup(&view).await,
            MembersRequest::Unlock {} => self.change(Change::Unlock).await.map(changed),
            MembersRequest::Cancel { invitation } => {
                let id = trim(&invitation).parse().map_err(invalid)?;
                self.change(Change::Cancel(id)).await.map(changed)
            }
            MembersRequest::Revoke { peers, keep_invitations } => {
                self.change(Change::Revoke { peers, keep_invitation: keep_invitations }).await.map(changed)
            }
            MembersRequest::Set { settings } => self.set(&view, settings).await.map(changed),
            MembersRequest::Policies { bundle: None } => {
                self.change(Change::Policies(None)).await.map(changed)
            }
            MembersRequest::Policies { bundle: Some(bundle) } => {
                self.commit(MembersCommand::Policies(bundle), None).await.map(changed)
            }
            MembersRequest::Accept {} => self.accept(view).await.map(MembersAnswer::Accepted),
            MembersRequest::TakeOver { key } => self.take_over(&view, &key.0).await.map(changed),
            MembersRequest::NewKey {} => self.change_with_key(new_key()?, Change::NewKey).await.map(changed),
            MembersRequest::Trust { key } => self.trust(&key).await.map(changed),
        }
    }

    /// Returns the present member list. It is empty if the node has none.
    fn status(&self) -> MembershipStatus {
        membership::status(&self.members.borrow()).unwrap_or_default()
    }

    /// Accepts the lost changes and a restored list. Returns what was accepted.
    async fn accept(&self, view: MembersView) -> Result<Vec<String>, Failure> {
        self.commit(MembersCommand::Accept, None).await?;
        let mut accepted = Vec::from_iter(view.losses);
        if view.is_restored {
            accepted.push("the restored member list".to_owned());
        }
        Ok(accepted)
    }

    /// Asks the admin node to drop this member from the list. Returns false if that node is connected, and has not done so in time.
    pub async fn leave(&self) -> bool {
        let view = self.members.borrow().clone();
        let Some(list) = view.list else { return true };
        if !list.locked.value || list.admin_node.value == self.identity.name() {
            return true;
        }

        let request = sign_request(MemberAction::Leave, &self.identity);
        let sent = self.event_loop.change(move |router, now| {
            router.leave_members(request, now);
            router.topology().is_reachable(list.admin_node.value)
        });
        // After an error, the request may have been sent all the same.
        let is_connected = sent.await.unwrap_or(true);
        if !is_connected {
            return true;
        }

        let mut members = self.members.clone();
        tokio::time::timeout(LEAVE_TIMEOUT, members.wait_for(|view| view.refusal.is_some())).await.is_ok()
    }

    pub(super) async fn change(&self, change: Change) -> Result<(), Failure> {
        self.commit(MembersCommand::Change(change), None).await
    }

    async fn change_with_key(&self, key: Identity, change: Change) -> Result<(), Failure> {
        self.commit(MembersCommand::Change(change), Some(key)).await
    }

    /// Stores the result of a command, and only then lets the router use it. `key` becomes this node's admin key.
    async fn commit(&self, command: MembersCommand, key: Option<Identity>) -> Result<(), Failure> {
        let file = Arc::clone(&self.key_file).lock_owned().await;
        let commands = self.clone();
        // Unlike this future, a thread cannot be cancelled between the steps.
        let committed = spawn_blocking(move || {
            let (stored, result) = match commands.store_proposal(command, key, &file) {
                Ok(proposal) => (Some(proposal), Ok(())),
                Err(failure) => (None, Err(failure)),
            };
            let concluded = commands.event_loop.change(|router, now| router.conclude_members(stored, now));
            // A stored change holds, even if the disk is full by now or the agent stops.
            drop(Handle::current().block_on(concluded));
            result
        });
        committed.await.map_err(internal)?
    }

    /// Lets the router sign the result of a command, and writes it to the store. Blocks.
    fn store_proposal(
        &self,
        command: MembersCommand,
        key: Option<Identity>,
        file: &AdminKeyFile,
    ) -> Result<Proposal, Failure> {
        let trusted = self.members.borrow().admin_key;
        let signer = key.clone().map(admin_key::signer);
        let proposed = self.event_loop.change(|router, now| router.propose_members(command, signer, now));
        let proposal = Handle::current().block_on(proposed).map_err(unchanged)?.map_err(refused)?;

        let mut ops = vec![StoreOp::Members(proposal.lists.clone())];
        ops.extend(proposal.policies.clone().map(StoreOp::Policies));
        let store = self.store.upgrade().ok_or_else(|| unchanged("the agent is stopping"))?;
        let write = || store.commit_or_discard(ops).map_err(io::Error::other);
        match key {
            Some(key) => replace_key(file, &key, trusted, write)?,
            None => write().map_err(unchanged)?,
        }
        Ok(proposal)
    }

    /// Changes the settings of the mesh. `None` removes a key.
    async fn set(
        &self,
        view: &MembersView,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<(), Failure> {
        // In a `Change`, an empty value removes its key.
        let changes =
            Values::from_iter(changes.into_iter().map(|(key, value)| (key, value.unwrap_or_default())));

        // On other nodes, the router refuses the change and says why.
        if view.is_admin
            && let Some(list) = &view.list
        {
            let has_ipv6 = self.inviter.status.borrow().node.ipv6_range.is_some();
            shared::check_changes(&list.settings.value, &changes, has_ipv6).map_err(invalid)?;
        }
        self.change(Change::Set(changes)).await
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
        if view.is_restored {
            return Err(refused(
                "this node is restored from a backup, so a new node could get addresses that are in use: see in `weave status` who is \
                 back, and then run `weave admin accept`",
            ));
        }

        let signer = new_key()?;
        let keys = view.admin_key.map(|admin_key| InvitationKeys { admin_key, seed: *signer.seed() });
        let command = self.inviter.command(parse_targets(addresses)?, keys);
        let command = command.map_err(|error| Failure::new(FailureCode::NotReady, format!("{error:#}")))?;
        self.change(Change::Invite { key: signer.key(), lifetime_secs, uses }).await?;

        let id = InvitationId::from_key(&signer.key()).to_string();
        let invitation = self.status().invitations.into_iter().find(|invitation| invitation.id == id);
        let invitation = invitation.ok_or_else(|| internal("the member list lacks the new invitation"))?;
        Ok(MembersAnswer::Invited { invitation, command: SecretText(command) })
    }

    async fn backup(&self, view: &MembersView) -> Result<MembersAnswer, Failure> {
        let key = self.key_file.lock().await.read().map_err(internal)?;
        let Some(key) = key.filter(|key| Some(key.key()) == view.admin_key) else {
            return Err(refused("this node does not have the admin key: `weave admin` names the admin node"));
        };

        let key_text = Zeroizing::new(key_to_text(&key));
        let backup = block_in_place(|| Backup::read(&key_text, &self.settings.paths.data_dir));
        let mut backup = backup.map_err(internal)?;
        let state = &mut backup.state;
        state.secret = Some(self.inviter.present_secrets().map_err(internal)?.to_lines().to_string());
        state.mesh_options = Some(token_options::line(&self.inviter.settings.borrow().token_values()));
        state.port_options = vec![format!("--port={}", self.inviter.port)];
        if let Some(port) = self.inviter.status.borrow().router.tcp_port {
            state.port_options.push(format!("--tcp-port={port}"));
        }
        Ok(MembersAnswer::Key(SecretText(backup.to_text().map_err(internal)?)))
    }

    /// Saves a backup for the next start, and requests the restart.
    fn stage(&self, backup: &str) -> Result<(), Failure> {
        if let Some(option) = self.settings.option_against_lock() {
            return Err(refused(format!("an agent with {option} cannot be an admin node")));
        }
        let data_dir = &self.settings.paths.data_dir;
        Backup::read(backup, data_dir).and_then(|backup| backup.stage(data_dir)).map_err(unchanged)?;
        self.restore.notify_one();
        Ok(())
    }

    async fn take_over(&self, view: &MembersView, backup: &str) -> Result<(), Failure> {
        let key = parse_key(backup).ok_or_else(|| {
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
        self.commit(MembersCommand::Trust(key), None).await
    }
}

/// Returns whether a request makes sense only in a mesh that is locked, or has been.
const fn needs_admin_key(request: &MembersRequest) -> bool {
    !matches!(
        request,
        MembersRequest::Preview {}
            | MembersRequest::ShowPolicies {}
            | MembersRequest::PreviousPolicies {}
            | MembersRequest::Restore { .. }
            | MembersRequest::Lock { .. }
    )
}

/// Saves a new admin key together with the list that `write` stores. Deletes the former key only if it is the
/// `trusted` one: the operator has asked to replace this mesh's key, but no other.
fn replace_key(
    file: &AdminKeyFile,
    key: &Identity,
    trusted: Option<PeerKey>,
    write: impl FnOnce() -> io::Result<()>,
) -> Result<(), Failure> {
    // An unreadable file counts as the key of another mesh, so it is kept.
    let had_trusted_key = matches!(file.read(), Ok(Some(former)) if Some(former.key()) == trusted);
    let Some(former) = file.replace(key, write).map_err(unchanged)? else { return Ok(()) };

    let is_deleted = had_trusted_key && std::fs::remove_file(&former).is_ok();
    if !is_deleted {
        tracing::warn!(file = %former.display(), "kept the admin key that this node had before");
    }
    Ok(())
}

/// Returns the peers in reach and the owners of addresses.
fn candidates(router: &Router) -> Vec<LockCandidate> {
    let mut peers = BTreeMap::new();
    for name in router.ipam().ring_snapshot().owners {
        let saved = router.topology().known_peer(name);
        let nickname = saved.map(|peer| peer.nickname.clone());
        let key = saved.map(|peer| peer.key);
        let supported = saved.is_some_and(|peer| peer.features.has(Features::MEMBERS));
        peers.insert(name, LockCandidate { name, nickname, key, reachable: false, supported });
    }
    for peer in router.topology().peers().filter(|peer| peer.reachable).map(|peer| peer.advertisement) {
        let name = peer.name;
        let nickname = Some(peer.nickname.clone());
        let key = Some(peer.key);
        let supported = peer.features.has(Features::MEMBERS);
        peers.insert(name, LockCandidate { name, nickname, key, reachable: true, supported });
    }
    peers.into_values().collect()
}

/// Creates a key for an admin or an invitation. It belongs to no peer, so its UID has no meaning.
fn new_key() -> Result<Identity, Failure> {
    Identity::generate(PeerUid(1)).map_err(internal)
}

fn unchanged(reason: impl std::fmt::Display) -> Failure {
    internal(format!("nothing was changed: {reason}"))
}

fn refused(reason: impl ToString) -> Failure {
    Failure::new(FailureCode::Refused, reason.to_string())
}

fn invalid(reason: impl ToString) -> Failure {
    Failure::new(FailureCode::Invalid, reason.to_string())
}
