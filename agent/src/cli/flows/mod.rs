//! `weave flows`: shows who has connected to whom in the whole mesh.

mod follow;
mod gather;
#[cfg(test)]
mod tests;
mod text;

use std::num::NonZeroU16;

use weave_base::text::trim;
use weave_base::time::unix_time;
use weave_flow_log::{FlowReport, GapKind, RETENTION};
use weave_proto::Cidr;
use weave_proto::peer::flows::FlowFilter;

pub(super) use self::gather::gather;
pub(super) use self::text::{coverage, period};
use super::client::AgentClient;
use super::error::{CommandError, CommandResult, Exit};
use super::terminal::Terminal;
use crate::status::render::clean_lines;

pub(super) const LONG_ABOUT: &str = "\
Show who has connected to whom in the last seven days, on all nodes. A line is a flow: all connections with the same source, \
destination, protocol, port and verdict. The destination of a Service's connection is the pod behind it.

END is NAMESPACE/NAME of a workload, or the name of a workload, container or node. For a host outside the mesh, it is an \
address or a network.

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
    #[arg(long, value_name = "END", value_parser = parse_end)]
    from: Option<String>,

    /// Only flows to this end
    #[arg(long, value_name = "END", value_parser = parse_end)]
    to: Option<String>,

    /// Only flows to this port
    #[arg(long, value_name = "PORT")]
    port: Option<NonZeroU16>,

    /// Only flows that network policies have denied
    #[arg(long)]
    denied: bool,

    /// Only this period, such as 90s, 10m, 2h or 3d [default: 7d, and 1m with --follow]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    since: Option<u64>,

    /// Only what this node has counted: connections to it and its pods, and those that leave the mesh or are denied there
    #[arg(long, value_name = "NODE", value_parser = parse_name)]
    node: Option<String>,

    /// Keep printing each flow that is new, or is used again after a minute's pause
    #[arg(long, short)]
    follow: bool,

    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(agent: &AgentClient, args: &FlowsArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let filter = FlowFilter {
        namespace: args.namespace.clone(),
        from: args.from.clone(),
        to: args.to.clone(),
        port: args.port.map(NonZeroU16::get),
        denied: args.denied,
        since_seconds: args.since,
        details: false,
    };
    if args.follow {
        return follow::run(agent, filter, args.node.as_deref(), args.json, terminal);
    }
    let report = gather(agent, &filter, args.node.as_deref(), terminal)?;
    if args.json {
        for flow in &report.flows {
            writeln!(terminal.out, "{}", text::json_line(flow)?)?;
        }
    } else if report.answered > 0 {
        write!(terminal.out, "{}", text::table(&report, unix_time()))?;
    }
    terminal.out.flush()?;
    for warning in report.warnings() {
        let _ = writeln!(terminal.err, "weave: {}", clean_lines(&warning));
    }
    if is_complete(&report) { Ok(()) } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Returns whether all nodes have answered, and at least one has a log.
fn is_complete(report: &FlowReport) -> bool {
    report.answered > 0 && report.gaps.iter().all(|gap| gap.kind != GapKind::NoAnswer)
}

fn parse_name(text: &str) -> Result<String, String> {
    match trim(text) {
        "" => Err("write a name, or leave the option out".to_owned()),
        name if name.len() > MAX_NAME_BYTES => Err(format!("a name has at most {MAX_NAME_BYTES} bytes")),
        name => Ok(name.to_owned()),
    }
}

/// Parses a name, an address or a network. Refuses an invalid network, which would be taken for a name and select nothing.
fn parse_end(text: &str) -> Result<String, String> {
    let end = parse_name(text)?;
    if end.split_once('/').is_some_and(|(address, _)| address.parse::<std::net::IpAddr>().is_ok()) {
        end.parse::<Cidr>().map_err(|error| error.to_string())?;
    }
    Ok(end)
}

/// Parses a number and a unit.
fn parse_seconds(text: &str) -> Result<u64, &'static str> {
    let in_unit = |(unit, seconds): (char, u64)| {
        trim(text).strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(seconds)
    };
    match text::UNITS.into_iter().find_map(in_unit) {
        Some(seconds @ 1..=RETENTION) => Ok(seconds),
        Some(_) => Err("write a period from 1s to 7d: the log keeps seven days"),
        None => Err("write a whole number and one of the units s, m, h and d, such as 10m"),
    }
}
