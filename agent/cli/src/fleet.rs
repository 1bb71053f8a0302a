//! `weave ps --all`: lists the containers of all nodes.

use weave_policy::ClusterState;
use weave_proto::local::control::{PeerAnswer, PeerQuery, PodSelection};
use weave_proto::local::status::Status;
use weave_status::answers::fleet::{self, Fleet, FleetCollector};
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT};
use weave_status::peers::reachable_peers;
use weave_status::render::{Table, networks_text, ports_text};

use super::client::AgentClient;
use super::error::{CommandError, CommandResult, Exit};
use super::terminal::{JsonArgs, Terminal};

/// Limits the size of one request for pods.
const ADDRESSES_PER_REQUEST: usize = 1000;

/// Prints the containers of the nodes that answer. If others are missing, names them and fails.
pub(super) fn run(
    agent: &AgentClient,
    status: &Status,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let collector = collect(agent, status)?;
    let cluster = request_policies(agent, &collector)?;
    let fleet = collector.finish(&cluster);

    if output.json {
        terminal.print_json(&fleet)?;
    } else {
        terminal.print_table(&table(&fleet))?;
    }
    terminal.print_notes(
        fleet
            .unanswered
            .iter()
            .map(|gap| format!("the containers of {} are missing: {}", gap.node, gap.reason)),
    );
    if fleet.unanswered.is_empty() { Ok(()) } else { Err(CommandError::Printed(Exit::NotReady)) }
}

/// Asks all reachable nodes for their containers.
pub(super) fn collect(agent: &AgentClient, status: &Status) -> CommandResult<FleetCollector> {
    let mut collector = FleetCollector::new(status);
    let peers = reachable_peers(status).into_iter().filter(|&peer| peer != status.name).collect();
    let query = PeerQuery { peers, query: fleet::QUERY, timeout: NODE_TIMEOUT, parallel: MAX_PARALLEL };
    agent
        .ask(query, |PeerAnswer { peer, result }| collector.add(peer, result.map(serde_json::from_value)))?;
    Ok(collector)
}

/// Returns the policies, and the pods of these containers. Empty if the agent enforces no policies.
fn request_policies(agent: &AgentClient, collector: &FleetCollector) -> CommandResult<ClusterState> {
    let mut cluster = ClusterState::default();
    for chunk in collector.addresses().chunks(ADDRESSES_PER_REQUEST) {
        let addresses = chunk.iter().map(ToString::to_string).collect();
        let Some(objects) = agent.enforced_policies(PodSelection::Named(addresses))? else { break };
        // Each answer has all policies, but may have only the requested pods. So keep the last answer, with the
        // pods of all.
        let mut part = objects.cluster;
        part.pods.append(&mut cluster.pods);
        cluster = part;
    }
    Ok(cluster)
}

fn table(fleet: &Fleet) -> Table {
    let mut table = Table::default();
    table.row(["NAMESPACE", "NAME", "NODE", "ADDRESS", "ISOLATED", "NETWORKS", "PORTS"].map(str::to_owned));
    for container in &fleet.containers {
        let isolated = match container.isolated.as_deref() {
            None => "unknown".to_owned(),
            Some([]) => "no".to_owned(),
            Some(directions) if container.other_interfaces.is_empty() => directions.join(","),
            Some(directions) => format!("{} (not in its second network)", directions.join(",")),
        };
        let networks = networks_text(&container.networks);
        let ports = ports_text(&container.host_ports);
        let namespace = container.namespace.as_deref().unwrap_or("-");
        table.row(
            [
                namespace,
                &container.name,
                &container.node,
                &container.address.to_string(),
                &isolated,
                &networks,
                &ports,
            ]
            .map(str::to_owned),
        );
    }
    table
}
