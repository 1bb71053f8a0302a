//! `weave admin`: shows, saves, moves and replaces the admin key of a locked mesh.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;
use weave_base::text::{self, MAX_SETTINGS_MIB, trim};
use weave_proto::local::members::{MembersAnswer, MembersRequest, SecretText};
use weave_proto::local::status::Status;

use super::checks::{admin_name, membership, standalone_status};
use super::rollout::{GOSSIP_TIMEOUT, Goal, wait_for_nodes};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::{ConfirmArgs, JsonArgs, Terminal};

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct AdminArgs {
    #[command(subcommand)]
    action: Option<AdminAction>,

    #[command(flatten)]
    output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
enum AdminAction {
    /// Save the private admin key in a new file
    Backup {
        /// A file that does not exist yet, or - for standard output
        file: PathBuf,
    },
    /// Make this member the admin node, with a backup of the key
    TakeOver {
        /// The file of `weave admin backup`, or - for standard input
        file: PathBuf,
    },
    /// Replace a lost or stolen admin key, and make this member the admin node
    NewKey(ConfirmArgs),
    /// Make this node follow a new admin key
    Trust {
        /// The public key that `weave admin` shows on the admin node
        #[arg(value_name = "PUBLIC-KEY")]
        key: String,
    },
}

pub(crate) const LONG_ABOUT: &str = "\
Show the admin node of a locked mesh, and its public admin key. Only that node can invite, revoke and change settings. \
Packets, restarts and new containers do not need it.";

pub(crate) const EXAMPLES: &str = "\
Examples:
  Save the key, on the admin node:
    weave admin backup /root/admin-key
  If the admin node is lost or retired, on another member:
    weave admin take-over /root/admin-key
  If the key is lost or stolen, on one member. It prints a command for all others:
    weave admin new-key";

const IN_KUBERNETES: &str = "it has no admin key, because the roles of the API server decide who may change it. \
                             To replace its secret, run `kubectl weave change-secret`";

pub(crate) fn run(agent: &AgentClient, args: &AdminArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    if args.output.json && args.action.is_some() {
        return Err(CommandError::usage("--json is only for `weave admin` without a further command"));
    }
    let status = standalone_status(agent, IN_KUBERNETES)?;
    match &args.action {
        None => show(&status, args.output, terminal),
        Some(AdminAction::Backup { file }) => back_up(agent, file, terminal),
        Some(AdminAction::TakeOver { file }) => take_over(agent, &status, file, terminal),
        Some(AdminAction::NewKey(confirm)) => replace_key(agent, &status, confirm, terminal),
        Some(AdminAction::Trust { key }) => {
            let changed = agent.change_members(MembersRequest::Trust { key: trim(key).to_owned() })?;
            terminal.print_line(&format!("This node trusts only the admin key {} now.", changed.admin_key))
        }
    }
}

fn show(status: &Status, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let membership = membership(status)?;
    let (key, is_local) = (&membership.admin_key, membership.admin == Some(status.name));
    if output.json {
        let (node, peer, locked) = (&membership.admin_nickname, membership.admin, membership.locked);
        return terminal.print_json(
            &json!({ "node": node, "peer": peer, "key": key, "local": is_local, "locked": locked }),
        );
    }
    let remark = if is_local { " (this node)" } else { "" };
    terminal.print_line(&format!("Admin node: {}{remark}\nAdmin key:  {key}", admin_name(membership)))?;
    if !membership.locked {
        terminal.print_notes(["the mesh is unlocked. `weave lock` on the admin node locks it again"]);
    }
    Ok(())
}

fn back_up(agent: &AgentClient, file: &Path, terminal: &mut Terminal<'_>) -> CommandResult {
    let MembersAnswer::Key(SecretText(key)) = agent.members(MembersRequest::Backup {})? else {
        return Err(agent.malformed("it sent no key").into());
    };
    if file == Path::new("-") {
        return Ok(terminal.out.write_all(key.as_bytes())?);
    }
    let shown = file.display();
    write_new_file(file, &key).map_err(|error| {
        CommandError::failed(if error.kind() == ErrorKind::AlreadyExists {
            format!("{shown} exists, and a backup overwrites nothing: name a new file")
        } else {
            format!("cannot write {shown}: {error}")
        })
    })?;
    terminal.print_line(&format!("Saved the admin key in {shown}."))?;
    terminal.print_notes(["this file controls the mesh. Move it to a safe place on another machine"]);
    Ok(())
}

/// Creates a file that only its owner can read. Leaves no incomplete file, which could be taken for a backup.
fn write_new_file(path: &Path, content: &str) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let result = file.write_all(content.as_bytes()).and_then(|()| file.sync_all());
    if result.is_err() {
        let _ = fs::remove_file(path);
    }
    result
}

fn take_over(
    agent: &AgentClient,
    status: &Status,
    file: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let before = membership(status)?;
    let content = if file == Path::new("-") {
        text::read_bytes(io::stdin(), MAX_SETTINGS_MIB).and_then(text::decode)
    } else {
        text::read_file(file, MAX_SETTINGS_MIB)
    };
    // The error leaves out the argument, which may be the key itself instead of its file.
    let content =
        content.map_err(|error| CommandError::failed(format!("cannot read the backup file: {error}")))?;
    let key = SecretText(trim(&content).replace("\r\n", "\n"));
    agent.change_members(MembersRequest::TakeOver { key })?;
    writeln!(terminal.out, "This node is the admin node now.")?;
    if before.admin != Some(status.name) {
        terminal.print_notes([format!(
            "the disk of {} may still have the admin key. If you cannot trust that node, revoke it and run `weave admin new-key`",
            admin_name(before)
        )]);
    }
    wait_for_nodes(agent, status, Goal::Known, GOSSIP_TIMEOUT, terminal)?.report(terminal)
}

fn replace_key(
    agent: &AgentClient,
    status: &Status,
    confirm: &ConfirmArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    membership(status)?;
    terminal.print_notes([
        "a new key needs one command on every other node, and ends all invitations. The mesh keeps running meanwhile",
    ]);
    terminal.confirm("Replace the admin key?", confirm.yes)?;
    let changed = agent.change_members(MembersRequest::NewKey {})?;
    writeln!(terminal.out, "weave admin trust {}", changed.admin_key)?;
    terminal.print_notes([
        "run that command as root on every other node. Until then, a node obeys the old key and ignores your changes",
        "save the new key with `weave admin backup FILE`. After a theft, review `weave nodes`, `weave set` and `weave policy show`",
    ]);
    Ok(())
}
