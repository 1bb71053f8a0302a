//! Carries out `weave lock`, which turns the peers of an open mesh into members, and `weave unlock`.

use std::collections::{BTreeMap, BTreeSet};

use tracing::Span;
use weave_control_plane::ControlPlane;
use weave_exit_routes::RouteError;
use weave_members::{MembersCommand, MembersView};
use weave_proto::PeerKey;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::members::{LockCandidate, LockPreview};
use weave_proto::peer::Features;
use weave_proto::peer::members::Change;
use weave_proto::routes;

use super::{MemberCommands, new_key, refused};

impl MemberCommands {
    /// Returns what the operator must confirm before the mesh is locked.
    pub(super) async fn preview(&self) -> Result<LockPreview, Failure> {
        if self.settings.identity.open_to_anyone {
            return Err(refused(
                "a mesh with --open-to-anyone cannot be locked: first restart all nodes with the same --secret-file instead",
            ));
        }
        let peers = self.event_loop.read(candidates).await?;
        Ok(LockPreview { kubernetes: self.inviter.is_cluster, gateway: self.settings.is_gateway(), peers })
    }

    /// Locks the mesh. Those peers of [`Self::preview`] that have one of the `keys` become its members. A key
    /// of no known peer is ignored.
    pub(super) async fn lock(&self, view: &MembersView, keys: Vec<PeerKey>) -> Result<(), Failure> {
        if let Some(option) = self.settings.option_against_lock() {
            return Err(refused(format!("an agent with {option} cannot lock its mesh")));
        }
        let status = self.inviter.status.borrow().clone();
        if status.ipam.as_ref().is_none_or(|ipam| ipam.universe.is_none()) {
            let message = "this node is not in a mesh yet: see `weave status` for the reason";
            return Err(Failure::new(FailureCode::NotReady, message));
        }

        let candidates = self.preview().await?.peers;
        let all_encrypt =
            self.settings.network.encrypt.is_always() && status.router.plaintext_peers.is_none();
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

    /// Unlocks the mesh, unless it has routes: they could no longer be changed, and any holder of the secret
    /// could use them.
    pub(super) async fn unlock(&self) -> Result<(), Failure> {
        let decide = |view: &MembersView| {
            if view.is_admin
                && let Some(list) = &view.list
                && list.locked.value
                && list.settings.value.contains_key(routes::SETTING)
            {
                return Err(refused(RouteError::NeedsLock));
            }
            Ok(MembersCommand::Change(Change::Unlock))
        };
        self.commit_with(decide, None, Span::none()).await
    }
}

/// Returns the peers in reach and the owners of addresses.
fn candidates(control_plane: &ControlPlane) -> Vec<LockCandidate> {
    let mut peers = BTreeMap::new();
    for name in control_plane.ipam().ring_snapshot().owners {
        let saved = control_plane.topology().known_peer(name);
        let nickname = saved.map(|peer| peer.nickname.clone());
        let key = saved.map(|peer| peer.key);
        let supported = saved.is_some_and(|peer| peer.features.has(Features::MEMBERS));
        peers.insert(name, LockCandidate { name, nickname, key, reachable: false, supported });
    }
    // What a reachable peer advertises replaces what was saved about it.
    for peer in control_plane.topology().peers().filter(|peer| peer.reachable).map(|peer| peer.advertisement)
    {
        let name = peer.name;
        let nickname = Some(peer.nickname.clone());
        let key = Some(peer.key);
        let supported = peer.features.has(Features::MEMBERS);
        peers.insert(name, LockCandidate { name, nickname, key, reachable: true, supported });
    }
    peers.into_values().collect()
}
