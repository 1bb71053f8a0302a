//! Starts what a locked mesh needs next to the router.

use std::sync::Arc;

use tokio::sync::Mutex;
use weave_base::data_dir::LOCKED;
use weave_base::identity::Identity;
use weave_features::membership::invitation::Inviter;
use weave_features::membership::locked::{AdminKeyFile, MemberCommands, MembershipMonitor};
use weave_settings::Settings;

use super::Wiring;

impl Wiring {
    /// Starts the task that follows the member list, and returns what changes that list.
    pub(super) fn spawn_membership(
        &mut self,
        settings: &Settings,
        identity: &Identity,
        inviter: &Inviter,
        must_join: bool,
    ) -> MemberCommands {
        let key_file = Arc::new(Mutex::new(AdminKeyFile::at(&self.paths.data_dir)));
        let monitor = MembershipMonitor {
            event_loop: self.event_loop.clone(),
            members: self.members.clone(),
            status: self.status.clone(),
            notes: self.notes.clone(),
            key_file: Arc::clone(&key_file),
            mark: LOCKED.at(&self.paths.data_dir).reporting_to(&self.notes),
            expects_lock: settings.identity.locked,
            must_join,
        };
        if !inviter.is_cluster {
            self.spawn("joining the mesh", monitor.run());
        }
        let commands = MemberCommands {
            event_loop: self.event_loop.clone(),
            members: self.members.clone(),
            key_file,
            identity: identity.clone(),
            inviter: inviter.clone(),
            settings: Arc::new(settings.clone()),
        };
        self.spawn(
            "the revocation of temporary nodes",
            commands.clone().revoke_absent_nodes(self.notes.clone()),
        );
        commands
    }
}
