//! Warns of pods that Weave Net attached and that still run. They have no network, and a new pod may get the same address.

use std::time::Duration;

use weave_diagnose::weave_net;
use weave_reporting::notes::{Notes, ProblemKind};

/// Time between two counts.
const INTERVAL: Duration = Duration::from_secs(5);

/// Shows the warning until these pods are gone. No new ones can appear.
pub async fn watch(notes: Notes) {
    loop {
        let counted = tokio::task::spawn_blocking(weave_net::count_detached_ports).await;
        let warning = match counted.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            Ok(0) => return notes.set(ProblemKind::WeaveNetPods, None),
            Ok(count) => format!(
                "pods that Weave Net attached have no network ({count} on this node): delete those that are older than the switch, \
                 also the pods of DaemonSets"
            ),
            Err(error) => format!("cannot look for pods that Weave Net attached: {error}"),
        };
        notes.set(ProblemKind::WeaveNetPods, Some(warning));
        tokio::time::sleep(INTERVAL).await;
    }
}
