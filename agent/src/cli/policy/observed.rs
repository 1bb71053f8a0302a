//! `weave policy check --observed`: lists the flows of the flow log that manifests would newly deny.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use weave_base::time::unix_time;
use weave_flow_log::{FlowReport, Gap, GapKind};
use weave_policy::ClusterState;
use weave_policy_advice::{Cluster, Denial, FlowName, Replay, replay};
use weave_proto::local::control::PodSelection;
use weave_proto::peer::flows::FlowFilter;

use crate::cli::client::AgentClient;
use crate::cli::error::{CommandError, CommandResult, Exit};
use crate::cli::flows::{coverage, gather, period};
use crate::cli::terminal::Terminal;
use crate::status::render::Table;

/// The most namespaces whose pods are requested one by one. Beyond that, one list of all pods is quicker.
const MAX_NAMED_NAMESPACES: usize = 50;

/// Prints what the manifests would deny.
pub(super) fn check(
    agent: &AgentClient,
    manifests: &ClusterState,
    json: bool,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let namespaces = affected_namespaces(manifests);
    let only_namespace = match Vec::from_iter(namespaces)[..] {
        [] => return Err(CommandError::usage("the manifests have no policy, workload, Namespace or Node")),
        [namespace] if !namespace.is_empty() => Some(namespace),
        _ => None,
    };
    let observations = Observations::request(agent, only_namespace, terminal)?;
    let trial = observations.try_manifests(manifests);
    terminal.print_notes(&trial.notes);
    let text =
        if json { format!("{:#}", trial.to_json()) } else { trial.to_text("These manifests", unix_time()) };
    // A closed pipe must not hide the exit status.
    let printed = writeln!(terminal.out, "{text}");
    trial.result()?;
    Ok(printed?)
}

/// Returns the namespaces whose flows the manifests can affect. The empty name stands for all.
fn affected_namespaces(manifests: &ClusterState) -> BTreeSet<&str> {
    let mut namespaces = BTreeSet::new();
    namespaces.extend(manifests.policies.values().map(|policy| policy.namespace.as_str()));
    namespaces.extend(manifests.pods.values().map(|pod| pod.namespace.as_str()));
    namespaces.extend(manifests.namespaces.keys().map(String::as_str));
    if !manifests.nodes.is_empty() {
        namespaces.insert("");
    }
    namespaces
}

/// The flow log, and today's objects of the cluster.
pub(super) struct Observations {
    pub(super) report: FlowReport,
    pub(super) cluster: Cluster,
}

impl Observations {
    /// Requests the flows with an end in a namespace, or all flows, and the objects that decide on them.
    pub(super) fn request(
        agent: &AgentClient,
        namespace: Option<&str>,
        terminal: &mut Terminal<'_>,
    ) -> CommandResult<Self> {
        let filter =
            FlowFilter { namespace: namespace.map(str::to_owned), details: true, ..FlowFilter::default() };
        let report = gather(agent, &filter, None, terminal)?.by_workload();
        if report.answered == 0 {
            return Err(CommandError::not_ready(report.warnings().join("\n")));
        }
        let ends = report.flows.iter().flat_map(|flow| [&flow.key.source, &flow.key.destination]);
        let mut namespaces: BTreeSet<_> = ends.filter_map(|end| end.namespace()).chain(namespace).collect();
        if namespaces.len() > MAX_NAMED_NAMESPACES {
            namespaces.clear();
        }
        let selection = PodSelection::Workloads(namespaces.into_iter().map(str::to_owned).collect());
        let objects = agent.policies(selection)?.cluster;
        let status = agent.status()?;
        let ipv4_range = status.ipam.map(|ipam| ipam.range).filter(|_| !status.node.ipv6_only);
        let ipv6_range = status.node.ipv6_range.and_then(|range| range.try_into().ok());
        Ok(Self { report, cluster: Cluster::new(objects, ipv4_range, ipv6_range) })
    }

    /// Returns what applying the manifests would do to the flows.
    pub(super) fn try_manifests(&self, manifests: &ClusterState) -> Trial<'_> {
        let replay = replay(&self.report.flows, &self.cluster, &self.cluster.with_manifests(manifests));
        let mut notes = self.report.warnings();
        for policy in manifests.policies.values().filter(|policy| self.cluster.divides_pod_range(policy)) {
            notes.push(format!(
                "{policy} has an ipBlock for a part of the pods' range. The log has no addresses of pods, so it cannot tell \
                 which pods that block matches"
            ));
        }
        Trial { report: &self.report, replay, notes }
    }
}

/// The result of trying manifests on the flow log.
pub(super) struct Trial<'a> {
    report: &'a FlowReport,
    replay: Replay,
    /// What the result does not cover.
    pub(super) notes: Vec<String>,
}

impl Trial<'_> {
    /// Returns the error with the command's exit status, unless no flow would be denied and the answer is complete.
    pub(super) fn result(&self) -> CommandResult {
        if !self.replay.denied.is_empty() {
            Err(CommandError::Printed(Exit::Failed))
        } else if self.is_complete() {
            Ok(())
        } else {
            Err(CommandError::not_ready("the flow log is incomplete, so flows may be denied that it lacks"))
        }
    }

    /// Returns whether the log has all flows that the manifests could deny, with both ends.
    fn is_complete(&self) -> bool {
        // The gap of a node that has answered is only the connections of its last seconds, which wait for their names.
        let is_pending = |gap: &Gap| gap.kind == GapKind::Incomplete && gap.node.is_some();
        self.report.gaps.iter().all(is_pending) && self.replay.uncertain.is_empty()
    }

    /// Returns the flows that would be denied, and a summary. `subject` names the manifests, in the plural.
    pub(super) fn to_text(&self, subject: &str, now: u64) -> String {
        let Replay { flows, denied, uncertain } = &self.replay;
        let mut text = String::new();
        if !denied.is_empty() {
            text += &format!("{}\n", table(denied, now));
        }
        if !uncertain.is_empty() {
            let heading =
                "An end of these flows is unknown. Whether they would be denied depends on that end:";
            text += &format!("{heading}\n{}\n", table(uncertain, now));
        }
        let count = if denied.is_empty() { "none".to_owned() } else { denied.len().to_string() };
        text += &format!("{subject} would deny {count} of {flows} observed flows.\n");
        text + &coverage(self.report, now) + " A job that runs less often may be missing."
    }

    fn to_json(&self) -> Value {
        let documents = |denials: &BTreeMap<FlowName, Denial>| -> Vec<Value> {
            let document = |(name, denial): (&FlowName, &Denial)| {
                json!({
                    "src": name.source, "dst": name.destination, "conn": name.port_text(),
                    "connections": denial.connections, "last": denial.last, "denied_by": denial.denied_by,
                })
            };
            denials.iter().map(document).collect()
        };
        json!({
            "denied": documents(&self.replay.denied),
            "uncertain": documents(&self.replay.uncertain),
            "flows": self.replay.flows,
            "oldest_start": self.report.oldest_start,
            "newest_start": self.report.newest_start,
            "complete": self.is_complete(),
            "notes": self.notes,
        })
    }
}

fn table(denials: &BTreeMap<FlowName, Denial>, now: u64) -> Table {
    let mut table = Table::default();
    table.row(
        ["SOURCE", "DESTINATION", "PORT", "CONNECTIONS", "LAST", "WOULD BE DENIED BY"].map(str::to_owned),
    );
    for (name, denial) in denials {
        table.row([
            name.source.clone(),
            name.destination.clone(),
            name.port_text(),
            denial.connections.to_string(),
            format!("{} ago", period(now.saturating_sub(denial.last))),
            Vec::from_iter(denial.denied_by.iter().map(String::as_str)).join(", "),
        ]);
    }
    table
}
