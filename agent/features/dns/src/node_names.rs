//! Derives the DNS names of the nodes, `HOST.node`, from their nicknames.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_proto::Nickname;
use weave_proto::labels::is_valid_name;

/// The last label of the nodes' names.
pub(crate) const NODES: &str = "node";

/// The nodes' DNS names without the domain, by their own addresses in the range.
pub type NodeNames = BTreeMap<IpAddr, String>;

/// Returns the DNS name for a node's nickname, such as `hub.node` for `Hub.example.com`. `None` if that is no
/// valid name.
pub fn node_name(nickname: &str) -> Option<String> {
    // A nickname that is an IP address is used whole, because many nodes share its first number.
    let host = if nickname.parse::<IpAddr>().is_ok() { nickname } else { nickname.split('.').next()? };
    let host = host.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
    let name = format!("{host}.{NODES}");
    if is_valid_name(&name) { Some(name) } else { None }
}

/// Returns the names of the nodes with these nicknames. Nodes whose first labels are equal are named by their
/// whole nicknames, such as `hub-example-com.node`. Nodes without a valid name are left out.
pub fn node_names(nicknames: &BTreeMap<IpAddr, Nickname>) -> NodeNames {
    let mut counts = BTreeMap::<_, usize>::new();
    for nickname in nicknames.values() {
        *counts.entry(node_name(nickname.as_str())).or_default() += 1;
    }

    let mut names = NodeNames::new();
    for (&address, nickname) in nicknames {
        let mut name = node_name(nickname.as_str());
        if counts.get(&name).is_some_and(|&count| count > 1) {
            name = node_name(&nickname.as_str().replace('.', "-"));
        }
        if let Some(name) = name {
            names.insert(address, name);
        }
    }
    names
}
