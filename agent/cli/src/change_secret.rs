//! The part of `kubectl weave change-secret` that runs in an agent's pod, once per step.
//!
//! The Kubernetes Secret holds a list of mesh secrets, and each [`Step`] of a rotation changes that list. The
//! command reads the Secret from its standard input, waits until all agents use its list, and prints the next
//! one. The kubectl plugin writes that with the operator's rights, because agents may not.
//!
//! The queries travel through the mesh. So they also reach external nodes, and Nodes whose kubelet the API
//! server cannot reach.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::text::abridged;
use weave_settings::values::parse_seconds;
use weave_status::peers::{expected_nodes, resolve_peer, split_lists};

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::terminal::Terminal;
use crate::secret_change::{OtherWriters, SecretChange, Step};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the command waits before it names nodes. A healthy agent reads its secrets every two seconds.
const NOTE_DELAY: Duration = Duration::from_secs(5);
/// How long a node may take to answer, in seconds.
const QUERY_TIMEOUT_SECS: u32 = 3;
/// How many nodes are asked at the same time.
const PARALLEL_QUERIES: u32 = 64;
/// The most nodes that a note names.
const MAX_NAMED_NODES: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(super) struct ChangeSecretArgs {
    /// Do not wait for this node, by host name or peer name. Can be repeated
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,

    /// Stop if a step takes this many seconds, or a duration such as 5m
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "10m")]
    timeout: u64,

    /// Change nothing, but wait until all agents have the secrets that the Secret lists
    #[arg(long)]
    wait_only: bool,

    /// Rotate the secret although another controller has written it
    #[arg(long, conflicts_with = "wait_only")]
    force: bool,

    /// Set by the plugin: the standard input has the Secret of this namespace
    #[arg(long, hide = true)]
    secret_of: Option<String>,
}

/// Why the command waits for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    NoAnswer,
    OtherSecrets,
    /// A node outside the cluster has other secrets.
    ExternalNode,
}

impl Obstacle {
    fn advice(self, namespace: &str) -> String {
        match self {
            Self::NoAnswer => {
                "no answer. --without NODE skips a node that is down: a Node gets the new secret when it \
                 returns, but an external node then needs a new token"
                    .to_owned()
            }
            Self::OtherSecrets => {
                "the agent has other secrets than the Secret. It may not reach the API server, or may have \
                 its own --secret-file. If the node is no longer yours, add --without NODE"
                    .to_owned()
            }
            Self::ExternalNode => format!(
                "an external node cannot read the Secret. Copy this step's list to its secret file:\n  \
                 kubectl -n {namespace} get secret weave-net-secret -o jsonpath='{{.data.secrets}}' | base64 -d | \
                 ssh root@MACHINE 'cat > /var/lib/weave/cluster-secret'"
            ),
        }
    }
}

pub(super) fn run(
    agent: &AgentClient,
    args: &ChangeSecretArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let Some(namespace) = &args.secret_of else {
        return Err(CommandError::usage(
            "in Kubernetes, run `kubectl weave change-secret` with the plugin of this version; elsewhere, follow \
             docs/tasks/operate.md#change-the-mesh-secret",
        ));
    };

    let object = serde_json::from_reader(std::io::stdin().lock()).map_err(input_error)?;
    let change = SecretChange::new(object).map_err(CommandError::Agent)?;
    let step = if args.wait_only {
        Step::NotStarted
    } else {
        let other_writers = if args.force { OtherWriters::Overrule } else { OtherWriters::Refuse };
        change.last_step(other_writers).map_err(CommandError::Agent)?
    };

    let AgentCount { confirmed, expected } =
        wait_for_agents(agent, change.fingerprint, namespace, args, terminal)?;
    writeln!(terminal.err, "{confirmed} of {expected} agents {}.", result_of(step))?;
    if !args.wait_only {
        writeln!(terminal.out, "{}", change.next_write(step).map_err(CommandError::Agent)?.as_str())?;
    }
    Ok(())
}

fn input_error(error: serde_json::Error) -> CommandError {
    if error.is_io() {
        return CommandError::usage(format!("cannot read the standard input: {error}"));
    }
    // Leave out the parser's message, which could quote the secret.
    CommandError::usage("the standard input has no Secret in JSON")
}

/// Says what all agents do once they have the list of this step.
const fn result_of(step: Step) -> &'static str {
    match step {
        Step::NotStarted => "have the secrets that the Secret lists",
        Step::NewAccepted => "accept the new secret (step 1 of 3)",
        Step::NewUsed => "use the new secret (step 2 of 3)",
        Step::OldRemoved => "refuse the old secret and its tokens (step 3 of 3)",
    }
}

struct AgentCount {
    confirmed: usize,
    /// The nodes of the mesh, including the skipped ones.
    expected: usize,
}

/// Waits until all agents report the fingerprint, except the skipped ones. `namespace` is that of the Secret.
fn wait_for_agents(
    agent: &AgentClient,
    fingerprint: u64,
    namespace: &str,
    args: &ChangeSecretArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult<AgentCount> {
    let started = Instant::now();
    let mut status = agent.status()?;
    let mut confirmations = Confirmations::new(fingerprint, &status, &args.without)?;
    let mut printed_notes = BTreeSet::new();
    loop {
        let names = expected_nodes(&status);
        let obstacles = confirmations.ask(agent, &status, &names)?;
        if obstacles.is_empty() {
            return Ok(AgentCount { confirmed: confirmations.confirmed.len(), expected: names.len() });
        }

        let is_late = started.elapsed().as_secs() >= args.timeout;
        if is_late || started.elapsed() >= NOTE_DELAY {
            print_new_notes(&obstacles, namespace, &mut printed_notes, terminal);
        }
        if is_late {
            let nodes: Vec<_> = obstacles.values().flatten().collect();
            return Err(CommandError::not_ready(format!(
                "stopped waiting for {}: repeat the command to continue",
                abridged(nodes, MAX_NAMED_NODES)
            )));
        }

        std::thread::sleep(POLL_INTERVAL);
        status = agent.status()?;
    }
}

/// The host names of the nodes for which the command waits, by the reason.
type Obstacles<'a> = BTreeMap<Obstacle, BTreeSet<&'a String>>;

/// Tracks which agents have reported the fingerprint of the Secret's list.
struct Confirmations {
    fingerprint: u64,
    skipped: BTreeSet<PeerName>,
    confirmed: BTreeSet<PeerName>,
}

impl Confirmations {
    /// Returns an error if a name in `without` stands for no node, or for several.
    fn new(fingerprint: u64, status: &Status, without: &[String]) -> CommandResult<Self> {
        let mut skipped = BTreeSet::new();
        for node in split_lists(status, without) {
            skipped.insert(resolve_peer(status, &node)?);
        }
        Ok(Self { fingerprint, skipped, confirmed: BTreeSet::new() })
    }

    /// Asks those of the nodes whose confirmation is missing. Returns the ones that still do not confirm.
    fn ask<'a>(
        &mut self,
        agent: &AgentClient,
        status: &Status,
        names: &'a BTreeMap<PeerName, String>,
    ) -> CommandResult<Obstacles<'a>> {
        let awaited =
            names.keys().filter(|peer| !self.skipped.contains(peer) && !self.confirmed.contains(peer));
        let peers = awaited.copied().collect();
        let query = PeerQuery {
            peers,
            query: Query::Secrets {},
            timeout: QUERY_TIMEOUT_SECS,
            parallel: PARALLEL_QUERIES,
        };

        let mut obstacles = Obstacles::new();
        agent.ask(query, |answer| match obstacle(status, &answer, self.fingerprint) {
            Some(obstacle) => obstacles.entry(obstacle).or_default().extend(names.get(&answer.peer)),
            None => {
                self.confirmed.insert(answer.peer);
            }
        })?;
        Ok(obstacles)
    }
}

/// Prints a note for each obstacle, unless `printed` has it already.
fn print_new_notes(
    obstacles: &Obstacles<'_>,
    namespace: &str,
    printed: &mut BTreeSet<String>,
    terminal: &mut Terminal<'_>,
) {
    for (obstacle, nodes) in obstacles {
        let note =
            format!("waiting for {}: {}", abridged(nodes, MAX_NAMED_NODES), obstacle.advice(namespace));
        if !printed.contains(&note) {
            terminal.print_notes([&note]);
            printed.insert(note);
        }
    }
}

/// Returns why an answer does not confirm the fingerprint. `None` if it does.
fn obstacle(status: &Status, answer: &PeerAnswer, fingerprint: u64) -> Option<Obstacle> {
    match &answer.result {
        Ok(reported) if reported.as_u64() == Some(fingerprint) => None,
        Ok(_) if is_outside(status, answer.peer) => Some(Obstacle::ExternalNode),
        Ok(_) => Some(Obstacle::OtherSecrets),
        Err(_) => Some(Obstacle::NoAnswer),
    }
}

fn is_outside(status: &Status, peer: PeerName) -> bool {
    status.ipam.iter().flat_map(|ipam| &ipam.shares).any(|share| share.peer == peer && share.outside)
}
