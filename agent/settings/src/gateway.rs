//! Says which hosts may enter the mesh through this node, and how the operator admits a further one.

use std::net::IpAddr;

use weave_proto::Cidr;

use crate::advice::Deployment;
use crate::table::NO_GATEWAY;
use crate::values::SWITCH_OFF;
use crate::{OptionSpec, Settings};

impl Settings {
    /// Returns whether all hosts in the node's network may route packets to containers through it.
    pub const fn is_gateway(&self) -> bool {
        !self.network.no_gateway
    }

    /// Returns the networks that may do so even if the node is no gateway.
    pub fn gateway_clients(&self) -> &[Cidr] {
        match &self.kubernetes.gateway_clients {
            Some(networks) if self.kubernetes.kubernetes => &networks.0,
            Some(_) | None => &[],
        }
    }

    /// Returns whether `--gateway-nodes` names this Node.
    pub(crate) fn is_named_as_gateway(&self) -> bool {
        let cluster = &self.kubernetes;
        let is_named = |name: &str| cluster.gateway_nodes.iter().flatten().any(|gateway| gateway == name);
        cluster.kubernetes && cluster.node_name().is_some_and(is_named)
    }

    /// Returns the step after which `client` may route packets to containers through this node.
    pub fn how_to_admit(&self, client: IpAddr) -> String {
        self.how_to_admit_in(Deployment::of_this_node(), client)
    }

    fn how_to_admit_in(&self, deployment: Deployment, client: IpAddr) -> String {
        if self.kubernetes.kubernetes {
            let mut clients = Vec::from_iter(self.gateway_clients().iter().map(Cidr::to_string));
            clients.push(format!("{client}/{}", if client.is_ipv4() { 32 } else { 128 }));
            deployment.how_to_set_option(OptionSpec::GATEWAY_CLIENTS, &clients.join(","))
        } else if self.is_locked {
            format!(
                "run `weave set gateways={}` on the admin node, and name any other gateways too",
                self.nickname()
            )
        } else {
            deployment.how_to_set(&NO_GATEWAY, SWITCH_OFF)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resolve::tests::resolved;
    use crate::sources::Source;

    #[test]
    fn only_a_named_node_is_a_gateway() {
        let in_cluster = |name| ["--kubernetes", "--gateway-nodes=Edge-1, edge-2", "--node-name", name];
        assert!(!resolved(&[], None).settings.is_gateway());
        assert!(!resolved(&in_cluster("edge"), None).settings.is_gateway());
        assert!(resolved(&in_cluster("edge-1"), None).settings.is_gateway());
        assert!(resolved(&["--no-gateway=false"], None).settings.is_gateway());
    }

    #[test]
    fn options_of_a_cluster_do_not_open_a_host() {
        let found = resolved(&["--gateway-nodes=a", "--node-name=a", "--gateway-clients=192.0.2.0/24"], None);
        assert!(!found.settings.is_gateway() && found.settings.gateway_clients().is_empty());
        assert_eq!(found.ignored_options().len(), 2);
    }

    #[test]
    fn advice_admits_the_client_and_keeps_the_others() {
        let client = [192, 0, 2, 7].into();
        let cluster = resolved(&["--kubernetes", "--gateway-clients=10.1.0.0/28"], None).settings;
        let advice = cluster.how_to_admit_in(Deployment::Helm, client);
        assert!(advice.contains("gateways.clients='{10.1.0.0/28,192.0.2.7/32}'"), "{advice}");

        let member = resolved(&["--nickname=office"], Some((Source::Mesh, ""))).settings;
        assert!(member.how_to_admit_in(Deployment::Unit, client).contains("`weave set gateways=office`"));
        let host = resolved(&[], None).settings;
        assert!(host.how_to_admit_in(Deployment::Manual, client).contains("`--no-gateway=false`"));
    }
}
