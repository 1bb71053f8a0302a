//! Says how far a change of the member list has come on each node: as text, as JSON, and as an exit status.

use std::fmt;

use serde::Serialize;
use weave_proto::PeerName;
use weave_proto::text::abridged_with;
use weave_status::render::clean_lines;

use crate::error::{CommandError, CommandResult, Exit};

/// The most nodes that the text names. The JSON has all.
const MAX_NAMED: usize = 50;

/// What a command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// A node has the list, and so admits only its members.
    Known,
    /// A node also works with the list's settings and policies.
    Applied,
}

/// How far a node is. The variants are ordered from worst to best, which [`Rollout::result`] relies on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "state", content = "reason", rename_all = "lowercase")]
pub(super) enum NodeState {
    Failed(String),
    Pending(String),
    Offline,
    Done,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct NodeProgress {
    #[serde(flatten)]
    pub(super) state: NodeState,
    pub(super) name: String,
    pub(super) peer: PeerName,
}

/// How far a change has come on each member.
#[derive(Debug, Serialize)]
pub(crate) struct Rollout {
    #[serde(skip)]
    pub(super) goal: Goal,
    pub(super) nodes: Vec<NodeProgress>,
}

impl Rollout {
    pub(crate) fn is_complete(&self) -> bool {
        self.nodes.iter().all(|node| node.state == NodeState::Done)
    }

    /// Returns an error if a connected node has not reached the goal. Nodes that are offline catch up by
    /// themselves. The error has no message, so the caller must print the rollout.
    pub(crate) fn result(&self) -> CommandResult {
        match self.nodes.iter().map(|node| &node.state).min() {
            Some(NodeState::Failed(_)) => Err(CommandError::Printed(Exit::Failed)),
            Some(NodeState::Pending(_)) => Err(CommandError::Printed(Exit::NotReady)),
            Some(NodeState::Offline | NodeState::Done) | None => Ok(()),
        }
    }
}

impl NodeProgress {
    /// Returns the line that explains the node's state. `None` if the node is done.
    fn explanation(&self) -> Option<String> {
        let name = &self.name;
        let line = match &self.state {
            NodeState::Done => return None,
            NodeState::Offline => {
                format!("{name}: offline; it learns the change from any peer when it returns")
            }
            NodeState::Pending(reason) => format!("{name}: {reason}"),
            NodeState::Failed(reason) => format!("{name}: failed: {reason}"),
        };
        // The name and the reason come from another node, and must not forge further lines.
        Some(clean_lines(&line.replace('\n', " ")))
    }
}

impl fmt::Display for Rollout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (singular, plural) = match self.goal {
            Goal::Known => ("knows", "know"),
            Goal::Applied => ("has applied", "have applied"),
        };
        let late: Vec<_> = self.nodes.iter().filter_map(NodeProgress::explanation).collect();
        match (self.nodes.len(), late.len()) {
            (1, 0) => writeln!(f, "This node {singular} the change."),
            (all, 0) => writeln!(f, "All {all} nodes {plural} the change."),
            (all, count) => {
                writeln!(f, "{} of {all} nodes {plural} the change. Not yet:", all - count)?;
                writeln!(f, "  {}", abridged_with("\n  ", late, MAX_NAMED))
            }
        }
    }
}
