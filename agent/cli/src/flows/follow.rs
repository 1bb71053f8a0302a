//! `weave flows --follow`: asks the nodes once a second, and prints the flows that are new or have resumed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_flow_log::{Flow, FlowKey, FlowReport, Gap, GapKind};
use weave_proto::peer::flows::FlowFilter;
use weave_status::render::clean_lines;

use super::FlowsArgs;
use super::gather::{ask, nodes};
use super::text::{self, FollowColumns};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult, Exit};
use crate::terminal::Terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(800);
/// How often the list of nodes is read again. In a large mesh, it takes megabytes.
const NODES_INTERVAL: Duration = Duration::from_secs(10);
/// The first period, unless the operator chooses one, in seconds.
const FIRST_PERIOD: u64 = 60;
/// The period of all further queries, in seconds. A connection can wait a minute for its names before it
/// enters the log.
const PERIOD: u64 = 90;
/// A flow is printed again after a pause of more than this many seconds. Open connections are noted once a
/// minute.
const MIN_PAUSE: u64 = 70;

/// Prints flows until the command is interrupted or the agent ends.
pub(super) fn run(
    agent: &AgentClient,
    mut filter: FlowFilter,
    args: &FlowsArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let node = args.node.as_deref();
    let first_period = filter.since_seconds.replace(PERIOD).unwrap_or(FIRST_PERIOD);
    let mut asked = nodes(agent, node)?;
    let mut listed_at = Instant::now();

    // The flows between the two periods are not wanted, and must not pass for new ones in the second query.
    let mut known = KnownFlows::default();
    known.update(&ask(agent, &asked, &filter, |_| {})?.flows);
    let mut report =
        ask(agent, &asked, &FlowFilter { since_seconds: Some(first_period), ..filter.clone() }, |_| {})?;
    known.forget(&report.flows);

    let mut columns = FollowColumns::default();
    let mut warned = BTreeSet::new();
    loop {
        let mut new = known.update(&report.flows);
        new.retain(|flow| args.has_protocol_of(flow));
        new.sort_by_key(|flow| flow.last);
        columns.widen(&new);
        for flow in new {
            let line = if args.json { text::json_line(flow)? } else { columns.line(flow) };
            writeln!(terminal.out, "{line}")?;
        }
        terminal.out.flush()?;

        for warning in new_warnings(&report, &mut warned) {
            let _ = writeln!(terminal.err, "weave: {}", clean_lines(&warning));
        }
        if report.answered == 0 && report.gaps.iter().all(|gap| gap.kind == GapKind::NoLog) {
            return Err(CommandError::Printed(Exit::Failed));
        }

        std::thread::sleep(POLL_INTERVAL);
        if listed_at.elapsed() > NODES_INTERVAL {
            asked = nodes(agent, node)?;
            listed_at = Instant::now();
        }
        report = ask(agent, &asked, &filter, |_| {})?;
    }
}

/// Returns the warnings about the gaps that are not `known`, and updates these. Remainders are printed as
/// flows instead.
fn new_warnings(report: &FlowReport, known: &mut BTreeSet<(Option<String>, GapKind)>) -> Vec<String> {
    // The message of a gap changes with its age.
    let identify = |gap: &Gap| (gap.node.clone(), gap.kind);
    let gaps = report.gaps.iter().filter(|gap| !known.contains(&identify(gap))).cloned().collect();
    *known = report.gaps.iter().map(identify).collect();
    FlowReport { gaps, ..FlowReport::default() }.warnings()
}

/// The last time of each flow that was seen recently.
#[derive(Debug, Default)]
pub(super) struct KnownFlows(BTreeMap<FlowKey, u64>);

impl KnownFlows {
    /// Notes the flows. Returns those that are new or have resumed.
    pub(super) fn update<'a>(&mut self, flows: &'a [Flow]) -> Vec<&'a Flow> {
        let newest = flows.iter().map(|flow| flow.last).max().unwrap_or(0);
        let mut new = Vec::new();
        for flow in flows {
            let earlier = self.0.insert(flow.key.clone(), flow.last);
            if earlier.is_none_or(|earlier| flow.last.saturating_sub(earlier) > MIN_PAUSE) {
                new.push(flow);
            }
        }
        // A flow that has left the period can return only after a pause, so it need not be known any more.
        let is_listed = |key: &FlowKey| flows.binary_search_by(|flow| flow.key.cmp(key)).is_ok();
        self.0.retain(|key, last| newest.saturating_sub(*last) <= PERIOD || is_listed(key));
        new
    }

    fn forget(&mut self, flows: &[Flow]) {
        for flow in flows {
            self.0.remove(&flow.key);
        }
    }
}
