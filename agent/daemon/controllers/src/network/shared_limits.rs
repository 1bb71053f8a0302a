//! Warns while a limit of the kernel that all pods share is nearly used up, and names the pod that uses it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use weave_node::net::NodeNetwork;
use weave_node::net::shared_limits::{ReassemblyTimeouts, Shortage, Thresholds, shortages};
use weave_proto::local::cni::PodPort;
use weave_reporting::notes::{Notes, ProblemKind};

use super::node_sync::pod_label;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two checks during a warning. It is longer, because each check then reads all tracked connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// A warning begins at this percentage of a limit.
const WARNING_PERCENT: u64 = 90;
/// A warning ends below this percentage, so that it does not come and go with each check.
const RESOLVED_PERCENT: u64 = 80;
/// A warning names at most this many pods.
const MAX_NAMED_PODS: usize = 5;

/// The problems that this task raises and clears.
const KINDS: [ProblemKind; 5] = [
    ProblemKind::TrackedConnections,
    ProblemKind::MasqueradePorts,
    ProblemKind::Neighbours,
    ProblemKind::Fragments,
    ProblemKind::Ipv6Fragments,
];

/// The task that checks the limits.
pub struct LimitWatch {
    /// The directory of the kernel's settings.
    pub sysctl_root: PathBuf,
    pub node: NodeNetwork,
    pub notes: Notes,
}

impl LimitWatch {
    /// Keeps the warnings up to date. Never returns.
    pub async fn run(self) {
        let mut reached = Vec::new();
        let mut timeouts = ReassemblyTimeouts::default();
        // Timeouts before the agent's start do not count.
        timeouts.check(Instant::now());
        loop {
            weave_os::tick::sleep(if reached.is_empty() { CHECK_INTERVAL } else { WARNING_INTERVAL }).await;
            let mut warnings = self.check_limits(thresholds(&reached)).await;
            if let Some(shortage) = timeouts.check(Instant::now()) {
                let (kind, text) = self.describe(shortage).await;
                warnings.insert(kind, text);
            }
            reached = warnings.keys().copied().collect();
            for problem_kind in KINDS {
                self.notes.set(problem_kind, warnings.remove(&problem_kind));
            }
        }
    }

    /// Returns a warning for each limit that has reached its threshold, and one if a check has failed.
    async fn check_limits(&self, thresholds: Thresholds) -> BTreeMap<ProblemKind, String> {
        let root = self.sysctl_root.clone();
        let found = tokio::task::spawn_blocking(move || shortages(&root, thresholds)).await;
        let mut warnings = BTreeMap::new();
        let mut errors = Vec::new();
        for result in found.unwrap_or_else(|error| vec![Err(error.into())]) {
            match result {
                Ok(shortage) => {
                    let (kind, text) = self.describe(shortage).await;
                    warnings.entry(kind).or_insert(text);
                }
                Err(error) => errors.push(error),
            }
        }
        // A failed check has no kind of its own, and matters less than a full table of connections.
        if let Some(error) = errors.first() {
            let text = format!("cannot check a limit that pods share: {error}");
            warnings.entry(ProblemKind::TrackedConnections).or_insert(text);
        }
        warnings
    }

    /// Returns the kind and the text of the warning about a shortage.
    async fn describe(&self, shortage: Shortage) -> (ProblemKind, String) {
        let users = self.describe_users(shortage.clone()).await;
        warning(&shortage, &users)
    }

    async fn find_users(&self, shortage: Shortage) -> Result<Vec<PodPort>> {
        let pods = self.node.pods().await?;
        let ipv6 = self.node.bridge().and_then(|bridge| bridge.ipv6);
        Ok(tokio::task::spawn_blocking(move || shortage.users(&pods, ipv6)).await??)
    }

    /// Returns the part of a warning that says which pods use the limit.
    async fn describe_users(&self, shortage: Shortage) -> String {
        let introduction = match shortage {
            Shortage::Fragments | Shortage::Ipv6Fragments => "these pods send fragments:",
            Shortage::Connections { .. } | Shortage::MasqueradePorts(_) | Shortage::Neighbours(_) => {
                "the pod with the most entries is"
            }
        };
        match self.find_users(shortage).await {
            Ok(users) if users.is_empty() => "no single pod of this node is the cause".to_owned(),
            Ok(users) => {
                let labels: Vec<_> = users.iter().take(MAX_NAMED_PODS).map(pod_label).collect();
                format!("{introduction} {}", labels.join(", "))
            }
            Err(error) => format!("the cause cannot be found ({error})"),
        }
    }
}

/// Returns the threshold of each limit. It is lower for those that the last check has found `reached`.
fn thresholds(reached: &[ProblemKind]) -> Thresholds {
    let percent = |kind| if reached.contains(&kind) { RESOLVED_PERCENT } else { WARNING_PERCENT };
    Thresholds {
        connections: percent(ProblemKind::TrackedConnections),
        masquerade_ports: percent(ProblemKind::MasqueradePorts),
        neighbours: percent(ProblemKind::Neighbours),
        fragments: percent(ProblemKind::Fragments),
    }
}

/// Returns the kind and the text of a warning. The text has no changing count, because each new text is logged.
fn warning(shortage: &Shortage, users: &str) -> (ProblemKind, String) {
    match shortage {
        Shortage::Connections { max } => (
            ProblemKind::TrackedConnections,
            format!(
                "the table of {max} tracked connections is nearly full, so the kernel may drop new connections; {users}: \
                 let programs open fewer connections, or raise net.netfilter.nf_conntrack_max"
            ),
        ),
        Shortage::MasqueradePorts(destination) => (
            ProblemKind::MasqueradePorts,
            format!(
                "the node's source ports for {destination} are nearly used up, so new connections of pods to it may fail; \
                 {users}: let programs reuse their connections"
            ),
        ),
        Shortage::Neighbours(_) => (
            ProblemKind::Neighbours,
            format!(
                "addresses that do not answer fill the table of neighbours, so the node may lose contact with hosts of its \
                 network; {users}: stop the scan, or raise gc_thresh3 in net.ipv4.neigh.default and net.ipv6.neigh.default"
            ),
        ),
        Shortage::Fragments => (
            ProblemKind::Fragments,
            format!(
                "incomplete packets fill the memory for fragments, so the kernel may drop large datagrams; {users}: \
                 find out why fragments are lost, or raise net.ipv4.ipfrag_high_thresh"
            ),
        ),
        Shortage::Ipv6Fragments => (
            ProblemKind::Ipv6Fragments,
            format!(
                "incomplete packets may fill the memory for IPv6 fragments, and the kernel then drops large datagrams; {users}: \
                 find out why fragments are lost, or raise net.netfilter.nf_conntrack_frag6_high_thresh"
            ),
        ),
    }
}
