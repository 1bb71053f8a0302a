//! Creates a backup of the admin node, and replaces a lost admin node from one.

use tokio::task::block_in_place;
use weave_event_loop::internal;
use weave_members::{ChangeError, MembersView};
use weave_proto::local::control::Failure;
use weave_proto::local::members::{MembersAnswer, SecretText};
use weave_proto::peer::members::Change;
use weave_settings::token_options;
use weave_store::backup::{Backup, parse_key};

use super::{MemberCommands, invalid, refused, unchanged};

impl MemberCommands {
    /// Returns the text of a backup: the admin key, the stored state, and what the members need to find a
    /// restored node.
    pub(super) async fn backup(&self, view: &MembersView) -> Result<MembersAnswer, Failure> {
        let key = self.key_file.lock().await.read().map_err(internal)?;
        let Some(key) = key.filter(|key| Some(key.key()) == view.admin_key) else {
            return Err(refused("this node does not have the admin key: `weave admin` names the admin node"));
        };

        let backup = block_in_place(|| Backup::from_data_dir(&key, &self.settings.paths.data_dir));
        let mut backup = backup.map_err(internal)?;
        let state = &mut backup.state;
        state.secret = Some(self.inviter.present_secrets().map_err(internal)?.to_lines().into());
        state.mesh_options = Some(token_options::line(&self.inviter.settings.borrow().token_values()));
        state.port_options = vec![format!("--port={}", self.inviter.port)];
        if let Some(port) = self.inviter.status.borrow().router.tcp_port {
            state.port_options.push(format!("--tcp-port={port}"));
        }
        Ok(MembersAnswer::Key(SecretText(backup.to_text().map_err(internal)?)))
    }

    /// Saves a backup for the next start, and requests the restart.
    pub(super) fn stage_restore(&self, backup: &str) -> Result<(), Failure> {
        if let Some(option) = self.settings.option_against_lock() {
            return Err(refused(format!("an agent with {option} cannot be an admin node")));
        }
        let data_dir = &self.settings.paths.data_dir;
        Backup::read(backup, data_dir).and_then(|backup| backup.stage(data_dir)).map_err(unchanged)?;
        self.restore.notify_one();
        Ok(())
    }

    /// Makes this node the admin node, with the key in a backup.
    pub(super) async fn take_over(&self, view: &MembersView, backup: &str) -> Result<(), Failure> {
        let key = parse_key(backup).ok_or_else(|| {
            invalid("the file has no admin key: use one that `weave admin backup` has written")
        })?;
        match view.admin_key {
            Some(trusted) if trusted != key.key() => Err(refused(ChangeError::WrongKey(trusted))),
            Some(_) | None => self.change_with_key(key, Change::TakeOver).await,
        }
    }
}
