//! `weave admin backup` and `weave admin restore`: save the admin node in a file, and bring it back on another machine.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use weave_os::text::{self, trim};
use weave_proto::local::members::{MembersAnswer, MembersRequest, SecretText};
use weave_settings::advice::start_command;
use weave_state_files::data_dir::ADMIN_KEY;
use weave_store::backup::{Backup, MAX_BACKUP_MIB};

use super::outcome::Outcome;
use super::rollout::POLL_INTERVAL;
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

/// How long a running agent may take to return as the restored node. It normally needs about a second.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the text of a backup, without what an editor may have added. `-` is standard input.
pub(super) fn read(file: &Path) -> CommandResult<String> {
    let content = if file == Path::new("-") {
        text::read_bytes(io::stdin(), MAX_BACKUP_MIB).and_then(text::decode)
    } else {
        text::read_file(file, MAX_BACKUP_MIB)
    };
    // The error leaves out the argument, which may be the key itself instead of its file.
    let content =
        content.map_err(|error| CommandError::failed(format!("cannot read the backup file: {error}")))?;
    Ok(trim(&content).replace("\r\n", "\n"))
}

pub(super) fn save(agent: &AgentClient, file: &Path, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    let MembersAnswer::Key(SecretText(backup)) = agent.members(MembersRequest::Backup {})? else {
        return Err(agent.malformed("it sent no key").into());
    };
    if file == Path::new("-") {
        terminal.out.write_all(backup.as_bytes())?;
        return Ok(Outcome::new(true, None));
    }
    let shown = file.display();
    if let Ok(found) = file.symlink_metadata() {
        let earlier = if found.is_file() { read(file)? } else { String::new() };
        if earlier == trim(&backup) {
            return Ok(Outcome::new(false, None));
        } else if earlier.lines().next() != backup.lines().next() {
            return Err(CommandError::failed(format!(
                "{shown} exists, and a backup overwrites nothing but a backup of the same key: name a new file"
            )));
        }
    }
    weave_files::replace(file, backup.as_bytes(), 0o600)
        .map_err(|error| CommandError::failed(format!("cannot write {shown}: {error}")))?;
    terminal.print_line(&format!("Saved the admin key and this node's state in {shown}."))?;
    terminal.print_notes(["this file controls the mesh. Move it to a safe place on another machine"]);
    Ok(Outcome::new(true, None))
}

pub(super) fn restore(
    agent: &AgentClient,
    source: &Path,
    data_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let failed = |error: io::Error| CommandError::failed(format!("cannot restore the backup: {error}"));
    let backup = if source.is_dir() {
        Backup::read(&read(ADMIN_KEY.at(source).path())?, source)
    } else {
        Backup::read(&read(source)?, data_dir)
    };
    let backup = backup.map_err(failed)?;
    let keeps_store = backup.check_present_store(data_dir).map_err(failed)?;
    let peer = backup.peer;
    if !agent.is_running() {
        DirBuilder::new().recursive(true).mode(0o700).create(data_dir).map_err(failed)?;
        backup.stage(data_dir).map_err(failed)?;
        writeln!(
            terminal.out,
            "The agent's next start restores the admin node {peer}: run `{}`.",
            start_command()
        )?;
    } else if agent.status()?.name == peer {
        return Ok(Outcome::new(false, None).with("peer", peer.to_string()));
    } else {
        agent.members(MembersRequest::Restore { backup: SecretText(backup.to_text().map_err(failed)?) })?;
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        while !agent.status().is_ok_and(|status| status.name == peer && status.membership.is_some()) {
            if Instant::now() >= deadline {
                return Err(CommandError::failed(
                    "the backup is in the data directory, but the agent has not started with it: see its log",
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        writeln!(terminal.out, "Restored the admin node {peer}.")?;
    }
    let note = "the members return, and bring all later changes, if this machine has the lost node's address or DNS name, and its options";
    terminal.print_notes([format!("{note} {}", backup.state.port_options.join(" ")).trim_end()]);
    terminal.print_notes([
        if keeps_store {
            "this machine keeps its own state of the node, which has all changes of the backup"
        } else {
            "a backup lacks the node's options, containers and flow log, and what `weave expose`, `weave hide` and `weave dns-add` have \
             set: repeat these commands"
        },
        "`weave status` shows which members are back. Then run `weave admin accept`",
    ]);
    Ok(Outcome::new(true, None).with("peer", peer.to_string()))
}
