//! The tables of `weave status policy`.

use weave_policy::{ClusterState, Direction, Pod, WorkloadRef};
use weave_proto::local::status::{DeniedPackets, PolicyStatus, Status};
use weave_status::answers::policies::Connectivity;
use weave_status::render::{self, Table};

use super::{PodPolicies, local_pods, pod_policies, policy_names};
use crate::screen::{Screen, lay_out};

/// Lists the policies of each pod of this node, and the packets that they have denied.
pub(super) fn node_text(cluster: &ClusterState, status: &Status, screen: Option<Screen>) -> String {
    let pods: Vec<_> = local_pods(cluster, status).map(|pod| pod_policies(cluster, pod)).collect();
    // The status also counts policies and selected pods, but its numbers can be older than the table below.
    let count = cluster.policies.len();
    let selected = pods.iter().filter(|pod| !pod.ingress.is_empty() || !pod.egress.is_empty()).count();
    let mut out = format!(
        "{count} network policies. They apply to {selected} of the {} pods of this node.\n",
        status.node.pods
    );

    let mut table = Table::default();
    table.row(["POD", "CONNECTIONS TO IT", "CONNECTIONS FROM IT"].map(str::to_owned));
    for PodPolicies { pod, ingress, egress } in pods {
        table.row([pod.to_string(), policies_cell(&ingress), policies_cell(&egress)]);
    }
    out += &format!("\n{}", lay_out(&table, screen));

    let PolicyStatus { denied, .. } = status.node.policies.clone().unwrap_or_default();
    if !denied.is_empty() {
        out += &format!("\n{}", lay_out(&denied_table(denied), screen));
    }
    out
}

fn policies_cell(names: &[String]) -> String {
    if names.is_empty() { "all allowed".to_owned() } else { names.join(", ") }
}

fn denied_table(denied: Vec<DeniedPackets>) -> Table {
    let mut table = Table::default();
    table.row(["DENIED PACKETS", "DIRECTION", "PORT", "BY"].map(str::to_owned));
    for DeniedPackets { direction, packets, policy, port, protocol } in denied {
        // Some protocols have no ports.
        let port = if port == 0 { protocol } else { format!("{protocol} {port}") };
        table.row([packets.to_string(), direction, port, policy]);
    }
    table
}

/// Lists who may connect to a pod, and to whom it may connect.
pub(super) fn pod_text(
    cluster: &ClusterState,
    pod: &Pod,
    Connectivity { sources, destinations }: Connectivity,
) -> String {
    let mut out = String::new();
    let ends = [
        (Direction::Ingress, "Connections to", sources),
        (Direction::Egress, "Connections from", destinations),
    ];
    for (direction, title, peers) in ends {
        let names = policy_names(cluster, pod, direction);
        let by = if names.is_empty() { "no policy applies".to_owned() } else { names.join(", ") };
        out += &format!("{title} {} ({by}):\n", pod.object_name());
        let mut table = Table::default();
        for peer in &peers {
            table.row([
                format!("  {}", WorkloadRef::from(peer.name.as_str()).display_name()),
                peer.ports.clone(),
            ]);
        }
        if peers.is_empty() {
            out += "  none\n";
        } else {
            out += &table.to_string();
        }
    }
    render::clean_lines(&out) + "\n"
}
