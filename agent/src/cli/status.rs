//! `weave status`: shows the state of the node and the mesh, once or repeatedly.

use std::time::Duration;

use super::args::{Part, StatusArgs};
use super::client::AgentClient;
use super::{CommandError, Exit, Terminal, policy, watch};
use crate::status::render::{self, View};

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
        (Some(Part::Dns), None) => {
            agent.status()?;
            writeln!(terminal.err, "note: this version has no weaveDNS")?;
            return Ok(terminal.out.write_all(if args.output.json { b"[]\n" } else { b"" })?);
        }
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
