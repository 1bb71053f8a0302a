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
pub(super) const MAX_GROUP: usize = 1000;

/// How many groups of a sample are tested at the same time. Each takes one of the 32 connections of the
/// control socket.
const PARALLEL_GROUPS: usize = 16;

/// About how long the last test of a group takes on a working path.
const USUAL_TEST_TIME: Duration = Duration::from_secs(1);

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
    /// Plans a check of `nodes`. Returns `None` if the operator `wants_all` paths, and these are too many.
    pub(super) fn new(nodes: &[PeerName], chosen: BTreeSet<PeerName>, wants_all: bool) -> Option<Self> {
        let others: Vec<_> = nodes.iter().copied().filter(|node| !chosen.contains(node)).collect();
        let with_chosen = |others: &[PeerName]| others.iter().chain(&chosen).copied().collect();
        let limit = if wants_all { MAX_GROUP } else { MAX_ALL_PAIRS };
        let groups = if others.len() <= limit {
            vec![with_chosen(&others)]
        } else if !chosen.is_empty() {
            // Each group has the chosen nodes and up to `limit` others. A sample has only the first of these
            // groups.
            let max_groups = if wants_all { usize::MAX } else { 1 };
            others.chunks(limit).take(max_groups).map(with_chosen).collect()
        } else if wants_all {
            return None;
        } else {
            // Assign the nodes to the groups in turn, so that the groups have nearly the same size.
            let count = others.len().div_ceil(SAMPLE_GROUP);
            (0..count).map(|first| others.iter().skip(first).step_by(count).copied().collect()).collect()
        };
        Some(Self { groups, is_sample: !wants_all && others.len() > limit, chosen })
    }

    /// Returns how many groups are tested at the same time. A chosen node takes part in one check at a time.
    pub(super) fn parallel(&self) -> usize {
        if self.chosen.is_empty() { PARALLEL_GROUPS.min(self.groups.len()) } else { 1 }
    }

    /// Returns whether the operator has asked about this node, by naming it or by naming none.
    pub(super) fn is_about(&self, peer: PeerName) -> bool {
        self.chosen.is_empty() || self.chosen.contains(&peer)
    }

    pub(super) fn nodes(&self) -> usize {
        self.groups.iter().flatten().collect::<BTreeSet<_>>().len()
    }

    /// Returns about how long the check takes if all paths work.
    pub(super) fn duration(&self) -> Duration {
        let times = self.groups.iter().map(|group| delay(group.len()) + USUAL_TEST_TIME);
        // Groups that are tested at the same time count once.
        times.step_by(self.parallel().max(1)).sum()
    }
}
