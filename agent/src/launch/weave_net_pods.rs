//! Warns of pods that Weave Net attached and that still run. They have no network, and a new pod may get the same address.

use std::time::Duration;

use weave_base::notes::Notes;

use crate::diagnose::legacy;

/// Topic of the warning.
const TOPIC: &str = "pods of Weave Net";
/// Time between two counts.
const INTERVAL: Duration = Duration::from_secs(5);

/// Shows the warning until these pods are gone. No new ones can appear.
pub(super) async fn watch(notes: Notes) {
    loop {
        let count = tokio::task::spawn_blocking(legacy::detached_ports).await.ok().and_then(Result::ok);
        if count == Some(0) {
            return notes.set(TOPIC, None);
        }
        if let Some(count) = count {
            let warning = format!(
                "pods that Weave Net attached have no network ({count} on this node): delete those that are older than the switch, \
                 also the pods of DaemonSets"
            );
            notes.set(TOPIC, Some(warning));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
