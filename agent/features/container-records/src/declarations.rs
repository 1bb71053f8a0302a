//! Finds the nodes that have set up a network in different ways.
//!
//! Each node declares its networks itself, and applies `internal` only to its own containers. All CNI configurations
//! lead into the one network `weave`, so two of them would not be separate.

use std::collections::BTreeSet;

use weave_proto::PeerName;
use weave_proto::containers::{ContainerTable, Declaration};
use weave_proto::text::{abridged, one_line};

/// The most nodes and networks that a message names.
const MAX_NAMED: usize = 5;

/// Returns a declaration in use that contradicts this one, with its nodes.
fn rival<'a>(table: &'a ContainerTable, own: &Declaration) -> Option<(&'a Declaration, &'a Vec<PeerName>)> {
    match own {
        Declaration::Network { name, is_internal } => {
            let opposite = Declaration::Network { name: name.clone(), is_internal: Some(!(*is_internal)?) };
            table.declarations().get_key_value(&opposite)
        }
        Declaration::CniNetwork(_) => {
            let mut others = table.declarations().range(Declaration::CniNetwork(String::new())..);
            others.find(|(other, _)| *other != own)
        }
    }
}

/// Returns why no container may begin to use a declaration. `None` if it contradicts nothing, or is in use already.
pub(crate) fn refusal(table: &ContainerTable, own: &Declaration) -> Option<String> {
    let (rival, nodes) = rival(table, own).filter(|_| !table.declarations().contains_key(own))?;
    // A node that is off cannot give way. It still counts if the new container would open its internal network.
    let would_open = matches!(rival, Declaration::Network { is_internal: Some(true), .. });
    if !would_open && nodes.iter().all(|node| table.unreachable().contains_key(node)) {
        return None;
    }
    let nodes = nicknames(table, nodes);
    Some(match rival {
        Declaration::Network { name, is_internal } => {
            let (state, option) = if *is_internal == Some(true) { ("", "with") } else { ("not ", "without") };
            format!(
                "the network {} is {state}internal on {nodes}: create it {option} `internal` here too, or stop its \
                 containers there first",
                one_line(name)
            )
        }
        Declaration::CniNetwork(name) => format!(
            "containers on {nodes} use the CNI network {}, and weave cannot separate a second one from it: give both \
             configurations that name, and separate their containers with network policies",
            one_line(name)
        ),
    })
}

/// Returns a warning about the declarations in use that contradict each other.
pub fn disagreement_warning(table: &ContainerTable) -> Option<String> {
    let mut warnings = Vec::new();
    for (own, nodes) in table.declarations() {
        let Some((rival, others)) = rival(table, own).filter(|(rival, _)| *rival < own) else { continue };
        let (nodes, others) = (nicknames(table, nodes), nicknames(table, others));
        warnings.push(match (own, rival) {
            (Declaration::CniNetwork(own), Declaration::CniNetwork(rival)) => format!(
                "the CNI networks {} on {others} and {} on {nodes} are not separate; give both one name, and separate \
                 their containers with network policies",
                one_line(rival),
                one_line(own)
            ),
            (Declaration::Network { name, .. } | Declaration::CniNetwork(name), _) => format!(
                "the network {} is internal on {nodes}, but not on {others}, whose containers get out; create it again \
                 in the same way on all nodes",
                one_line(name)
            ),
        });
    }
    warnings.truncate(MAX_NAMED);
    (!warnings.is_empty()).then(|| warnings.join(". Also, "))
}

pub(crate) fn nicknames<'a>(table: &ContainerTable, nodes: impl IntoIterator<Item = &'a PeerName>) -> String {
    let name = |node| {
        table.peers().get(node).map_or_else(|| "this node".to_owned(), |peer| peer.nickname.to_string())
    };
    abridged(BTreeSet::from_iter(nodes).into_iter().map(name), MAX_NAMED)
}
