//! `weave policy check --observed`: lists the flows of the flow log that manifests would newly deny.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use weave_flow_log::{Flow, FlowReport};
use weave_os::time::unix_time;
use weave_policy::ClusterState;
use weave_policy_advice::{Cluster, Denial, FlowName, Outcome, Replay, Trial};
use weave_proto::local::control::{FailureCode, PodSelection};
use weave_proto::peer::flows::FlowFilter;
use weave_settings::values::Since;
use weave_status::render::Table;

use super::args::CheckArgs;
use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult, Exit};
use crate::flows::{coverage, gather, period};
use crate::screen::{Screen, lay_out};
use crate::terminal::Terminal;

/// The most namespaces whose pods are requested one by one. Beyond that, one list of all pods is quicker.
const MAX_NAMED_NAMESPACES: usize = 50;
const WOULD_DENY: &str = "WOULD BE DENIED BY";

/// Prints what the manifests would deny.
pub(super) fn check(
    agent: &AgentClient,
    manifests: &ClusterState,
    args: &CheckArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let only_namespace = only_affected_namespace(manifests)?;
    let Observations { report, whole_log, cluster } =
        Observations::request(agent, only_namespace, args.since, terminal)?;
    let mut trial = Trial::of_manifests(&report, &cluster, manifests);
    trial.try_older_flows(&whole_log.unwrap_or_default(), &cluster, manifests);
    terminal.print_notes(&trial.notes);

    let text = if args.output.json {
        serde_json::to_string_pretty(&TrialDocument::new(&trial, &report))?
    } else {
        trial_text(&trial, &report, "These manifests", terminal.screen())
    };
    writeln!(terminal.out, "{text}")?;
    ensure_safe(&trial, "the lines above")
}

/// Returns the one namespace whose flows the manifests can affect. `None` if they can affect several.
fn only_affected_namespace(manifests: &ClusterState) -> CommandResult<Option<&str>> {
    // The policies of any namespace can select a node by its labels.
    if !manifests.nodes.is_empty() {
        return Ok(None);
    }

    let mut namespaces = BTreeSet::new();
    namespaces.extend(manifests.policies.values().map(|policy| policy.namespace.as_str()));
    namespaces.extend(manifests.pods.values().map(|pod| pod.namespace.as_str()));
    namespaces.extend(manifests.namespaces.keys().map(String::as_str));
    match Vec::from_iter(namespaces)[..] {
        [] => Err(CommandError::usage("the manifests have no policy, workload, Namespace or Node")),
        // A ClusterNetworkPolicy has an empty namespace, and applies to all.
        [namespace] if !namespace.is_empty() => Ok(Some(namespace)),
        _ => Ok(None),
    }
}

/// The flow log, and today's objects of the cluster.
pub(super) struct Observations {
    pub(super) report: FlowReport,
    /// The flows of any age. `None` if the report is not limited to a period, and so has them itself.
    pub(super) whole_log: Option<Vec<Flow>>,
    pub(super) cluster: Cluster,
}

impl Observations {
    /// Requests the flows with an end in a namespace, or all flows, and the objects that decide on them.
    pub(super) fn request(
        agent: &AgentClient,
        namespace: Option<&str>,
        since: Option<Since>,
        terminal: &mut Terminal<'_>,
    ) -> CommandResult<Self> {
        let filter = FlowFilter {
            namespace: namespace.map(str::to_owned),
            since_seconds: since.map(|since| since.seconds_ago),
            details: true,
            ..FlowFilter::default()
        };
        let mut report = gather(agent, &filter, None, terminal)?.by_workload();
        if report.answered == 0 {
            return Err(CommandError::not_ready(report.warnings().join("\n")));
        }

        // The summary must not claim more history than was tried.
        let start = since.map(|since| unix_time().saturating_sub(since.seconds_ago));
        report.oldest_start = report.oldest_start.max(start);
        report.newest_start = report.newest_start.max(start);

        let whole_log = if since.is_some() {
            let filter = FlowFilter { since_seconds: None, ..filter };
            Some(gather(agent, &filter, None, terminal)?.by_workload().flows)
        } else {
            None
        };

        let flows = report.flows.iter().chain(whole_log.iter().flatten());
        let cluster = request_cluster(agent, pods_of(flows, namespace))?;
        Ok(Self { report, whole_log, cluster })
    }
}

/// Selects the pods in `namespace`, and in the namespaces of the flows' ends.
fn pods_of<'a>(flows: impl Iterator<Item = &'a Flow>, namespace: Option<&'a str>) -> PodSelection {
    let ends = flows.flat_map(|flow| [&flow.key.source, &flow.key.destination]);
    let namespaces: BTreeSet<_> = ends.filter_map(|end| end.namespace()).chain(namespace).collect();
    if namespaces.len() > MAX_NAMED_NAMESPACES {
        return PodSelection::ALL_WORKLOADS;
    }
    PodSelection::Workloads(namespaces.into_iter().map(str::to_owned).collect())
}

/// Requests the objects and settings that decide on the flows of the selected pods.
fn request_cluster(agent: &AgentClient, pods: PodSelection) -> Result<Cluster, ClientError> {
    let objects = agent.policies(pods)?;
    let status = agent.status()?;
    let ipv4_range = if status.node.ipv6_only { None } else { status.ipam.map(|ipam| ipam.range) };
    let ipv6_range = status.node.ipv6_range.and_then(|range| range.try_into().ok());
    Ok(Cluster::new(objects.cluster, ipv4_range, ipv6_range)
        .with_probes(&objects.probes)
        .with_multicast(has_multicast(agent)?))
}

/// Returns whether multicast is on. An agent without it refuses to list the groups.
fn has_multicast(agent: &AgentClient) -> Result<bool, ClientError> {
    match agent.groups() {
        Ok(_) => Ok(true),
        Err(ClientError::Refused(failure)) if failure.code == FailureCode::Refused => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the error with the command's exit status, unless the policies are safe. `doubts` says where the
/// reasons are.
pub(super) fn ensure_safe(trial: &Trial, doubts: &str) -> CommandResult {
    match trial.outcome() {
        Outcome::Safe => Ok(()),
        Outcome::Denies => Err(CommandError::Printed(Exit::Failed)),
        Outcome::Widened => {
            Err(CommandError::failed(format!("the policies allow more than was seen: review {doubts}")))
        }
        Outcome::Uncertain if trial.is_complete => {
            Err(CommandError::not_ready(format!("the policies may deny future connections: review {doubts}")))
        }
        Outcome::Uncertain => Err(CommandError::not_ready(format!(
            "the flow log is incomplete, so flows may be denied that it lacks: review {doubts}"
        ))),
    }
}

/// Returns the flows that would be denied, and a summary. `subject` names the manifests, in the plural.
pub(super) fn trial_text(
    trial: &Trial,
    report: &FlowReport,
    subject: &str,
    screen: Option<Screen>,
) -> String {
    let now = unix_time();
    let Replay { flows, denied, uncertain, opened } = &trial.replay;
    let mut text = String::new();
    if !opened.is_empty() {
        text += &format!(
            "{subject} would allow these denied flows:\n{}\n",
            lay_out(&table(opened, "DENIED TODAY BY", now), screen)
        );
        if !denied.is_empty() {
            text += &format!("{subject} would deny these allowed flows:\n");
        }
    }
    if !denied.is_empty() {
        text += &format!("{}\n", lay_out(&table(denied, WOULD_DENY, now), screen));
    }
    if !uncertain.is_empty() {
        let heading = "An end of these flows is unknown. Whether they would be denied depends on that end:";
        text += &format!("{heading}\n{}\n", lay_out(&table(uncertain, WOULD_DENY, now), screen));
    }
    let count = if denied.is_empty() { "none".to_owned() } else { denied.len().to_string() };
    text += &format!("{subject} would deny {count} of {flows} observed flows.\n");
    text + &coverage(report, now) + " A job that runs less often may be missing."
}

/// The output with `--json`. Its fields are printed in alphabetical order.
#[derive(Serialize)]
struct TrialDocument<'a> {
    complete: bool,
    denied: Vec<DenialDocument<'a>>,
    flows: usize,
    newest_start: Option<u64>,
    notes: &'a [String],
    oldest_start: Option<u64>,
    opened: Vec<DenialDocument<'a>>,
    safe: bool,
    uncertain: Vec<DenialDocument<'a>>,
}

impl<'a> TrialDocument<'a> {
    fn new(trial: &'a Trial, report: &FlowReport) -> Self {
        let replay = &trial.replay;
        Self {
            complete: trial.is_complete,
            denied: replay.denied.iter().map(DenialDocument::from).collect(),
            flows: replay.flows,
            newest_start: report.newest_start,
            notes: &trial.notes,
            oldest_start: report.oldest_start,
            opened: replay.opened.iter().map(DenialDocument::from).collect(),
            safe: trial.outcome() == Outcome::Safe,
            uncertain: replay.uncertain.iter().map(DenialDocument::from).collect(),
        }
    }
}

/// A flow in a [`TrialDocument`].
#[derive(Serialize)]
struct DenialDocument<'a> {
    conn: String,
    connections: u64,
    denied_by: &'a BTreeSet<String>,
    dst: &'a str,
    last: u64,
    src: &'a str,
}

impl<'a> From<(&'a FlowName, &'a Denial)> for DenialDocument<'a> {
    fn from((name, denial): (&'a FlowName, &'a Denial)) -> Self {
        Self {
            conn: name.port_text(),
            connections: denial.connections,
            denied_by: &denial.denied_by,
            dst: &name.destination,
            last: denial.last,
            src: &name.source,
        }
    }
}

fn table(denials: &BTreeMap<FlowName, Denial>, last_column: &str, now: u64) -> Table {
    let mut table = Table::default();
    table.row(["SOURCE", "DESTINATION", "PORT", "CONNECTIONS", "LAST", last_column].map(str::to_owned));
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
