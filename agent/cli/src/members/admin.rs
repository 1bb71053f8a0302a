//! `weave admin`: shows, saves, moves and replaces the admin key of a locked mesh.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde::Serialize;
use weave_os::text::trim;
use weave_proto::PeerName;
use weave_proto::local::members::{MembersAnswer, MembersRequest, SecretText};
use weave_proto::local::status::Status;
use weave_settings::DEFAULT_DATA_DIR;

use super::checks::{
    admin_name, ensure_member_list, ensure_standalone, membership, outdated_list_note, standalone_status,
};
use super::outcome::{Details, Outcome, report};
use super::rollout::{GOSSIP_TIMEOUT, Goal, wait_for_nodes};
use super::{backup, restore};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::{ConfirmArgs, JsonArgs, Terminal};

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct AdminArgs {
    #[command(subcommand)]
    action: Option<AdminAction>,

    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
enum AdminAction {
    /// Save the private admin key and this node's state
    Backup {
        /// A new file, an earlier backup, or - for standard output
        file: PathBuf,
    },
    /// Bring a lost admin node back on this new machine
    Restore {
        /// A backup, a copy of the data directory, or - for standard input
        file: PathBuf,

        /// Where the agent keeps its state
        #[arg(long, value_name = "DIR", env = "WEAVE_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
        data_dir: PathBuf,
    },
    /// End the wait after a restore, and the warning about lost changes
    Accept,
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
  On the admin node:
    weave admin backup /root/admin-key
  If it is lost, on a new machine with its address:
    weave admin restore /root/admin-key
  If it is lost or retired, on another member:
    weave admin take-over /root/admin-key
  If the key is lost or stolen, on one member. It prints a command for all others:
    weave admin new-key";

const IN_KUBERNETES: &str = "it has no admin key, because the roles of the API server decide who may change it. \
                             To replace its secret, run `kubectl weave change-secret`";

pub(crate) fn run(agent: &AgentClient, args: &AdminArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let output = JsonArgs { json: args.json };
    let status = || standalone_status(agent, IN_KUBERNETES);
    let Some(action) = &args.action else { return show(&status()?, output, terminal) };
    report(output, terminal, |terminal| match action {
        AdminAction::Backup { file } if args.json && backup::is_standard_stream(file) => {
            Err(CommandError::usage("with --json, name a file for the backup"))
        }
        AdminAction::Backup { file } => {
            ensure_standalone(agent, &agent.status()?, IN_KUBERNETES)?;
            backup::save(agent, file, terminal)
        }
        AdminAction::Restore { file, data_dir } => restore::run(agent, file, data_dir, terminal),
        AdminAction::Accept => accept(agent, &status()?, terminal),
        AdminAction::TakeOver { file } => take_over(agent, &status()?, file, terminal),
        AdminAction::NewKey(confirm) => replace_key(agent, &status()?, confirm, terminal),
        AdminAction::Trust { key } => trust(agent, &status()?, key, terminal),
    })
}

/// The output of `weave admin --json`.
#[derive(Serialize)]
struct AdminNode<'a> {
    key: &'a str,
    local: bool,
    locked: bool,
    node: Option<String>,
    peer: Option<PeerName>,
}

fn show(status: &Status, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let membership = membership(status)?;
    let key = &membership.admin_key;
    let is_local = membership.admin == Some(status.name);
    if output.json {
        return terminal.print_json(&AdminNode {
            key,
            local: is_local,
            locked: membership.locked,
            node: weave_status::peers::admin_name(status),
            peer: membership.admin,
        });
    }

    let remark = if is_local { " (this node)" } else { "" };
    terminal.print_line(&format!("Admin node: {}{remark}\nAdmin key:  {key}", admin_name(status)))?;
    if !membership.locked {
        terminal.print_notes(["the mesh is unlocked. `weave lock` on the admin node locks it again"]);
    }
    Ok(())
}

fn accept(agent: &AgentClient, status: &Status, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    terminal.print_notes(outdated_list_note(status));
    let MembersAnswer::Accepted(losses) = agent.members(MembersRequest::Accept {})? else {
        return Err(agent.malformed("it sent no lost changes").into());
    };
    for loss in &losses {
        terminal.print_line(&format!("Accepted: {loss}"))?;
    }
    Ok(Outcome::changed_if(!losses.is_empty()).with_details(Details::AcceptedLosses { accepted: losses }))
}

fn trust(
    agent: &AgentClient,
    before: &Status,
    key: &str,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let key = agent.change_members(MembersRequest::Trust { key: trim(key).to_owned() })?.admin_key;
    terminal.print_line(&format!("This node trusts only the admin key {key} now."))?;
    let is_new = membership(before)?.admin_key != key;
    Ok(Outcome::changed_if(is_new).with_details(Details::AdminKey { key }))
}

fn take_over(
    agent: &AgentClient,
    status: &Status,
    file: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let before = membership(status)?;
    // The agent needs only the key, and the state can be larger than a request.
    let key = SecretText(backup::without_state(&backup::read(file)?).to_owned());
    terminal.print_notes(outdated_list_note(status));

    agent.change_members(MembersRequest::TakeOver { key })?;
    writeln!(terminal.out, "This node is the admin node now.")?;
    if before.admin != Some(status.name) {
        terminal.print_notes([format!(
            "the disk of {} may still have the admin key. If you cannot trust that node, revoke it and run `weave admin new-key`",
            admin_name(status)
        )]);
    }

    let rollout = wait_for_nodes(agent, status, Goal::Known, GOSSIP_TIMEOUT, terminal)?;
    Ok(Outcome::changed_if(!before.has_admin_key).with_rollout(rollout))
}

fn replace_key(
    agent: &AgentClient,
    status: &Status,
    confirm: &ConfirmArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    ensure_member_list(status)?;
    terminal.print_notes(outdated_list_note(status));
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
    Ok(Outcome::changed().with_details(Details::AdminKey { key: changed.admin_key }))
}
