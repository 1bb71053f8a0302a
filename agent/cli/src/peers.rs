//! `weave token`, `connect`, `forget` and `rmpeer`: add peers to the mesh, and remove them.

use std::panic::resume_unwind;

use clap::Args;
use serde::Serialize;
use weave_proto::local::control::{Done, Failure, FailureCode, Request};
use weave_proto::local::status::Status;
use weave_settings::values::{List, ListOf, parse_peer};
use weave_settings::{Target, advice};
use weave_status::peers::{locked_membership, split_lists};
use weave_status::render;

use super::client::{AgentClient, ClientError};
use super::error::{CommandError, CommandResult, Exit};
use super::terminal::{JsonArgs, Terminal};

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct TokenArgs {
    /// Addresses at which other nodes reach this one, as HOST or HOST:PORT [default: those of its routes]
    #[arg(value_name = "ADDRESS", value_parser = ListOf(parse_peer))]
    pub addresses: Vec<List<Target>>,

    #[command(flatten)]
    pub output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ConnectArgs {
    /// Forget all earlier targets first
    #[arg(long)]
    pub replace: bool,

    /// The peers, as HOST or HOST:PORT; an IPv6 address with a port needs brackets
    #[arg(value_name = "PEER", required_unless_present = "replace", value_parser = ListOf(parse_peer))]
    pub peers: Vec<List<Target>>,

    #[command(flatten)]
    pub output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ForgetArgs {
    /// The peers, as `weave status targets` lists them
    #[arg(value_name = "PEER", required = true, value_parser = ListOf(parse_peer))]
    pub peers: Vec<List<Target>>,

    #[command(flatten)]
    pub output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct RmpeerArgs {
    /// Has no effect: a removal always needs the signatures of the other peers
    #[arg(long)]
    pub force: bool,

    /// The peers, by name or host name
    #[arg(value_name = "PEER", required = true)]
    pub peers: Vec<String>,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const TOKEN: &str = "\
Print the command that adds a node to this mesh. All further nodes can use the same command, in any order. Each waits \
until it reaches a node of the mesh, and gets its addresses from there.

The token contains the settings on which all nodes must agree, such as encryption, and the mesh secret. \
Whoever has it can join: keep it like a password. It is valid until the secret is \
changed. A locked mesh has `weave invite` instead.";

pub(super) const TOKEN_EXAMPLES: &str = "\
Examples:
  weave token
  weave token 203.0.113.7        if other nodes reach this one by that address";

pub(super) const CONNECT: &str = "\
Connect to further peers. The agent keeps trying until `weave forget`, also after a restart with --resume. One peer is \
enough, because it reports the others.";

pub(super) const CONNECT_EXAMPLES: &str = "\
Examples:
  weave connect 10.0.0.7 node8.example:6783 '[fd00::9]:6783'
  weave connect --replace 10.0.0.7";

pub(super) const FORGET: &str = "\
Stop connecting to peers. Existing connections stay. The agent still connects to peers that others report, unless it was \
started with --no-discovery.";

pub(super) const RMPEER: &str = "\
Remove peers that will never return, and take over their addresses. Run it on one node only, and name all that are gone.

Most of the other peers that own addresses must be connected. The oldest of them sign the removal when they have not \
reached the removed peer for five seconds. It is final. A peer that others can reach is not removed. To remove a member \
that you no longer trust, use `weave revoke` in a locked mesh, and otherwise rotate the mesh secret first. \
If a removed peer returns, it gives up its addresses and joins \
as a new one.

PEER is the name from `weave status ipam`, or the host name if only one peer has it.";

pub(super) const RMPEER_EXAMPLES: &str = "\
Examples:
  weave status ipam
  weave rmpeer node7
  weave rmpeer 7a:3f:00:00:00:07";

pub(super) fn connect(agent: &AgentClient, args: &ConnectArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let done =
        agent.execute(&Request::Connect { peers: target_texts(&args.peers), replace: args.replace })?;
    print_done(&done, args.output, terminal)
}

pub(super) fn forget(agent: &AgentClient, args: &ForgetArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let done = agent.execute(&Request::Forget { peers: target_texts(&args.peers) })?;
    print_done(&done, args.output, terminal)
}

pub(super) fn token(agent: &AgentClient, args: &TokenArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let done = agent.execute(&Request::Token { addresses: target_texts(&args.addresses) })?;
    if !args.output.json {
        print_unit_note(terminal);
    }
    print_done(&done, args.output, terminal)
}

/// Says how a node with systemd uses the command that adds it.
pub(super) fn print_unit_note(terminal: &mut Terminal<'_>) {
    if terminal.is_interactive && advice::has_unit() {
        let file = advice::SETTINGS_FILE;
        terminal.print_notes([format!(
            "on a node with systemd, set WEAVE_TOKEN in {file} to the last word of this command, and run \
             `systemctl enable --now weave`"
        )]);
    }
}

pub(super) fn target_texts(targets: &[List<Target>]) -> Vec<String> {
    targets.iter().flatten().map(ToString::to_string).collect()
}

fn print_done(done: &Done, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let text = if output.json { serde_json::to_string(done)? } else { render::clean_lines(&done.message) };
    Ok(writeln!(terminal.out, "{text}")?)
}

/// How many removals are requested at the same time. The agent accepts 32 connections.
const PARALLEL_REMOVALS: usize = 24;

/// Requests the removals in parallel batches, so that the other peers can sign a whole batch at once. If one
/// is refused, the others are still removed. Returns the results in the order of `peers`.
fn request_removals(agent: &AgentClient, peers: &[String]) -> Vec<Result<Done, ClientError>> {
    let request = |peer: &String| agent.execute(&Request::RmPeer { peer: peer.clone() });
    let mut results = Vec::new();
    for batch in peers.chunks(PARALLEL_REMOVALS) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = batch.iter().map(|peer| scope.spawn(move || request(peer))).collect();
            for thread in threads {
                results.push(thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
            }
        });
    }

    // A removal in an early batch can time out because it depends on the removals in later batches. Repeat
    // such requests.
    if peers.len() > PARALLEL_REMOVALS && results.iter().any(Result::is_ok) {
        for (result, peer) in results.iter_mut().zip(peers) {
            if matches!(result, Err(ClientError::Refused(failure)) if failure.code == FailureCode::TimedOut) {
                *result = request(peer);
            }
        }
    }
    results
}

/// The agent's response for one peer, and an entry of `weave rmpeer --json`.
#[derive(Serialize)]
#[serde(untagged)]
enum Removal<'a> {
    Done { done: Done, peer: &'a str },
    Failed { failed: Failure, peer: &'a str },
}

/// Returns the removals that the agent has made or refused, and the error of the first request without a
/// response.
fn partition_results(
    peers: &[String],
    results: Vec<Result<Done, ClientError>>,
) -> (Vec<Removal<'_>>, Option<ClientError>) {
    let mut removals = Vec::new();
    let mut unanswered = None;
    for (peer, result) in peers.iter().zip(results) {
        match result {
            Ok(done) => removals.push(Removal::Done { done, peer }),
            Err(ClientError::Refused(failed)) => removals.push(Removal::Failed { failed, peer }),
            Err(error) => {
                unanswered.get_or_insert(error);
            }
        }
    }
    (removals, unanswered)
}

impl Removal<'_> {
    fn print(&self, terminal: &mut Terminal<'_>) -> CommandResult {
        match self {
            Self::Done { done, .. } => terminal.print_line(&done.message)?,
            Self::Failed { failed, peer } => {
                terminal.print_message(&format!("weave: cannot remove {peer:?}: {}", failed.message));
            }
        }
        Ok(())
    }

    fn exit(&self) -> Exit {
        match self {
            Self::Done { .. } => Exit::Done,
            Self::Failed { failed, .. } => failed.code.into(),
        }
    }
}

pub(super) fn rmpeer(agent: &AgentClient, args: &RmpeerArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    if args.force {
        let note = "--force has no effect: a removal needs the signatures of the other peers";
        writeln!(terminal.err, "note: {note}")?;
    }

    let status = agent.status()?;
    let peers = split_lists(&status, &args.peers);
    let (removals, unanswered) = partition_results(&peers, request_removals(agent, &peers));

    // A removal cannot be undone, so each known result is printed, also if another request got no response.
    if args.output.json {
        terminal.print_json(&removals)?;
    } else {
        for removal in &removals {
            removal.print(terminal)?;
        }
        print_return_note(&status, &removals, terminal)?;
    }
    if let Some(error) = unanswered {
        return Err(error.into());
    }
    match removals.iter().map(Removal::exit).max() {
        None | Some(Exit::Done) => Ok(()),
        Some(worst) => Err(CommandError::Printed(worst)),
    }
}

/// Says how to keep a removed node from joining again.
fn print_return_note(
    status: &Status,
    removals: &[Removal<'_>],
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    if locked_membership(status).is_some() {
        terminal.print_notes([STAYS_MEMBER]);
    } else if removals.iter().any(|removal| matches!(removal, Removal::Done { .. })) {
        writeln!(terminal.err, "note: {CAN_RETURN}")?;
    }
    Ok(())
}

/// The note in a locked mesh, also after a refusal.
const STAYS_MEMBER: &str = "\
in a locked mesh, a removed node stays a member, and joins again when it is switched on. To keep it out, run \
`weave revoke NODE` on the admin node. That needs no new secret, and also works while the node is online.";

/// The note after a removal.
const CAN_RETURN: &str = "\
a removed node joins again when it is switched on. Only a new mesh secret keeps it out.
Create one with `head -c 32 /dev/urandom | base64`. Then edit /var/lib/weave/cluster-secret, or your --secret-file.
After each step, wait until the agents of all nodes have logged \"mesh secret changed\":
  1. Add the new secret as the second line.
  2. Swap the two lines.
  3. Delete the second line, on all nodes within an hour.
In Kubernetes, or without such a file, follow \"Change the mesh secret\" in docs/tasks/operate.md.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_without_a_response_hides_no_later_result() {
        let peers = ["first".to_owned(), "second".to_owned()];
        let refusal = ClientError::Refused(Failure::new(FailureCode::Denied, "no"));
        let results = vec![
            Err(ClientError::NoAnswer {
                socket: "weave.sock".into(),
                limit: std::time::Duration::from_secs(35),
            }),
            Err(refusal),
        ];

        let (removals, unanswered) = partition_results(&peers, results);
        assert!(matches!(removals.as_slice(), [Removal::Failed { peer: "second", .. }]));
        assert!(matches!(unanswered, Some(ClientError::NoAnswer { .. })));
    }
}
