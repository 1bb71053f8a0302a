//! Starts the tasks for a *locked mesh*: one that admits only the nodes in a signed member list.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use weave_containers::ContainerUpdates;
use weave_controllers::membership::invitation::Inviter;
use weave_controllers::membership::locked::{AdminKeyFile, MemberCommands, MembershipMonitor};
use weave_controllers::mesh_settings::follower::ListFollower;
use weave_controllers::mesh_settings::published::PublishedSettings;
use weave_controllers::mesh_settings::restart::Restart;
use weave_controllers::mesh_settings::start::StartSettings;
use weave_dataplane::driver::TunnelError;
use weave_host_policies::MeshPolicies;
use weave_settings::Settings;
use weave_state_files::data_dir::LOCKED;
use weave_state_files::identity::Identity;
use weave_store::Store;

use super::Wiring;
use crate::exit::Exit;

/// The time in which the agent answers `weave admin restore`, before it restarts.
const RESTORE_DELAY: Duration = Duration::from_millis(300);

/// What [`ListFollower`] needs to compare the settings of the mesh with those in effect.
pub(super) struct FollowerParts {
    pub(super) start: StartSettings,
    pub(super) published: PublishedSettings,
    /// Why the node has no encrypted tunnels.
    pub(super) tunnel_error: Option<Arc<TunnelError>>,
}

impl Wiring {
    /// Starts the tasks that follow the member list, and that restart the agent for a restore. With
    /// `must_join`, the agent ends if the mesh refuses it.
    ///
    /// Does nothing in the mesh of a Kubernetes cluster, which has no member list.
    pub(super) fn spawn_membership(&mut self, commands: &MemberCommands, must_join: bool) {
        if commands.inviter.is_cluster {
            return;
        }

        let monitor = MembershipMonitor {
            event_loop: self.event_loop.clone(),
            members: self.members.clone(),
            status: self.status.clone(),
            holds: self.holds.clone(),
            notes: self.notes.clone(),
            key_file: Arc::clone(&commands.key_file),
            expects_lock: commands.settings.identity.locked,
            must_join,
        };
        self.spawn("joining the mesh", monitor.run());
        self.spawn(
            "the revocation of temporary nodes",
            commands.clone().revoke_absent_nodes(self.notes.clone()),
        );

        let restore = Arc::clone(&commands.restore);
        self.spawn_with_exit("restoring a backup", async move {
            restore.notified().await;
            tokio::time::sleep(RESTORE_DELAY).await;
            Ok(Exit::Restart(Restart::with_protections()))
        });
    }

    /// Starts the task that applies the settings of the mesh, and restarts the agent if they need that.
    pub(super) fn spawn_list_follower(
        &mut self,
        parts: FollowerParts,
        policies: MeshPolicies,
        policy_updates: Option<ContainerUpdates>,
    ) {
        let FollowerParts { start, published, tunnel_error } = parts;
        let follower = ListFollower {
            me: self.status.borrow().name,
            start,
            published,
            check: crate::plan::check_restart,
            tunnel_error,
            members: self.members.clone(),
            policies,
            routes: self.routes.clone(),
            policy_updates,
            lock_mark: LOCKED.at(&self.paths.data_dir).reporting_to(&self.notes),
            applied: self.applied.clone(),
            notes: self.notes.clone(),
        };
        let following = follower.start();
        self.spawn_with_exit("the settings of the mesh", async move { following.await.map(Exit::Restart) });
    }

    /// Returns the handler of the commands that change the member list.
    pub(super) fn member_commands(
        &self,
        settings: &Settings,
        identity: &Identity,
        inviter: &Inviter,
        store: &Arc<Store>,
    ) -> MemberCommands {
        MemberCommands {
            event_loop: self.event_loop.clone(),
            members: self.members.clone(),
            key_file: Arc::new(Mutex::new(AdminKeyFile::at(&self.paths.data_dir))),
            store: Arc::downgrade(store),
            restore: Arc::default(),
            identity: identity.clone(),
            inviter: inviter.clone(),
            settings: Arc::new(settings.clone()),
        }
    }
}
