//! `weave revoke`: shuts nodes out of a locked mesh, and reports who knows that and whether their addresses
//! are free.

mod addresses;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use weave_os::time::timestamp;
use weave_proto::PeerName;
use weave_proto::local::members::MembersRequest;
use weave_proto::local::status::{InvitationState, MembershipStatus, Status};
use weave_proto::peer::members::InvitationId;
use weave_proto::text::abridged;
use weave_settings::values::{list_items, parse_trimmed};
use weave_status::peers::{
    NoSuchPeer, host_names, is_revoked, member_names, reachable_peers, resolve_member,
};
use weave_status::render::Table;

use self::addresses::{RevokedNode, print_addresses, wait_for_addresses};
use super::checks::{admin_status, membership};
use super::invite::{admitted_by, is_open, require_known};
use super::outcome::UNCHANGED;
use super::risks::{MAX_NAMED, risks};
use super::rollout::{GOSSIP_TIMEOUT, Goal, Rollout, wait_for_nodes};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::policy_references::{NodeReference, references_to_nodes};
use crate::terminal::{ConfirmArgs, JsonArgs, Terminal};

/// How long the command waits for the addresses. They become free when the oldest members confirm that they
/// have not reached the revoked peer for five seconds.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct RevokeArgs {
    /// The nodes, by host name or peer name
    #[arg(value_name = "NODE", required_unless_present = "invitation")]
    nodes: Vec<String>,

    /// Cancel this invitation, and revoke all nodes that it has admitted
    #[arg(long, value_name = "ID", value_parser = parse_trimmed::<InvitationId>,
          conflicts_with_all = ["nodes", "keep_invitation"])]
    invitation: Option<InvitationId>,

    /// Leave the nodes' invitations open, although their disks may hold them
    #[arg(long)]
    keep_invitation: bool,

    /// Do not wait until the nodes' addresses are free
    #[arg(long)]
    no_wait: bool,

    #[command(flatten)]
    confirm: ConfirmArgs,

    #[command(flatten)]
    output: JsonArgs,
}

pub(crate) const LONG_ABOUT: &str = "\
Shut nodes out of a locked mesh, and free their addresses. Run this on the admin node. The nodes may be online or offline. \
A revoked node can only return after `weave reset --force`, with a new invitation.

If a node's invitation is still open, it is cancelled, because the node's disk may hold it. The command names the members \
that do not know of the revocation yet. They learn it from any peer. If one of them is connected, the exit status is 4.";

pub(crate) const EXAMPLES: &str = "\
Examples:
  weave revoke node7
  weave revoke --yes --keep-invitation node8    in a script that has deleted the machine
  weave revoke --invitation 5e1f09c2            if that invitation has leaked";

const IN_KUBERNETES: &str =
    "run `kubectl delete node NODE`, and then `kubectl weave change-secret` to keep the machine out";

/// The output of `--json`.
#[derive(Serialize)]
struct Revocation {
    changed: bool,
    revoked: Vec<RevokedNode>,
    cancelled: Vec<String>,
    #[serde(flatten)]
    rollout: Rollout,
}

pub(crate) fn run(agent: &AgentClient, args: &RevokeArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let before = admin_status(agent, IN_KUBERNETES, terminal)?;
    let peers = match args.invitation {
        Some(id) => invited_peers(membership(&before)?, &id.to_string())?,
        None => named_peers(&before, &args.nodes)?,
    };
    confirm(agent, &before, &peers, args.confirm, terminal)?;

    // Nodes may have joined while the operator read the question.
    let status = agent.status()?;
    let change = request_revocation(agent, &status, args, peers)?;
    let limit = if args.no_wait { Duration::ZERO } else { REMOVAL_TIMEOUT };
    if args.output.json {
        wait_and_print_json(agent, &status, change, limit, terminal)
    } else {
        wait_and_print_text(agent, &status, change, limit, terminal)
    }
}

/// Waits for the nodes, and up to `limit` for the addresses. Prints each result as soon as it is known.
fn wait_and_print_text(
    agent: &AgentClient,
    before: &Status,
    change: Change,
    limit: Duration,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    change.print(terminal)?;
    let rollout = wait_for_nodes(agent, before, Goal::Known, GOSSIP_TIMEOUT, terminal)?;
    write!(terminal.out, "{rollout}")?;
    let revoked = wait_for_addresses(agent, change.names, limit, terminal)?;
    print_addresses(&revoked, terminal)?;
    rollout.result()
}

/// Like [`wait_and_print_text`], but prints one document at the end.
fn wait_and_print_json(
    agent: &AgentClient,
    before: &Status,
    change: Change,
    limit: Duration,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let Change { names, cancelled, changed } = change;
    let rollout = wait_for_nodes(agent, before, Goal::Known, GOSSIP_TIMEOUT, terminal)?;
    let revoked = wait_for_addresses(agent, names, limit, terminal)?;
    let document = Revocation { changed, revoked, cancelled, rollout };
    terminal.print_json(&document)?;
    document.rollout.result()
}

/// What the requests have done to the member list.
struct Change {
    /// The host names of the revoked peers.
    names: BTreeMap<PeerName, String>,
    /// The IDs of the invitations that were still open.
    cancelled: Vec<String>,
    /// False if an earlier command has done all of it.
    changed: bool,
}

impl Change {
    fn print(&self, terminal: &mut Terminal<'_>) -> CommandResult {
        if self.names.is_empty() {
            terminal.print_line("The invitation has no member to revoke.")?;
        } else {
            terminal.print_line(&format!("Revoked {}.", abridged(self.names.values(), MAX_NAMED)))?;
        }
        for id in &self.cancelled {
            writeln!(terminal.out, "Cancelled the invitation {id}, which was still open.")?;
        }
        if !self.changed {
            terminal.print_line(UNCHANGED)?;
        }
        Ok(())
    }
}

/// Revokes the peers that the operator has confirmed.
///
/// With `--invitation`, cancels that first, and revokes all that it has admitted by then instead. A leaked
/// invitation can admit further nodes while the operator reads the question.
fn request_revocation(
    agent: &AgentClient,
    status: &Status,
    args: &RevokeArgs,
    mut peers: BTreeSet<PeerName>,
) -> CommandResult<Change> {
    let before = membership(status)?;
    let mut after = before.clone();
    if let Some(id) = args.invitation.map(|id| id.to_string()) {
        if is_open(&after, &id) {
            after = agent.change_members(MembersRequest::Cancel { invitation: id.clone() })?;
        }
        peers = invited_peers(&after, &id)?;
    }
    if !peers.is_empty() {
        let peers = peers.iter().copied().collect();
        after =
            agent.change_members(MembersRequest::Revoke { peers, keep_invitations: args.keep_invitation })?;
    }

    let cancelled = newly_cancelled(before, &after);
    let changed = !cancelled.is_empty() || peers.iter().any(|peer| !is_revoked(status, *peer));
    Ok(Change { names: names(status, &peers), cancelled, changed })
}

/// Shows the peers and the risks of revoking them, and asks the operator.
fn confirm(
    agent: &AgentClient,
    status: &Status,
    peers: &BTreeSet<PeerName>,
    args: ConfirmArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    if !args.yes {
        write!(terminal.err, "{}", table(status, peers))?;
    }
    terminal.print_notes(risks(status, peers));
    match references_to_nodes(agent, peers) {
        Ok(references) => terminal.print_notes(references.iter().map(stale_rule_note)),
        Err(error) => {
            terminal.print_notes([format!("cannot check whether policies name these nodes: {error}")])
        }
    }
    terminal.confirm("Revoke these nodes for good?", args.yes)
}

fn stale_rule_note(NodeReference { policy, host_name }: &NodeReference) -> String {
    format!(
        "{policy} names {host_name}: remove that rule, because a later node can get the same address or name"
    )
}

/// Returns the members that an invitation has admitted, except for the admin node.
fn invited_peers(membership: &MembershipStatus, id: &str) -> CommandResult<BTreeSet<PeerName>> {
    require_known(membership, id)?;
    let peers = admitted_by(membership, id).into_iter().map(|member| member.name);
    Ok(peers.filter(|peer| Some(*peer) != membership.admin).collect())
}

/// Resolves all names, so that one wrong name changes nothing. A word can be a list.
fn named_peers(status: &Status, words: &[String]) -> CommandResult<BTreeSet<PeerName>> {
    let mut peers = BTreeSet::new();
    for word in words {
        // Split a word only if no node has it as its whole name. A word of only separators stays whole, and is
        // refused.
        let is_unknown = matches!(resolve_member(status, word), Err(NoSuchPeer::Unknown { .. }));
        let is_list = is_unknown && list_items(word).next().is_some();
        let names = if is_list { list_items(word).collect() } else { vec![word.as_str()] };
        for name in names {
            peers.insert(named_peer(status, name)?);
        }
    }
    Ok(peers)
}

fn named_peer(status: &Status, name: &str) -> CommandResult<PeerName> {
    match resolve_member(status, name) {
        Ok(peer) if peer == status.name => Err(CommandError::failed(
            "the admin node cannot revoke itself. First run `weave admin backup FILE` here, and \
             `weave admin take-over FILE` on another member",
        )),
        Err(NoSuchPeer::Ambiguous { peers, .. }) => Err(CommandError::failed(format!(
            "{name:?} is ambiguous. Write a name from the column PEER:\n{}",
            table(status, &peers).to_string().trim_end()
        ))),
        result => Ok(result?),
    }
}

/// Returns the host name of each peer, or its peer name if it has none.
fn names(status: &Status, peers: &BTreeSet<PeerName>) -> BTreeMap<PeerName, String> {
    let mut known = host_names(status);
    known.extend(member_names(status));
    let revoked = status.membership.iter().flat_map(|membership| &membership.revoked);
    known.extend(revoked.map(|peer| (peer.name, peer.nickname.to_string())));
    peers.iter().map(|peer| (*peer, known.remove(peer).unwrap_or_else(|| peer.to_string()))).collect()
}

/// Returns the facts by which the operator can tell the peers apart.
fn table(status: &Status, peers: &BTreeSet<PeerName>) -> Table {
    let online = reachable_peers(status);
    let mut table = Table::default();
    table.row(["NAME", "PEER", "STATE", "ADMITTED", "INVITATION"].map(str::to_owned));
    for (peer, name) in names(status, peers) {
        let member =
            status.membership.iter().flat_map(|mesh| &mesh.members).find(|member| member.name == peer);
        table.row([
            name,
            peer.to_string(),
            if online.contains(&peer) { "online" } else { "offline" }.to_owned(),
            member.map_or_else(|| "no".to_owned(), |member| timestamp(member.admitted_at)),
            member.and_then(|member| member.invitation.as_deref()).unwrap_or("-").to_owned(),
        ]);
    }
    table
}

fn newly_cancelled(before: &MembershipStatus, after: &MembershipStatus) -> Vec<String> {
    let cancelled =
        after.invitations.iter().filter(|invitation| invitation.state == InvitationState::Cancelled);
    cancelled
        .filter(|invitation| is_open(before, &invitation.id))
        .map(|invitation| invitation.id.clone())
        .collect()
}
