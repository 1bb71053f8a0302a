//! `weave flows --follow`: polls the nodes, and prints the flows that are new or have resumed.
//!
//! Each query returns all flows of a *period* that ends now. These periods overlap, so [`KnownFlows`] filters out
//! the repetitions.
//!
//! A report can be partial, for example if a node does not answer. A flow that is missing from all reports for
//! longer than [`LOOK_BACK`] is not printed. The operator gets a warning when such a [`Gap`] begins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_flow_log::{Flow, FlowKey, FlowReport, Gap, GapKind};
use weave_proto::peer::flows::FlowFilter;

use super::FlowsArgs;
use super::gather::{ask, request_nodes};
use super::text::{self, FollowColumns};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult, Exit};
use crate::terminal::Terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(800);
/// How often the list of nodes is read again. In a large mesh, it takes megabytes.
const NODES_INTERVAL: Duration = Duration::from_secs(10);
/// The first period, unless the operator chooses one.
const FIRST_LOOK_BACK: Duration = Duration::from_secs(60);
/// The period of all further queries. An agent can take a minute to find the names of a
/// connection's ends, and logs it only then.
const LOOK_BACK: Duration = Duration::from_secs(90);
/// A flow is printed again after a longer pause than this. Open connections are noted once a
/// minute.
const MIN_PAUSE: Duration = Duration::from_secs(70);

/// Prints flows until the command is interrupted or the agent ends. Fails if no node has a flow log.
pub(super) fn run(
    agent: &AgentClient,
    filter: FlowFilter,
    args: &FlowsArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let node = args.node.as_deref();
    let first_period = filter.since_seconds.unwrap_or(FIRST_LOOK_BACK.as_secs());
    let first_filter = FlowFilter { since_seconds: Some(first_period), ..filter.clone() };
    let poll_filter = FlowFilter { since_seconds: Some(LOOK_BACK.as_secs()), ..filter };
    let mut nodes = request_nodes(agent, node)?;
    let mut listed_at = Instant::now();

    // The first period can be shorter than `LOOK_BACK`. The second query would then bring older flows, which are
    // not wanted. So all flows of `LOOK_BACK` begin as known, except for those of the first period.
    let mut known = KnownFlows::default();
    known.update(&ask(agent, &nodes, &poll_filter)?.flows);
    let mut report = ask(agent, &nodes, &first_filter)?;
    known.forget(&report.flows);

    let mut columns = FollowColumns::default();
    let mut known_gaps = KnownGaps::default();
    loop {
        let new = known.update(&report.flows);
        print_flows(new, args, &mut columns, terminal)?;
        for warning in known_gaps.update(&report.gaps) {
            terminal.print_message(&format!("weave: {warning}"));
        }
        if report.answered == 0 && report.gaps.iter().all(|gap| gap.kind == GapKind::NoLog) {
            return Err(CommandError::Printed(Exit::Failed));
        }

        std::thread::sleep(POLL_INTERVAL);
        if listed_at.elapsed() > NODES_INTERVAL {
            nodes = request_nodes(agent, node)?;
            listed_at = Instant::now();
        }
        report = ask(agent, &nodes, &poll_filter)?;
    }
}

/// Prints the flows that have the requested protocol, the oldest first.
fn print_flows(
    mut flows: Vec<&Flow>,
    args: &FlowsArgs,
    columns: &mut FollowColumns,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    flows.retain(|flow| args.has_protocol_of(flow));
    flows.sort_by_key(|flow| flow.last);
    columns.widen(&flows);
    for flow in flows {
        let line = if args.json { text::json_line(flow)? } else { columns.line(flow) };
        writeln!(terminal.out, "{line}")?;
    }
    Ok(terminal.out.flush()?)
}

/// The node and the kind of each [`Gap`] in the last report. The message is left out, because it changes with
/// the gap's age.
#[derive(Default)]
struct KnownGaps(BTreeSet<(Option<String>, GapKind)>);

impl KnownGaps {
    /// Replaces the known gaps. Returns the warnings about the new ones.
    fn update(&mut self, gaps: &[Gap]) -> Vec<String> {
        let identify = |gap: &Gap| (gap.node.clone(), gap.kind);
        let new = gaps.iter().filter(|gap| !self.0.contains(&identify(gap))).cloned().collect();
        self.0 = gaps.iter().map(identify).collect();
        FlowReport { gaps: new, ..FlowReport::default() }.warnings()
    }
}

/// The last time of each flow that was seen recently.
#[derive(Debug, Default)]
pub(super) struct KnownFlows(BTreeMap<FlowKey, u64>);

impl KnownFlows {
    /// Records the flows, which must be sorted by key as in a [`FlowReport`]. Returns those that are new or have
    /// resumed.
    pub(super) fn update<'a>(&mut self, flows: &'a [Flow]) -> Vec<&'a Flow> {
        let newest = flows.iter().map(|flow| flow.last).max().unwrap_or(0);
        let mut new = Vec::new();
        for flow in flows {
            let earlier = self.0.insert(flow.key.clone(), flow.last);
            if earlier.is_none_or(|earlier| flow.last.saturating_sub(earlier) > MIN_PAUSE.as_secs()) {
                new.push(flow);
            }
        }
        // A flow that has left the period can return only after a pause, so it need not be known any more.
        let is_listed = |key: &FlowKey| flows.binary_search_by(|flow| flow.key.cmp(key)).is_ok();
        self.0.retain(|key, last| newest.saturating_sub(*last) <= LOOK_BACK.as_secs() || is_listed(key));
        new
    }

    fn forget(&mut self, flows: &[Flow]) {
        for flow in flows {
            self.0.remove(&flow.key);
        }
    }
}
