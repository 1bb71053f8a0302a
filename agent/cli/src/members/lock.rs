//! `weave lock` and `weave unlock`: switch a running mesh between admission by a member list and by the
//! secret alone.

use std::time::Duration;

use clap::Args;
use weave_proto::PeerKey;
use weave_proto::local::members::{LockCandidate, LockPreview, MembersRequest};
use weave_proto::local::status::{DataEncryption, MembershipStatus, Status};
use weave_settings::sources::Source;
use weave_status::peers::{is_revoked, locked_membership};
use weave_status::render::Table;

use super::checks::{admin_name, admin_status, lock_preview, membership, standalone_status};
use super::consequences::consequences;
use super::outcome::Outcome;
use super::rollout::{Goal, wait_for_nodes};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::{ConfirmArgs, JsonArgs, Terminal};

/// How long the agents may take to apply the change. They restart one after another, within about ten
/// seconds.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct LockArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(crate) const LOCK: &str = "\
Lock this mesh, so that it admits only its present nodes and those that `weave invite` invites. This node becomes the admin \
node. Connections last, and the commands of `weave token` admit no further nodes.

The command first lists the nodes, and admits exactly these. After `weave unlock`, run it on the former admin node.";

pub(crate) const UNLOCK: &str = "\
Unlock this mesh, so that the mesh secret alone admits a node. Revoked nodes and all old invitations have that secret. \
Run this on the admin node.";

const IN_KUBERNETES: &str = "it has no lock, because the API server holds its Nodes, settings and policies. \
                             To shut a machine out, run `kubectl weave change-secret`";

pub(crate) fn lock(
    agent: &AgentClient,
    args: &LockArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let status = agent.status()?;
    if locked_membership(&status).is_some() {
        let admin = admin_name(&status);
        terminal.print_line(&format!("The mesh is locked already. Its admin node is {admin}."))?;
        return Ok(Outcome::unchanged());
    }

    if status.membership.as_ref().and_then(|list| list.admin).is_some_and(|admin| admin != status.name) {
        return Err(CommandError::failed(format!(
            "this mesh was locked before, so only its admin node {} can lock it again: run the command there. \
             If that node is lost, see `weave admin --help`",
            admin_name(&status)
        )));
    }

    let mut preview = lock_preview(agent, IN_KUBERNETES)?;
    // List this node first.
    preview.peers.sort_by_cached_key(|peer| (peer.name != status.name, host_name(peer)));
    terminal.print_table(&table(&status, &preview))?;
    ensure_supported(&status, &preview)?;

    terminal.print_notes(remaining_gaps(&status, &preview));
    terminal.print_notes(earlier_settings_note(&status));
    terminal.confirm("Lock the mesh with these nodes as its members?", args.confirm.yes)?;

    let keys = preview.peers.iter().filter_map(|peer| Admission::of(&status, peer).key()).collect();
    let locked = agent.change_members(MembersRequest::Lock { keys })?;
    print_locked(&locked, terminal)?;

    let rollout = wait_for_nodes(agent, &status, Goal::Applied, APPLY_TIMEOUT, terminal)?;
    Ok(Outcome::changed().with_rollout(rollout))
}

/// Refuses the lock while the agent of a future member does not support it.
fn ensure_supported(status: &Status, preview: &LockPreview) -> CommandResult {
    let unsupported =
        preview.peers.iter().filter(|peer| Admission::of(status, peer) == Admission::Unsupported);
    let unsupported: Vec<_> = unsupported.map(host_name).collect();
    if unsupported.is_empty() {
        return Ok(());
    }
    Err(CommandError::failed(format!(
        "cannot lock the mesh, because the agents of {} keep no member list. Start them without --kubernetes, \
         --outside-cluster and --open-to-anyone, or remove those that are gone with `weave rmpeer`",
        unsupported.join(", ")
    )))
}

fn print_locked(locked: &MembershipStatus, terminal: &mut Terminal<'_>) -> CommandResult {
    let count = locked.members.len();
    let noun = if count == 1 { "member" } else { "members" };
    writeln!(terminal.out, "The mesh is locked, with {count} {noun}. This node is its admin node.")?;
    writeln!(terminal.out, "Public admin key: {}", locked.admin_key)?;
    terminal.print_notes(["back this node up with `weave admin backup FILE`. `weave invite` adds a node"]);
    Ok(())
}

/// Returns a note if the mesh still has values of `weave set` from an earlier lock, which apply again.
fn earlier_settings_note(status: &Status) -> Option<String> {
    let settings = &status.membership.as_ref()?.settings;
    if settings.is_empty() {
        return None;
    }
    let values: Vec<_> = settings.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let list = values.join(" ");
    Some(format!(
        "the values of the earlier lock replace the nodes' options again: {list}. The lock drops gateways, values that end a \
         protection, and values that this node's options contradict"
    ))
}

fn host_name(peer: &LockCandidate) -> String {
    peer.nickname.as_ref().map_or_else(|| peer.name.to_string(), ToString::to_string)
}

/// Whether the lock makes a peer a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    Admitted(PeerKey),
    /// Its agent has an option that rules a lock out.
    Unsupported,
    Revoked,
    UnknownKey,
}

impl Admission {
    fn of(status: &Status, peer: &LockCandidate) -> Self {
        if is_revoked(status, peer.name) {
            return Self::Revoked;
        }
        match peer.key {
            Some(key) if peer.supported => Self::Admitted(key),
            Some(_) => Self::Unsupported,
            None => Self::UnknownKey,
        }
    }

    const fn key(self) -> Option<PeerKey> {
        if let Self::Admitted(key) = self { Some(key) } else { None }
    }
}

fn table(status: &Status, preview: &LockPreview) -> Table {
    let mut table = Table::default();
    table.row(["NAME", "PEER", "STATE", "ADMITTED"].map(str::to_owned));
    for peer in &preview.peers {
        let state = match (peer.name == status.name, peer.reachable) {
            (true, _) => "this node",
            (false, true) => "online",
            (false, false) => "offline",
        };
        let verdict = match Admission::of(status, peer) {
            Admission::Admitted(_) => "yes",
            Admission::Unsupported => "no: it keeps no member list",
            Admission::Revoked => "no: it was revoked",
            Admission::UnknownKey => "no: its key is unknown",
        };
        table.row([host_name(peer), peer.name.to_string(), state.to_owned(), verdict.to_owned()]);
    }
    table
}

/// Returns a note for each thing that the operator may expect of the lock, but that it does not do.
fn remaining_gaps(status: &Status, preview: &LockPreview) -> Vec<&'static str> {
    let router = &status.router;
    let mut paths = router.peers.iter().filter_map(|peer| peer.method.as_ref());
    let mut notes = Vec::new();
    if preview.peers.iter().any(|peer| peer.key.is_none()) {
        notes.push(
            "a node whose key is unknown keeps its addresses, but is shut out. Start it before you lock the mesh, \
             or free its addresses afterwards with `weave revoke PEER`",
        );
    }
    if router.encryption.data == DataEncryption::Disabled || router.plaintext_peers.is_some() {
        notes.push(
            "the mesh stays unencrypted on some or all paths, so other hosts there can read and forge its packets. \
             Afterwards, run `weave set encrypt=true`",
        );
    } else if paths.any(|method| method.has_path() && !method.encrypted) {
        notes.push(
            "packets in trusted subnets stay unencrypted, so other hosts there can read and forge them. \
             Afterwards, run `weave set trusted-subnets=off`",
        );
    }
    if preview.gateway {
        notes.push(
            "this node stays a gateway, through which all hosts of its LAN reach the containers. \
             If you don't need that, run `weave set no-gateway=true` afterwards",
        );
    }
    notes
}

pub(crate) fn unlock(
    agent: &AgentClient,
    args: &LockArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    if locked_membership(&standalone_status(agent, IN_KUBERNETES)?).is_none() {
        terminal.print_line("The mesh is not locked.")?;
        return Ok(Outcome::unchanged());
    }

    let status = admin_status(agent, IN_KUBERNETES, terminal)?;
    // The agent refuses that too, but only after the operator has confirmed.
    if !status.node.routes.is_empty() {
        return Err(CommandError::failed(weave_exit_routes::RouteError::NeedsLock.to_string()));
    }
    terminal.print_notes([
        "revoked nodes, old tokens and all invitations have the mesh secret, which is enough to join an unlocked mesh. \
         To keep them out, follow \"Change the mesh secret\" in docs/tasks/operate.md",
    ]);
    let values = &membership(&status)?.settings;
    terminal.print_notes(consequences(agent, &status, values, Source::UnlockedMesh)?.notes);
    terminal.confirm("Unlock the mesh?", args.confirm.yes)?;

    agent.change_members(MembersRequest::Unlock {})?;
    writeln!(terminal.out, "The mesh is unlocked. `weave token` prints the command that adds a node.")?;
    terminal.print_notes([
        "all open invitations are cancelled",
        "each node keeps the last settings and policies, unless its own options say otherwise",
    ]);

    let rollout = wait_for_nodes(agent, &status, Goal::Applied, APPLY_TIMEOUT, terminal)?;
    Ok(Outcome::changed().with_rollout(rollout))
}
