//! Switches a Node from another network to weave when it has the label.
//!
//! The operator sets the label `weave-net/migrated=true`. Once all Nodes have a ready agent, this agent
//! writes a CNI configuration whose file name sorts before that of the old network. New pods then get weave.
//! Without the label, the agent removes the file, unless the node has no other network.

pub(super) mod status;

use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_cni_server::conflist::{self, EARLY_FILE};
use weave_proto::local::migration::{LABEL_KEY, MIGRATED};
use weave_reporting::notes::ProblemKind;
use weave_settings::SKIP_MIGRATION;

use super::context::AgentContext;
use super::nodes::{Node, Nodes};

fn is_skipped(node: &Node) -> bool {
    node.selectable.labels.get(LABEL_KEY) == Some(SKIP_MIGRATION)
}

fn is_labelled(node: &Node) -> bool {
    node.selectable.labels.get(LABEL_KEY) == Some(MIGRATED)
}

/// Returns whether the Node has an agent that can attach pods.
fn is_ready(node: &Node) -> bool {
    // The condition outlasts the removal of weave from a Node, and the annotation does not.
    node.peer.is_some() && node.weave_ready.as_ref().is_some_and(|ready| ready.is_true)
}

/// Writes or removes weave's network configuration as [`decide`] chooses, and shows its warning. Nothing
/// changes unless `nodes` are known and include the Node `own`.
pub(super) fn switch(context: &AgentContext, nodes: Option<&Nodes>, own: &str) -> io::Result<()> {
    let Some(nodes) = nodes else { return Ok(()) };
    let Some(node) = nodes.get(own) else { return Ok(()) };
    let path = context.cni_conf_dir.join(EARLY_FILE);
    let choice = decide(nodes, node, &conflist::networks(&context.cni_conf_dir), &path);
    context.notes.set(ProblemKind::Migration, choice.warning);
    match choice.network {
        PodNetwork::Weave => context.conflist.install(&path),
        PodNetwork::Old if path.try_exists()? => fs::remove_file(&path),
        PodNetwork::Old => Ok(()),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PodNetwork {
    Weave,
    Old,
}

/// The network of a node's new pods.
struct Choice {
    network: PodNetwork,
    warning: Option<String>,
}

/// Chooses the network for new pods of `node`. `networks` are the node's CNI configurations, in which
/// weave's has the path `weave_file`.
fn decide(nodes: &Nodes, node: &Node, networks: &[PathBuf], weave_file: &Path) -> Choice {
    let has_switched = networks.iter().any(|path| path == weave_file);
    if is_labelled(node) {
        // The pods of a node without an agent could not reach the new ones.
        if !has_switched
            && let Some((name, _)) = nodes.iter().find(|(_, node)| !is_ready(node) && !is_skipped(node))
        {
            let warning = format!(
                "this node keeps the old network until all Nodes have a ready agent, and {name} has none: `weave migrate` lists them"
            );
            return Choice { network: PodNetwork::Old, warning: Some(warning) };
        }
        return Choice { network: PodNetwork::Weave, warning: None };
    }

    // Without the label, the node returns to the old network, if it has one.
    match networks {
        [] => {
            let warning = "the folder of networks has no file of the old network, so the container runtime may use another \
                           folder and ignore the switch: check cni.confDir and cni.binDir of the chart";
            Choice { network: PodNetwork::Old, warning: Some(warning.to_owned()) }
        }
        [_] if has_switched => {
            let warning = format!(
                "this node keeps weave without the label {LABEL_KEY}, because it has no other network"
            );
            Choice { network: PodNetwork::Weave, warning: Some(warning) }
        }
        _ => Choice { network: PodNetwork::Old, warning: None },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = EARLY_FILE;
    const OLD: &str = "10-flannel.conflist";

    fn node(label: &str, has_agent: bool) -> Node {
        let mut node = Node::default();
        node.selectable.labels = [(LABEL_KEY.to_owned(), label.to_owned())].into();
        node.peer = has_agent.then(|| "7a:3f:00:00:00:01".parse().unwrap());
        node.weave_ready = Some(crate::nodes::WeaveReady { is_true: true, reason: String::new() });
        node
    }

    #[test]
    fn label_files_and_other_nodes_decide_the_network() {
        for (label, other, files, uses_weave, warning) in [
            ("true", node("", true), &[OLD][..], true, ""),
            ("true", node("", false), &[OLD], false, "other has none"),
            ("true", node("", false), &[OWN, OLD], true, ""),
            ("true", node(SKIP_MIGRATION, false), &[OLD], true, ""),
            ("", node("", true), &[OWN, OLD], false, ""),
            ("", node("", true), &[OLD], false, ""),
            ("", node("", true), &[OWN], true, "no other network"),
            ("", node("", true), &[], false, "no file of the old network"),
        ] {
            let nodes = Nodes::from([("own".to_owned(), node(label, true)), ("other".to_owned(), other)]);
            let networks: Vec<_> = files.iter().map(PathBuf::from).collect();
            let Choice { network, warning: text } = decide(&nodes, &nodes["own"], &networks, Path::new(OWN));
            let found = network == PodNetwork::Weave;
            let is_expected = text
                .as_ref()
                .map_or(warning.is_empty(), |text| !warning.is_empty() && text.contains(warning));
            assert!(found == uses_weave && is_expected, "{label:?} {files:?}: {found} {text:?}");
        }
    }
}
