//! Passes a day's connections through the flow logs of its nodes, and merges them as the command does.

use std::collections::BTreeMap;
use std::sync::Arc;

use weave_flow_log::{
    End, FlowKey, FlowLog, FlowReport, Loss, Observation, ObservationKind, ReportBuilder, Workload,
};
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::flows::FlowFilter;

use super::day::{Attempt, Day, Party};

const MORNING: u64 = 1_798_675_200;
const NOON: u64 = MORNING + 1800;
const EVENING: u64 = NOON + 1800;
/// The seconds between two readings of the kernel's counters.
const READING_INTERVAL: usize = 10;
const FAULTY_NODE: &str = "node2";

/// Why the report lacks connections of [`FAULTY_NODE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    StoppedAgent,
    RemovedNode,
    LogIsOff,
    Lost(Loss),
    /// The agent has not learnt the labels of the sources.
    MissingLabels,
    /// It has only their addresses.
    MissingNames,
}

impl Fault {
    pub(super) const ALL: [Self; 7] = [
        Self::StoppedAgent,
        Self::RemovedNode,
        Self::LogIsOff,
        Self::Lost(Loss::Overflow),
        Self::Lost(Loss::Untracked),
        Self::MissingLabels,
        Self::MissingNames,
    ];
}

/// Returns the report on the namespace `shop` in the evening.
pub(super) fn record(day: &Day<'_>, fault: Option<Fault>) -> FlowReport {
    let filter = FlowFilter { namespace: Some("shop".to_owned()), details: true, ..FlowFilter::default() };
    let nodes = day.state.nodes.keys().zip(1..);
    let owners: BTreeMap<PeerName, _> = nodes
        .map(|(name, number)| (format!("02:00:00:00:00:0{number}").parse().unwrap(), Some(name.as_str())))
        .collect();
    let mut remaining = owners.clone();
    remaining.retain(|_, name| fault != Some(Fault::RemovedNode) || *name != Some(FAULTY_NODE));
    let (traffic, mut report) = (day.traffic(), ReportBuilder::new(usize::MAX));
    for &node in remaining.values().flatten() {
        let fault = fault.filter(|_| node == FAULTY_NODE);
        let counted = traffic.iter().filter(|attempt| counting_node(attempt) == node);
        let keys: Vec<_> = counted.map(|attempt| flow_key(attempt, fault)).collect();
        let mut log = keep_log(&keys, fault);
        log.note_nodes(&owners, EVENING);
        // An agent that restarts must forget neither flows nor gaps.
        let mut log = FlowLog::from_saved(log.to_saved(EVENING), EVENING).unwrap();
        log.note_nodes(&remaining, EVENING);
        let off = Failure { code: FailureCode::Unsupported, message: "it is off".to_owned() };
        report.add(
            node,
            if fault == Some(Fault::LogIsOff) { Err(off) } else { Ok(log.select(&filter, EVENING)) },
        );
    }
    report.finish().by_workload()
}

/// Returns the log of a node that has seen each of these connections once, at noon.
fn keep_log(keys: &[FlowKey], fault: Option<Fault>) -> FlowLog {
    let mut log = FlowLog::new(MORNING);
    let once =
        Observation { connections: 1, time_ms: NOON * 1000, kind: ObservationKind::New, is_sustained: false };
    let is_running = |now: &u64| fault != Some(Fault::StoppedAgent) || now.abs_diff(NOON) > 600;
    for now in (MORNING..=EVENING).step_by(READING_INTERVAL).filter(is_running) {
        match (now, fault) {
            (NOON, Some(Fault::Lost(loss))) => log.note_loss(loss, None, now),
            (NOON, _) => keys.iter().for_each(|key| log.add(key, once, now)),
            _ => {}
        }
        log.note_reading(now);
    }
    log
}

/// Returns the node of the destination if that is a pod, and otherwise that of the source.
fn counting_node(attempt: &Attempt) -> &str {
    match (&attempt.source, &attempt.destination) {
        (_, Party::Pod(pod)) | (Party::Pod(pod), _) => &pod.node,
        _ => unreachable!("each connection has a pod"),
    }
}

fn flow_key(attempt: &Attempt, fault: Option<Fault>) -> FlowKey {
    let source = match (&attempt.source, fault) {
        (Party::Pod(pod), Some(Fault::MissingNames)) => End::Unnamed { address: pod.addresses[0] },
        (Party::Pod(pod), Some(Fault::MissingLabels)) => {
            let (namespace, name, kind) = (pod.namespace.to_string(), pod.name.to_string(), "Pod".to_owned());
            End::Workload(Workload { namespace, name, kind, is_partial: true, ..Workload::default() })
        }
        (party, _) => end_of(party),
    };
    let (source, destination) = (Arc::new(source), Arc::new(end_of(&attempt.destination)));
    FlowKey { source, destination, protocol: attempt.protocol, port: attempt.port, denied_by: None }
}

fn end_of(party: &Party) -> End {
    match party {
        Party::Pod(pod) => End::Workload(Workload::from(&**pod)),
        Party::Node(name, address) => End::Node { name: name.clone(), address: Some(*address) },
        Party::Outside(address, names) => End::outside(*address, names.iter().map(ToString::to_string)),
    }
}
