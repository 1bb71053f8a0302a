//! `weave check`: has all nodes test the paths between them, and says what is wrong.
//!
//! The agent of this node asks all others ([`Query::Check`]). Each tests the paths from its node, at the same time. [`summary`]
//! joins their reports.

mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode, PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::peer::check::CheckReport;

use self::summary::Summary;
use super::args::JsonArgs;
use super::client::{AgentClient, ClientError};
use super::{CommandError, Exit, Terminal};
use crate::api::control::resolve_peer;
use crate::diagnose::check::schedule::{delay, longest_check};

/// The long help text.
pub(super) const LONG_ABOUT: &str = "\
Test the paths between all nodes. Each agent sends packets from its node to all others, on the way that packets of pods take: \
small ones, packets of the largest size, and a TCP connection with data. Where packets must be encrypted, it also looks for \
readable ones on the node's network devices.

The table names each problem with the nodes, the reason and what helps. The exit status is 1 if packets are lost or readable, or if an \
agent did not answer. Warnings do not change it. 500 nodes take about half a minute. A node sends at most 20 tests per second.";

/// Examples for the help text.
pub(super) const EXAMPLES: &str = "\
Examples:
  weave check
  weave check node3                     only the paths from and to node3
  kubectl -n kube-system exec ds/weave-net -- weave check";

/// `weave check`.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub struct CheckArgs {
    /// Test only paths from or to these nodes, by host name or peer name [default: all]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,

    /// How to print.
    #[command(flatten)]
    pub output: JsonArgs,
}

/// Time for messages between agents, in addition to that of the tests.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);

/// Tests the mesh.
pub(super) fn check(
    agent: &AgentClient,
    args: &CheckArgs,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let status = agent.status()?;
    let names = names(&status);
    let only = args
        .nodes
        .iter()
        .map(|node| resolve_peer(&status, node).map_err(|error| ClientError::Refused(error.into())))
        .collect::<Result<BTreeSet<_>, _>>()?;
    let peers: Vec<PeerName> = names.keys().copied().collect();
    let timeout = longest_check(peers.len()) + ANSWER_TIMEOUT;
    let query = PeerQuery {
        query: Query::Check { peers: peers.iter().copied().collect(), only: only.clone() },
        timeout: u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX),
        parallel: u32::MAX,
        peers,
    };
    let nodes = names.len();
    let longest = delay(nodes).as_secs() + 1;
    terminal.progress(&format!("testing the paths between {nodes} nodes; this takes about {longest} s"));
    let mut answers = BTreeMap::new();
    agent.ask(query, |PeerAnswer { peer, result }| {
        answers.insert(peer, result.and_then(parse));
        terminal.progress(&format!("{} of {nodes} nodes have finished", answers.len()));
    })?;
    terminal.progress("");
    let summary = Summary { names, answers, only };
    let text = if args.output.json {
        serde_json::to_string_pretty(&summary.to_json())? + "\n"
    } else {
        summary.to_string()
    };
    terminal.out.write_all(text.as_bytes())?;
    if summary.is_ok() { Ok(()) } else { Err(CommandError::Printed(Exit::Failed)) }
}

fn parse(answer: serde_json::Value) -> Result<CheckReport, Failure> {
    serde_json::from_value(answer).map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))
}

/// Returns all peers that this node knows, with their host names. Those that are away own addresses.
pub(super) fn names(status: &Status) -> BTreeMap<PeerName, String> {
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    let owners = shares.map(|share| {
        let name = share.nickname.as_ref().map_or_else(|| share.peer.to_string(), ToString::to_string);
        (share.peer, name)
    });
    let peers = status.router.peers.iter().map(|peer| (peer.name, peer.nickname.to_string()));
    owners.chain(peers).collect()
}
