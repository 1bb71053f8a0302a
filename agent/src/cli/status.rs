//! `weave status`: shows the state of the node and the mesh, once or repeatedly.

use std::time::Duration;

use weave_proto::local::directory::{GroupStatus, MemberNode};

use super::args::{Part, StatusArgs};
use super::client::AgentClient;
use super::{CommandError, Exit, Terminal, dns, policy, watch};
use crate::status::render::{self, Table, View};

/// Runs the command.
pub(super) fn run(
    agent: &AgentClient,
    args: &StatusArgs,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let Some(seconds) = args.watch else { return show(agent, args, terminal) };
    let (agent, args) = (agent.clone(), args.clone());
    let changes = if args.output.json { watch::Changes::Whole } else { watch::Changes::Lines };
    let show = move |terminal: &mut Terminal<'_>| show(&agent, &args, terminal);
    watch::repeat(show, Duration::from_secs(seconds), changes, terminal)
}

/// Prints the state.
fn show(agent: &AgentClient, args: &StatusArgs, terminal: &mut Terminal<'_>) -> Result<(), CommandError> {
    let view = match (args.part, &args.pod) {
        (Some(Part::Policy), pod) => {
            return policy::status(agent, pod.as_deref(), args.output.json, terminal);
        }
        (_, Some(_)) => {
            let message = "only `weave status policy` can show a single pod";
            return Err(CommandError::Message(Exit::Usage, message.to_owned()));
        }
        (Some(Part::Dns), None) => return dns::status(agent, args.output.json, terminal),
        (Some(Part::Multicast), None) => return show_groups(agent, args.output.json, terminal),
        (None, None) => View::Summary,
        (Some(Part::Connections), None) => View::Connections,
        (Some(Part::Peers), None) => View::Peers,
        (Some(Part::Ipam), None) => View::Ipam,
        (Some(Part::Targets), None) => View::Targets,
    };
    let status = agent.status()?;
    let text = if args.output.json { render::json(&status, view)? } else { render::text(&status, view) };
    terminal.out.write_all(text.as_bytes())?;
    terminal.out.flush()?;
    if view == View::Summary && !status.is_ready() {
        return Err(CommandError::Printed(Exit::NotReady));
    }
    if args.strict && !status.problems.is_empty() {
        return Err(CommandError::Printed(Exit::Problems));
    }
    Ok(())
}

/// Prints one line per group and member: a pod of this node, or another node with members.
fn show_groups(agent: &AgentClient, is_json: bool, terminal: &mut Terminal<'_>) -> Result<(), CommandError> {
    let groups = agent.groups()?;
    if is_json {
        return Ok(writeln!(terminal.out, "{}", serde_json::to_string_pretty(&groups)?)?);
    }
    let mut table = Table::default();
    for GroupStatus { group, pods, nodes } in groups {
        let node = |MemberNode { peer, nickname }| ("node", render::named(peer, nickname.as_ref()));
        for (kind, member) in pods.into_iter().map(|pod| ("pod", pod)).chain(nodes.into_iter().map(node)) {
            table.row([group.to_string(), kind.to_owned(), member]);
        }
    }
    Ok(write!(terminal.out, "{table}")?)
}
