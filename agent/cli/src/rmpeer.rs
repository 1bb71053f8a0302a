//! `weave rmpeer`: removes peers that will never return, and takes over their addresses.

use std::panic::resume_unwind;

use clap::Args;
use serde::Serialize;
use weave_proto::local::control::{Done, Failure, FailureCode, Request};
use weave_proto::local::status::Status;
use weave_status::peers::{locked_membership, split_lists};

use super::client::{AgentClient, ClientError};
use super::error::{CommandError, CommandResult, Exit};
use super::terminal::{ConfirmArgs, JsonArgs, Terminal};

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct RmpeerArgs {
    /// Also remove a peer whose node or containers still reply. These containers lose their network
    #[arg(long)]
    pub force: bool,

    /// The peers, by name or host name
    #[arg(value_name = "PEER", required = true)]
    pub peers: Vec<String>,

    #[command(flatten)]
    confirm: ConfirmArgs,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const LONG_ABOUT: &str = "\
Remove peers that will never return, and take over their addresses. Run it on one node only, and name all that are gone.

Most of the other peers that own addresses must be connected. The oldest of them sign the removal when they have not \
reached the removed peer for five seconds. It is final, so the command asks first. A peer that others can reach is not \
removed, and without --force neither is one whose node or containers reply to a ping. To remove a member \
that you no longer trust, use `weave revoke` in a locked mesh, and otherwise rotate the mesh secret first. \
If a removed peer returns, it gives up its addresses and joins \
as a new one.

PEER is the name from `weave status ipam`, or the host name if only one peer has it.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave status ipam
  weave rmpeer node7
  weave rmpeer --yes 7a:3f:00:00:00:07";

pub(super) fn run(agent: &AgentClient, args: &RmpeerArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let status = agent.status()?;
    let peers = split_lists(&status, &args.peers);
    let question =
        format!("Remove {} for good? Containers that still run there lose their network.", peers.join(", "));
    terminal.confirm(&question, args.confirm.yes)?;
    let (removals, unanswered) = partition_results(&peers, request_removals(agent, &peers, args.force));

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

/// How many removals are requested at the same time. The agent accepts 32 connections.
const PARALLEL_REMOVALS: usize = 24;

/// Requests the removals in parallel batches, so that the other peers can sign a whole batch at once. If one
/// is refused, the others are still removed. Returns the results in the order of `peers`.
fn request_removals(agent: &AgentClient, peers: &[String], force: bool) -> Vec<Result<Done, ClientError>> {
    let request = |peer: &String| agent.execute(&Request::RmPeer { peer: peer.clone(), force });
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
