//! Chooses the paths that a check tests.
//!
//! The nodes of a *group* get the same query, and test the paths between them. A mesh of up to
//! [`MAX_ALL_PAIRS`] nodes is one group. A larger one has too many paths, so the default is a sample. Names
//! of peers are random, so a group has nodes from all over the network. The same mesh gets the same sample
//! again, and a second check shows whether a repair has helped.
//!
//! The *chosen* nodes are those that the operator names on the command line. Only paths from and to them are
//! then tested.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_diagnose::check::schedule::delay;
use weave_proto::PeerName;
use weave_status::selection::MAX_ALL_PAIRS;

/// The most nodes in a group of a sample. A node with a fault stands out among 15 paths.
pub(super) const SAMPLE_GROUP: usize = 16;

/// The most nodes in any group, without the chosen ones. Their names fit into a query, and their findings
/// into a report.
const MAX_GROUP: usize = 1000;

/// How many groups of a sample are tested at the same time. Each takes one of the 32 connections of the
/// control socket.
const PARALLEL_GROUPS: usize = 16;

/// About how long the last test of a group takes on a working path.
const USUAL_TEST_TIME: Duration = Duration::from_secs(2);

/// How many of the requested paths the operator wants to have tested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Coverage {
    SampleIfLarge,
    AllPaths,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "cannot test all paths between {0} nodes, only between {MAX_GROUP}: name nodes, or leave out --all for a \
     sample"
)]
pub(super) struct TooManyNodes(usize);

/// The groups of nodes that a check asks.
#[derive(Debug, Default)]
pub(super) struct CheckPlan {
    pub(super) groups: Vec<BTreeSet<PeerName>>,
    /// The chosen nodes are in every group. If there are none, all paths within a group are tested.
    pub(super) chosen: BTreeSet<PeerName>,
    /// Whether the check leaves out some of the requested paths, because the mesh is large.
    pub(super) is_sample: bool,
}

impl CheckPlan {
    /// Plans a check of `nodes`. Returns an error for all paths between more than [`MAX_GROUP`] nodes.
    pub(super) fn new(
        nodes: &[PeerName],
        chosen: BTreeSet<PeerName>,
        coverage: Coverage,
    ) -> Result<Self, TooManyNodes> {
        let others: Vec<_> = nodes.iter().copied().filter(|node| !chosen.contains(node)).collect();
        let with_chosen = |others: &[PeerName]| others.iter().chain(&chosen).copied().collect();
        let limit = match coverage {
            Coverage::SampleIfLarge => MAX_ALL_PAIRS,
            Coverage::AllPaths => MAX_GROUP,
        };
        if others.len() <= limit {
            return Ok(Self { groups: vec![with_chosen(&others)], chosen, is_sample: false });
        }

        let groups = match coverage {
            Coverage::SampleIfLarge if chosen.is_empty() => sample_groups(&others),
            Coverage::SampleIfLarge => vec![with_chosen(&others[..limit])],
            Coverage::AllPaths if chosen.is_empty() => return Err(TooManyNodes(nodes.len())),
            Coverage::AllPaths => others.chunks(limit).map(with_chosen).collect(),
        };
        Ok(Self { groups, chosen, is_sample: coverage == Coverage::SampleIfLarge })
    }

    /// Returns how many groups are tested at the same time. A chosen node takes part in one check at a time.
    pub(super) fn parallel_groups(&self) -> usize {
        if self.chosen.is_empty() { PARALLEL_GROUPS.min(self.groups.len()) } else { 1 }
    }

    /// Returns whether the operator has asked about this node, by naming it or by naming none.
    pub(super) fn is_about(&self, peer: PeerName) -> bool {
        self.chosen.is_empty() || self.chosen.contains(&peer)
    }

    pub(super) fn node_count(&self) -> usize {
        self.groups.iter().flatten().collect::<BTreeSet<_>>().len()
    }

    /// Returns about how long the check takes if all paths work.
    pub(super) fn duration(&self) -> Duration {
        let times = self.groups.iter().map(|group| delay(group.len()) + USUAL_TEST_TIME);
        // Groups that are tested at the same time have nearly the same size, so the first stands for all.
        times.step_by(self.parallel_groups().max(1)).sum()
    }
}

/// Assigns the nodes in turn to groups of at most [`SAMPLE_GROUP`], so that these have nearly the same size.
fn sample_groups(nodes: &[PeerName]) -> Vec<BTreeSet<PeerName>> {
    let count = nodes.len().div_ceil(SAMPLE_GROUP);
    (0..count).map(|first| nodes.iter().skip(first).step_by(count).copied().collect()).collect()
}
