//! Shows flows as a table, as single lines, and as JSON.

use serde::Serialize;
use weave_flow_log::{Flow, FlowKey, FlowReport, period};
use weave_os::time::timestamp;
use weave_status::render::{Table, clean_lines};

use crate::screen::{Screen, lay_out};

/// Logs that began within this many seconds count as equally long. The agents of a new cluster do not start together.
const MAX_START_SPREAD: u64 = 60;

/// Returns the table of a report's flows, and a sentence on how far the log reaches back.
pub(super) fn table(report: &FlowReport, screen: Option<Screen>, now: u64) -> String {
    let ago = |time: u64| format!("{} ago", period(now.saturating_sub(time)));
    let mut table = Table::default();
    table
        .row(["SOURCE", "DESTINATION", "PORT", "CONNECTIONS", "FIRST", "LAST", "VERDICT"].map(str::to_owned));
    for Flow { key, connections, first, last, .. } in &report.flows {
        let [source, destination, port] = cells(key);
        table.row([
            source,
            destination,
            port,
            connections.to_string(),
            ago(*first),
            ago(*last),
            verdict(key),
        ]);
    }
    let flows = if report.flows.is_empty() { "No flows.".to_owned() } else { lay_out(&table, screen) };
    format!("{flows}\n{}\n", coverage(report, now))
}

/// Returns a sentence on how far the logs reach back.
pub(crate) fn coverage(report: &FlowReport, now: u64) -> String {
    let longest = now.saturating_sub(report.oldest_start.unwrap_or(now));
    let shortest = now.saturating_sub(report.newest_start.unwrap_or(now));
    let length =
        if longest.saturating_sub(shortest) <= MAX_START_SPREAD || period(shortest) == period(longest) {
            period(shortest)
        } else {
            format!("between {} and {}", period(shortest), period(longest))
        };
    match report.answered {
        1 => format!("The log of 1 node reaches back {length}."),
        nodes => format!("The logs of {nodes} nodes reach back {length}."),
    }
}

/// Returns source, destination, and protocol with port.
fn cells(key: &FlowKey) -> [String; 3] {
    let port =
        if key.port == 0 { key.protocol.to_string() } else { format!("{} {}", key.protocol, key.port) };
    [key.source.to_string(), key.destination.to_string(), port]
}

fn verdict(key: &FlowKey) -> String {
    key.denied_by.as_ref().map_or_else(|| "allowed".to_owned(), |policies| format!("denied by {policies}"))
}

/// Returns a flow as JSON without a line end.
pub(super) fn json_line(flow: &Flow) -> serde_json::Result<String> {
    #[derive(Serialize)]
    struct Line<'a> {
        #[serde(flatten)]
        flow: &'a Flow,
        allowed: bool,
    }
    serde_json::to_string(&Line { flow, allowed: flow.key.denied_by.is_none() })
}

/// The widths of the columns for `--follow`. They only grow, so most lines are aligned with those before them.
#[derive(Debug, Default)]
pub(super) struct FollowColumns([usize; 3]);

impl FollowColumns {
    pub(super) fn widen(&mut self, flows: &[&Flow]) {
        for flow in flows {
            for (width, cell) in self.0.iter_mut().zip(cells(&flow.key)) {
                *width = cell.chars().count().max(*width);
            }
        }
    }

    pub(super) fn line(&self, flow: &Flow) -> String {
        let [source, destination, port] = cells(&flow.key);
        let [source_width, destination_width, port_width] = self.0;
        let ends = format!("{source:source_width$} -> {destination:destination_width$}");
        let line = format!("{} {ends} {port:port_width$} {}", timestamp(flow.last), verdict(&flow.key));
        clean_lines(&line.replace('\n', "?"))
    }
}
