//! `weave admin restore`: brings a lost admin node back on another machine.
//!
//! A running agent gets the backup and restarts as that node. Otherwise the backup is staged in the data
//! directory, where the agent's next start finds it.

use std::error::Error;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::local::members::{MembersRequest, SecretText};
use weave_settings::advice::start_command;
use weave_state_files::data_dir::ADMIN_KEY;
use weave_store::backup::{Backup, StateSource};

use super::backup;
use super::outcome::{Details, Outcome};
use super::rollout::POLL_INTERVAL;
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

/// How long a running agent may take to return as the restored node. It normally needs about a second.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);
/// Only the owner may enter the data directory, because it holds private keys.
const DATA_DIR_MODE: u32 = 0o700;

const MEMBERS_RETURN: &str = "the members return, and bring all later changes, if this machine has the lost \
                              node's address or DNS name, and its options";
const STORE_IS_KEPT: &str =
    "this machine keeps its own state of the node, which has all changes of the backup";
const BACKUP_LACKS: &str = "a backup lacks the node's options, containers and flow log, and what \
                            `weave expose`, `weave hide` and `weave dns-add` have set: repeat these commands";
const NEXT_STEP: &str = "`weave status` shows which members are back. Then run `weave admin accept`";

/// Restores the node from `source`, which is a backup or a copy of a data directory.
pub(super) fn run(
    agent: &AgentClient,
    source: &Path,
    data_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let backup = load(source, data_dir)?;
    let state_source = backup.check_present_store(data_dir).map_err(cannot_restore)?;
    let peer = backup.peer;
    let details = Details::RestoredNode { peer };

    if agent.is_running()? {
        if agent.status()?.name == peer {
            return Ok(Outcome::unchanged().with_details(details));
        }
        let text = backup.to_text().map_err(cannot_restore)?;
        agent.members(MembersRequest::Restore { backup: SecretText(text) })?;
        wait_for_restart(agent, peer)?;
        writeln!(terminal.out, "Restored the admin node {peer}.")?;
    } else {
        DirBuilder::new().recursive(true).mode(DATA_DIR_MODE).create(data_dir).map_err(cannot_restore)?;
        backup.stage(data_dir).map_err(cannot_restore)?;
        let command = start_command();
        writeln!(terminal.out, "The agent's next start restores the admin node {peer}: run `{command}`.")?;
    }

    let members_note = format!("{MEMBERS_RETURN} {}", backup.state.port_options.join(" "));
    let state_note = match state_source {
        StateSource::PresentStore => STORE_IS_KEPT,
        StateSource::Backup => BACKUP_LACKS,
    };
    terminal.print_notes([members_note.trim_end(), state_note, NEXT_STEP]);
    Ok(Outcome::changed().with_details(details))
}

/// Reads the backup. If `source` is a file with only the admin key, the state comes from `data_dir`.
fn load(source: &Path, data_dir: &Path) -> CommandResult<Backup> {
    if source.is_dir() {
        let key = backup::read(ADMIN_KEY.at(source).path())?;
        return Backup::read(&key, source).map_err(cannot_restore);
    }
    let text = backup::read(source)?;
    Backup::read(&text, data_dir).map_err(cannot_restore)
}

/// Waits until the agent runs as `peer`, and has a member list.
fn wait_for_restart(agent: &AgentClient, peer: PeerName) -> CommandResult {
    let deadline = Instant::now() + RESTORE_TIMEOUT;
    loop {
        match agent.status() {
            Ok(status) if status.name == peer && status.membership.is_some() => return Ok(()),
            Ok(_) => {}
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error.into()),
        }
        if Instant::now() >= deadline {
            return Err(CommandError::failed(
                "the backup is in the data directory, but the agent has not started with it: see its log",
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn cannot_restore(error: impl Error) -> CommandError {
    CommandError::failed(format!("cannot restore the backup: {error}"))
}
