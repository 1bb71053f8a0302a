//! Derives the DNS names of the nodes, `HOST.node`, from their nicknames.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_proto::Nickname;
use weave_proto::peer::directory::is_valid_name;

/// The last label of the nodes' names.
pub(crate) const NODES: &str = "node";

/// The nodes' DNS names without the domain, by their own addresses in the range.
pub type NodeNames = BTreeMap<IpAddr, String>;

/// Returns the DNS name for a node's nickname, such as `hub.node` for `Hub.example.com`.
pub fn node_name(nickname: &str) -> Option<String> {
    // The first numbers of an address are the same on many nodes.
    let host = if nickname.parse::<IpAddr>().is_ok() { nickname } else { nickname.split('.').next()? };
    let host = host.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
    let name = format!("{host}.{NODES}");
    if is_valid_name(&name) { Some(name) } else { None }
}

/// Returns the names of the nodes with these nicknames. If the first labels of two are equal, their whole
/// nicknames count.
pub fn node_names(nicknames: &BTreeMap<IpAddr, Nickname>) -> NodeNames {
    let mut counts = BTreeMap::<_, usize>::new();
    for nickname in nicknames.values() {
        *counts.entry(node_name(nickname.as_str())).or_default() += 1;
    }

    let mut names = NodeNames::new();
    for (&address, nickname) in nicknames {
        let mut name = node_name(nickname.as_str());
        if counts[&name] > 1 {
            name = node_name(&nickname.as_str().replace('.', "-"));
        }
        if let Some(name) = name {
            names.insert(address, name);
        }
    }
    names
}
