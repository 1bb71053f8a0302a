//! Reads the ports that Docker publishes. Their connections enter a container by another interface than weave's.

use std::collections::BTreeSet;

use weave_policy::Protocol;
use weave_status::answers::policies::PublishedPort;

use super::api::{ListedContainer, ListedPort};

/// Returns the published ports of a listed container. Leaves out those that only its own node reaches.
pub(super) fn read(listed: &ListedContainer) -> BTreeSet<PublishedPort> {
    listed.ports.iter().filter_map(published).collect()
}

fn published(port: &ListedPort) -> Option<PublishedPort> {
    if port.address?.is_loopback() {
        return None;
    }
    Some(PublishedPort {
        on_node: port.public_port?,
        in_container: port.private_port?,
        protocol: Protocol::from_name(&port.protocol.to_ascii_uppercase())?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::parse;

    #[test]
    fn only_ports_that_other_hosts_reach_are_published() {
        let listed = json!({"Ports": [
            {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"IP": "::", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"IP": "127.0.0.1", "PrivatePort": 81, "PublicPort": 8081, "Type": "tcp"},
            {"PrivatePort": 82, "Type": "tcp"},
        ]});
        let expected = PublishedPort { on_node: 8080, in_container: 80, protocol: Protocol::Tcp };
        assert_eq!(read(&parse(listed)), [expected].into());
    }
}
