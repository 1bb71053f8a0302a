//! `weave invite`: creates, lists and cancels the invitations of a locked mesh.

use clap::Args;
use serde::Serialize;
use weave_os::time::timestamp;
use weave_proto::local::members::{AbsenceMark, MembersAnswer, MembersRequest};
use weave_proto::local::status::{InvitationState, InvitationStatus, MemberStatus, MembershipStatus, Status};
use weave_proto::peer::members::InvitationId;
use weave_proto::text::abridged;
use weave_settings::Target;
use weave_settings::values::{List, ListOf, parse_peer, parse_seconds_in, parse_trimmed};
use weave_status::absence::MIN_ABSENCE_SECS;
use weave_status::render::Table;

use super::checks::{admin_status, locked_status, membership};
use super::outcome::{Outcome, report};
use super::rollout::{GOSSIP_TIMEOUT, Goal, wait_for_nodes};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::peers::{print_unit_note, target_texts};
use crate::terminal::{JsonArgs, Terminal};

/// The most admitted members that a line names. The JSON has all.
const MAX_NAMED: usize = 5;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct InviteArgs {
    /// How long the invitation is valid, such as 30m or 90d
    #[arg(long = "for", value_name = "DURATION", default_value = "24h",
          value_parser = |text: &str| parse_seconds_in(text, 1..=u32::MAX))]
    lifetime: u32,

    /// How many nodes the invitation admits
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,

    /// Its nodes are often switched off, which is then no problem
    #[arg(long, conflicts_with_all = ["list", "cancel"])]
    often_off: bool,

    /// Revoke each of its nodes after an absence of this time, such as 1h
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["list", "cancel", "often_off"],
          value_parser = |text: &str| parse_seconds_in(text, MIN_ABSENCE_SECS..=u32::MAX))]
    temporary: Option<u32>,

    /// List the open invitations, and the latest ones that have ended
    #[arg(long, conflicts_with_all = ["lifetime", "uses", "addresses", "cancel"])]
    list: bool,

    /// End this invitation; the nodes that it has admitted stay members
    #[arg(long, value_name = "ID", value_parser = parse_trimmed::<InvitationId>,
          conflicts_with_all = ["lifetime", "uses", "addresses"])]
    cancel: Option<InvitationId>,

    /// Addresses at which other nodes reach this one, as HOST or HOST:PORT [default: those of its routes]
    #[arg(value_name = "ADDRESS", value_parser = ListOf(parse_peer))]
    addresses: Vec<List<Target>>,

    #[command(flatten)]
    output: JsonArgs,
}

impl InviteArgs {
    /// Returns how the mesh treats an absence of the invited nodes. `None` for ordinary members.
    fn absence_mark(&self) -> Option<AbsenceMark> {
        if self.often_off { Some(AbsenceMark::OftenOff) } else { self.temporary.map(AbsenceMark::Temporary) }
    }
}

/// The output of `weave invite --json`.
#[derive(Serialize)]
struct NewInvitation<'a> {
    command: &'a str,
    expires_at: Option<u64>,
    id: &'a str,
    token: Option<&'a str>,
    uses: u32,
}

pub(crate) const LONG_ABOUT: &str = "\
Print the command that adds one node to a locked mesh within a day. Run this on the admin node, whose agent must also run \
when the new node joins. Keep the printed command like a password: it cannot be shown again.

Invitations expire, but members do so only with --temporary.";

pub(crate) const EXAMPLES: &str = "\
Examples:
  weave invite
  weave invite 203.0.113.7             if other nodes reach this one by that address
  weave invite --uses 100 --for 90d    for machines that start automatically
  weave invite --list
  weave invite --cancel 5e1f09c2";

const IN_KUBERNETES: &str = "a new Node joins by itself. For another machine, run `kubectl weave token`";

pub(crate) fn run(agent: &AgentClient, args: &InviteArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    if args.list {
        return list(membership(&locked_status(agent, IN_KUBERNETES)?)?, args.output, terminal);
    }
    let status = admin_status(agent, IN_KUBERNETES, terminal)?;
    match args.cancel {
        Some(id) => {
            report(args.output, terminal, |terminal| cancel(agent, &status, &id.to_string(), terminal))
        }
        None => create(agent, args, terminal),
    }
}

fn create(agent: &AgentClient, args: &InviteArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let uses = args.uses;
    let mark = args.absence_mark();
    let request = MembersRequest::Invite {
        seconds: args.lifetime.into(),
        uses,
        addresses: target_texts(&args.addresses),
        mark,
    };
    let MembersAnswer::Invited { invitation, command } = agent.members(request)? else {
        return Err(agent.malformed("it sent no invitation").into());
    };

    let InvitationStatus { id, expires_at, .. } = invitation;
    if args.output.json {
        // The agent sends the token only as a part of the `weave launch` command.
        let token = command.0.split_whitespace().skip_while(|word| *word != "--token").nth(1);
        return terminal.print_json(&NewInvitation { command: &command.0, expires_at, id: &id, token, uses });
    }

    terminal.print_line(&command.0)?;
    let noun = if uses == 1 { "node" } else { "nodes" };
    let until = match expires_at {
        Some(end) => format!(" until {} UTC", timestamp(end)),
        None => String::new(),
    };
    terminal.print_notes([format!(
        "invitation {id} admits {uses} {noun}{until}. Keep the command like a password"
    )]);
    print_unit_note(terminal);
    Ok(())
}

/// Returns the members that an invitation has admitted.
pub(super) fn admitted_by<'a>(membership: &'a MembershipStatus, id: &str) -> Vec<&'a MemberStatus> {
    membership.members.iter().filter(|member| member.invitation.as_deref() == Some(id)).collect()
}

pub(super) fn is_open(membership: &MembershipStatus, id: &str) -> bool {
    membership
        .invitations
        .iter()
        .any(|invitation| invitation.id == id && invitation.state == InvitationState::Open)
}

/// Refuses an ID that neither an invitation nor a member has.
pub(crate) fn require_known(membership: &MembershipStatus, id: &str) -> CommandResult {
    if membership.invitations.iter().all(|invitation| invitation.id != id)
        && admitted_by(membership, id).is_empty()
    {
        return Err(CommandError::failed(format!(
            "no invitation has the ID {id}: see `weave invite --list`"
        )));
    }
    Ok(())
}

fn host_names(members: &[&MemberStatus]) -> String {
    abridged(members.iter().map(|member| &member.nickname), MAX_NAMED)
}

fn cancel(
    agent: &AgentClient,
    status: &Status,
    id: &str,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let before = membership(status)?;
    require_known(before, id)?;

    let was_open = is_open(before, id);
    let after = if was_open {
        let after = agent.change_members(MembersRequest::Cancel { invitation: id.to_owned() })?;
        writeln!(terminal.out, "Cancelled the invitation {id}.")?;
        after
    } else {
        writeln!(terminal.out, "The invitation {id} has ended already.")?;
        before.clone()
    };

    let admitted = admitted_by(&after, id);
    if !admitted.is_empty() {
        terminal.print_notes([format!(
            "it has admitted {}. To revoke all its members, run `weave revoke --invitation {id}`",
            host_names(&admitted)
        )]);
    }

    let rollout = wait_for_nodes(agent, status, Goal::Known, GOSSIP_TIMEOUT, terminal)?;
    Ok(Outcome::changed_if(was_open).with_rollout(rollout))
}

#[derive(Serialize)]
struct ListedInvitation<'a> {
    #[serde(flatten)]
    invitation: &'a InvitationStatus,
    admitted: Vec<&'a MemberStatus>,
}

fn list(membership: &MembershipStatus, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let invitations = membership.invitations.iter();
    let rows: Vec<_> = invitations
        .map(|invitation| ListedInvitation { invitation, admitted: admitted_by(membership, &invitation.id) })
        .collect();
    if output.json {
        return terminal.print_json(&rows);
    }

    let mut table = Table::default();
    table.row(["ID", "STATE", "USES-LEFT", "EXPIRES", "ADMITTED"].map(str::to_owned));
    for ListedInvitation { invitation, admitted } in rows {
        table.row([
            invitation.id.clone(),
            invitation.state.name().to_owned(),
            invitation.uses_left.to_string(),
            invitation.expires_at.map_or_else(|| "-".to_owned(), timestamp),
            if admitted.is_empty() { "-".to_owned() } else { host_names(&admitted) },
        ]);
    }
    terminal.print_table(&table)
}
