//! Shows flows as a table, as single lines, and as JSON.

use serde::Serialize;
use weave_flow_log::{Flow, FlowKey, FlowReport, period};
use weave_os::time::timestamp;
use weave_status::render::{Table, clean_lines, pad};

use crate::screen::{Screen, lay_out};

/// Logs that began within this many seconds count as equally long. The agents of a new cluster do not start
/// together.
const MAX_START_SPREAD: u64 = 60;

/// Returns the table of a report's flows, and a sentence on how far the log reaches back.
pub(super) fn table(report: &FlowReport, screen: Option<Screen>, now: u64) -> String {
    let ago = |time: u64| format!("{} ago", period(now.saturating_sub(time)));
    let mut table = Table::default();
    table
        .row(["SOURCE", "DESTINATION", "PORT", "CONNECTIONS", "FIRST", "LAST", "VERDICT"].map(str::to_owned));
    for Flow { key, connections, first, last, .. } in &report.flows {
        let Cells { source, destination, port } = Cells::from(key);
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
    let began_together = longest.saturating_sub(shortest) <= MAX_START_SPREAD;
    // `period` rounds, so different lengths can have the same text.
    let length = if began_together || period(shortest) == period(longest) {
        period(shortest)
    } else {
        format!("between {} and {}", period(shortest), period(longest))
    };
    match report.answered {
        1 => format!("The log of 1 node reaches back {length}."),
        nodes => format!("The logs of {nodes} nodes reach back {length}."),
    }
}

/// The texts that identify a flow.
struct Cells {
    source: String,
    destination: String,
    /// The protocol, with the port if it has one.
    port: String,
}

impl From<&FlowKey> for Cells {
    fn from(key: &FlowKey) -> Self {
        // The log has the port 0 for protocols without ports.
        let port =
            if key.port == 0 { key.protocol.to_string() } else { format!("{} {}", key.protocol, key.port) };
        Self { source: key.source.to_string(), destination: key.destination.to_string(), port }
    }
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

/// The widths of the columns for `--follow`. They only grow, so most lines are aligned with those before
/// them.
#[derive(Debug, Default)]
pub(super) struct FollowColumns {
    source: usize,
    destination: usize,
    port: usize,
}

impl FollowColumns {
    pub(super) fn widen(&mut self, flows: &[&Flow]) {
        for flow in flows {
            let cells = Cells::from(&flow.key);
            self.source = self.source.max(cells.source.chars().count());
            self.destination = self.destination.max(cells.destination.chars().count());
            self.port = self.port.max(cells.port.chars().count());
        }
    }

    pub(super) fn line(&self, flow: &Flow) -> String {
        let Cells { source, destination, port } = Cells::from(&flow.key);
        let source = pad(&source, self.source);
        let destination = pad(&destination, self.destination);
        let port = pad(&port, self.port);
        let line =
            format!("{} {source} -> {destination} {port} {}", timestamp(flow.last), verdict(&flow.key));
        // Names come from other nodes. `clean_lines` replaces control characters, but keeps line ends, with which
        // a name could forge a flow.
        clean_lines(&line.replace('\n', "?"))
    }
}
