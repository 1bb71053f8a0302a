//! `weave flows`: shows who has connected to whom in the whole mesh.

mod follow;
mod gather;
mod names;
#[cfg(test)]
mod tests;
mod text;

use std::net::IpAddr;

pub(super) use weave_flow_log::period;
use weave_flow_log::{Flow, FlowReport, Gap, GapKind, Protocol, RETENTION};
use weave_os::text::trim;
use weave_os::time::{timestamp, unix_time};
use weave_proto::Cidr;
use weave_proto::local::status::Status;
use weave_proto::peer::flows::FlowFilter;
use weave_settings::values::{PortArg, Since, TimeError};
use weave_status::absence::excused;
use weave_status::peers::expected_nodes;

pub(super) use self::gather::gather;
use self::names::Translation;
pub(super) use self::text::coverage;
use super::client::{AgentClient, ClientError};
use super::error::{CommandError, CommandResult, Exit};
use super::resolver::Resolver;
use super::terminal::Terminal;

pub(super) const LONG_ABOUT: &str = "\
Show who has connected to whom in the last seven days, on all nodes. A line is a flow: all connections with the same source, \
destination, protocol, port and verdict. The destination of a Service's connection is the pod behind it.

END is a workload or a node. A container or pod, by any name, ID or address, stands for its workload. For a host outside the \
mesh, END is a domain name, an address or a network.

Warnings name the nodes whose flows are missing. The exit status is 1 if a node did not answer, or if none has a flow log.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave flows --namespace shop
  weave flows --to shop/db --port 5432 --since 2h
  weave flows --denied --follow         what network policies deny, as it happens
  weave flows --to 0.0.0.0/0 --json     connections to nodes and to outside hosts";

/// Limits the text of a filter. No name in Kubernetes or DNS is longer, even with its namespace.
const MAX_NAME_BYTES: usize = 320;

#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(super) struct FlowsArgs {
    /// Only flows with an end in this namespace
    #[arg(long, short, value_name = "NAMESPACE", value_parser = parse_name)]
    namespace: Option<String>,

    /// Only flows from this end
    #[arg(long, value_name = "END", value_parser = parse_name)]
    from: Option<String>,

    /// Only flows to this end
    #[arg(long, value_name = "END", value_parser = parse_name)]
    to: Option<String>,

    /// Only flows to this port, as PORT or PORT/PROTOCOL
    #[arg(long, value_name = "PORT")]
    port: Option<PortArg>,

    /// Only flows that network policies have denied
    #[arg(long)]
    denied: bool,

    /// Only this period, such as 10m or 1h30m, or since a date such as 2026-12-31, in UTC unless it has an
    /// offset [default: 7d, and 1m with --follow]
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Since>,

    /// Only what this node has counted: connections to it and its pods, and those that leave the mesh or are
    /// denied there
    #[arg(long, value_name = "NODE", value_parser = parse_name)]
    node: Option<String>,

    /// Keep printing each flow that is new, or is used again after a minute's pause
    #[arg(long, short)]
    pub follow: bool,

    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

impl FlowsArgs {
    fn filter(&self) -> FlowFilter {
        FlowFilter {
            namespace: self.namespace.clone(),
            from: self.from.clone(),
            to: self.to.clone(),
            port: self.port.map(|port| port.number),
            denied: self.denied,
            since_seconds: self.since.map(|since| since.seconds_ago),
            details: false,
        }
    }

    const fn has_names(&self) -> bool {
        self.namespace.is_some() || self.from.is_some() || self.to.is_some()
    }

    /// Returns whether a flow has the protocol of `--port`. The agents select only by its number.
    fn has_protocol_of(&self, Flow { key, .. }: &Flow) -> bool {
        match self.port {
            Some(port) if port.has_protocol && key.protocol != Protocol::Any => {
                port.protocol == key.protocol.for_policies()
            }
            Some(_) | None => true,
        }
    }
}

pub(super) fn run(agent: &AgentClient, args: &FlowsArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    for end in args.from.iter().chain(&args.to) {
        check_network(agent, end)?;
    }
    if let Some(Since { seconds_ago, assumes_utc: true }) = args.since {
        let start = timestamp(unix_time().saturating_sub(seconds_ago));
        terminal.print_notes([format!("the period begins at {start} UTC")]);
    }

    if !args.follow {
        return show(agent, args, terminal);
    }
    let filter = if args.has_names() { search(agent, args, terminal)?.filter } else { args.filter() };
    follow::run(agent, filter, args, terminal)
}

/// The result of a first query with the names that the operator has written.
struct Search {
    /// The flows that these names select.
    report: FlowReport,
    /// The filter with the names that the log has for them.
    filter: FlowFilter,
    has_unknown_names: bool,
}

/// Requests the flows by the names as the operator has written them.
///
/// If these select nothing, requests the whole log to find its own names for the same ends, such as a pod's
/// workload. Prints a note for each name that stays unknown.
fn search(agent: &AgentClient, args: &FlowsArgs, terminal: &mut Terminal<'_>) -> CommandResult<Search> {
    let node = args.node.as_deref();
    let filter = args.filter();
    let report = gather(agent, &filter, node, terminal)?;

    // A folded flow sums up many addresses, so it does not show that the log knows a name.
    let selects_nothing =
        report.answered > 0 && report.flows.iter().all(|flow| flow.key.has_many_addresses());
    if !args.has_names() || !selects_nothing {
        return Ok(Search { report, filter, has_unknown_names: false });
    }

    let all = gather(agent, &FlowFilter::default(), node, terminal)?;
    let Translation { filter, notes } =
        names::translate(&Resolver::new(agent, &agent.status()?), &all, filter);
    terminal.print_notes(&notes);
    Ok(Search { report, filter, has_unknown_names: !notes.is_empty() })
}

/// Prints the flows once. Fails if a node that should be present has not answered.
fn show(agent: &AgentClient, args: &FlowsArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let Search { mut report, filter, has_unknown_names } = search(agent, args, terminal)?;
    let has_translated_names = filter != args.filter();
    if has_translated_names {
        report = gather(agent, &filter, args.node.as_deref(), terminal)?;
    }
    report.flows.retain(|flow| args.has_protocol_of(flow));

    // "No flows." would mislead if no log was searched, or if a name is unknown.
    let has_result = report.answered > 0 && !(has_unknown_names && report.flows.is_empty());
    if args.json {
        for flow in &report.flows {
            writeln!(terminal.out, "{}", text::json_line(flow)?)?;
        }
    } else if has_result {
        report = report.by_workload();
        let table = text::table(&report, terminal.screen(), unix_time());
        write!(terminal.out, "{table}")?;
    }
    terminal.out.flush()?;
    print_warnings(&report, terminal);
    ensure_complete(agent, args, report)
}

fn print_warnings(report: &FlowReport, terminal: &mut Terminal<'_>) {
    for warning in report.warnings() {
        terminal.print_message(&format!("weave: {warning}"));
    }
}

/// Fails if a node's answer is missing. A node that may be absent counts only if `--node` names it.
fn ensure_complete(agent: &AgentClient, args: &FlowsArgs, mut report: FlowReport) -> CommandResult {
    if args.node.is_none() && !have_all_answered(&report) {
        remove_excused_gaps(&mut report, &agent.status()?);
    }
    if have_all_answered(&report) { Ok(()) } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Removes the missing answers of the nodes whose absence is normal.
///
/// A gap names its node by the host name, which two nodes can share. So each absent node excuses only one gap.
fn remove_excused_gaps(report: &mut FlowReport, status: &Status) {
    let nodes = expected_nodes(status);
    for name in excused(status).keys().filter_map(|peer| nodes.get(peer)) {
        let is_silence = |gap: &Gap| gap.kind == GapKind::NoAnswer && gap.node.as_ref() == Some(name);
        if let Some(position) = report.gaps.iter().position(is_silence) {
            report.gaps.remove(position);
        }
    }
}

/// Returns whether all nodes have answered, and at least one has a log.
fn have_all_answered(report: &FlowReport) -> bool {
    report.answered > 0
        && report.gaps.iter().all(|gap| !matches!(gap.kind, GapKind::NoAnswer | GapKind::NoAccess))
}

/// Why the value of a filter option is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum FilterError {
    #[error("write a name, or leave the option out")]
    EmptyName,
    #[error("a name has at most {MAX_NAME_BYTES} bytes")]
    NameTooLong,
    #[error(transparent)]
    InvalidTime(#[from] TimeError),
    #[error("write a period from 1s to 7d: the log keeps seven days")]
    PeriodOutOfRange,
}

fn parse_name(text: &str) -> Result<String, FilterError> {
    match trim(text) {
        "" => Err(FilterError::EmptyName),
        name if name.len() > MAX_NAME_BYTES => Err(FilterError::NameTooLong),
        name => Ok(name.to_owned()),
    }
}

/// Refuses an invalid `ADDRESS/PREFIX`. Accepts an address as `weave ps` prints it, such as 10.32.0.5/12,
/// although its host bits make it no network.
fn check_network(agent: &AgentClient, end: &str) -> CommandResult {
    let has_network_form = end.split_once('/').is_some_and(|(address, _)| address.parse::<IpAddr>().is_ok());
    if !has_network_form {
        return Ok(());
    }
    let Err(error) = end.parse::<Cidr>() else { return Ok(()) };
    if is_printed_address(agent, end)? { Ok(()) } else { Err(CommandError::usage(error.to_string())) }
}

/// Returns whether `end` is an address of the pod CIDR with its prefix length.
fn is_printed_address(agent: &AgentClient, end: &str) -> Result<bool, ClientError> {
    match agent.status() {
        Ok(status) => Ok(Resolver::new(agent, &status).resolve_spelling(end).parse::<IpAddr>().is_ok()),
        // Without an agent, there is no pod CIDR.
        Err(ClientError::NotRunning { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

pub(super) fn parse_since(text: &str) -> Result<Since, FilterError> {
    let since = Since::parse(text, unix_time())?;
    if !(1..=RETENTION).contains(&since.seconds_ago) {
        return Err(FilterError::PeriodOutOfRange);
    }
    Ok(since)
}
