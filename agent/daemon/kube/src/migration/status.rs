//! Reports how far a migration has come, for `weave migrate`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::{Api, Client};
use tokio::sync::watch;
use weave_controllers::migration::old_network::OldNetworkFindings;
use weave_event_loop::internal;
use weave_policy::v1;
use weave_proto::Cidr;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::migration::{MigratingNode, MigrationStatus, OldNetwork};
use weave_settings::KubernetesSettings;

use super::{is_labelled, is_ready, is_skipped};
use crate::api::{self, ApiError};
use crate::nodes::Node;

/// The number of objects per answer of the API server. It limits the agent's memory.
const PAGE_SIZE: u32 = 500;

/// The Nodes that take part in the migration, by name.
type MigratingNodes = BTreeMap<String, MigratingNode>;

/// Asks the API server for the Nodes, and counts their pods. `range` is that of weave.
pub async fn migration_status(
    settings: &KubernetesSettings,
    from: Option<OldNetwork>,
    range: Cidr,
    findings: &watch::Receiver<OldNetworkFindings>,
) -> Result<MigrationStatus, Failure> {
    let server = if settings.kubernetes { settings.api_server() } else { None };
    let (Some(server), Some(from)) = (server, from) else {
        let message = "no migration is in progress: it needs Kubernetes, and agents with --migrate-from (in the chart migrateFrom)";
        return Err(Failure::new(FailureCode::Refused, message));
    };
    let client = api::connect(&server, settings).map_err(internal)?;
    let mut nodes = list_nodes(client.clone()).await.map_err(internal)?;
    count_pods(client, &mut nodes, PodCidrs { old: from.range, new: range }).await.map_err(internal)?;

    let OldNetworkFindings { obstacle, lost_encryption: warning } = findings.borrow().clone();
    Ok(MigrationStatus { from, nodes: nodes.into_values().collect(), obstacle, warning })
}

async fn list_nodes(client: Client) -> Result<MigratingNodes, ApiError> {
    let mut nodes = MigratingNodes::new();
    api::for_each(Api::all(client), "list the Nodes", PAGE_SIZE, |node: v1::Node| {
        let node = Node::from(node);
        if !is_skipped(&node) {
            let migrating = MigratingNode {
                name: node.selectable.name.clone(),
                is_ready: is_ready(&node),
                is_labelled: is_labelled(&node),
                ..MigratingNode::default()
            };
            nodes.insert(node.selectable.name, migrating);
        }
    })
    .await?;
    Ok(nodes)
}

/// The pod CIDRs of the old network and of weave.
struct PodCidrs {
    old: Cidr,
    new: Cidr,
}

/// Adds each pod to its Node's count for the `old` network, the `new` one, or any other.
async fn count_pods(
    client: Client,
    nodes: &mut MigratingNodes,
    PodCidrs { old, new }: PodCidrs,
) -> Result<(), ApiError> {
    api::for_each(Api::all(client), "list the Pods", PAGE_SIZE, |pod: v1::Pod| {
        let Some((name, address)) = node_and_address(pod) else { return };
        match nodes.get_mut(&name) {
            Some(node) if old.contains(address) => node.old_pods += 1,
            Some(node) if new.contains(address) => node.new_pods += 1,
            Some(node) => node.other_pods += 1,
            // The Node takes no part in the migration, or was not in the list.
            None => {}
        }
    })
    .await
}

/// Returns the Node and the address of a pod, that of IPv4 if it has two. `None` unless it has a network of
/// its own now.
fn node_and_address(pod: v1::Pod) -> Option<(String, IpAddr)> {
    let spec = pod.spec?;
    let status = pod.status?;
    if spec.host_network == Some(true) || status.is_finished() {
        return None;
    }
    // IPv4 addresses sort before IPv6 addresses.
    let address = status.pod_ips?.iter().filter_map(|pod_ip| pod_ip.ip.parse().ok()).min()?;
    Some((spec.node_name?, address))
}
