//! Reads the ports that Docker publishes. Their connections enter a container by another interface than weave's.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;
use weave_policy::Protocol;
use weave_status::answers::policies::PublishedPort;

/// An item of `Ports` in Docker's list of containers.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedPort {
    #[serde(rename = "IP")]
    address: IpAddr,
    public_port: u16,
    private_port: u16,
    #[serde(rename = "Type")]
    protocol: String,
}

/// Returns the published ports of a listed container. Leaves out those that only its own node reaches.
pub(super) fn read(listed: &Value) -> BTreeSet<PublishedPort> {
    let mut ports = BTreeSet::new();
    for item in listed["Ports"].as_array().into_iter().flatten() {
        // A port that is only exposed has no address and no public port.
        let Ok(port) = ListedPort::deserialize(item) else { continue };
        let Some(protocol) = Protocol::from_name(&port.protocol.to_ascii_uppercase()) else { continue };
        if !port.address.is_loopback() {
            ports.insert(PublishedPort {
                on_node: port.public_port,
                in_container: port.private_port,
                protocol,
            });
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_ports_that_other_hosts_reach_are_published() {
        let listed = json!({"Ports": [
            {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"IP": "::", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"IP": "127.0.0.1", "PrivatePort": 81, "PublicPort": 8081, "Type": "tcp"},
            {"PrivatePort": 82, "Type": "tcp"},
        ]});
        let expected = PublishedPort { on_node: 8080, in_container: 80, protocol: Protocol::Tcp };
        assert_eq!(read(&listed), [expected].into());
    }
}
