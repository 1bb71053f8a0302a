//! Warns of containers that are isolated because their labels are missing.
//!
//! That is normal for a moment, while a container starts. So a warning needs two checks in a row.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use weave_base::notes::{Notes, Topic};
use weave_cni_server::descriptions::AttachedContainer;

use super::cluster::{labelled, name};
use super::summary::first_of;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the warning up to date. Runs until the agent stops.
pub(super) async fn watch(containers: watch::Receiver<Vec<AttachedContainer>>, notes: &Notes) {
    let mut unlabelled = LastCheck::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let reasons = containers.borrow().iter().filter_map(reason_of_isolation).collect();
        let warning =
            unlabelled.update(reasons).map(|them| format!("network policies isolate containers: {them}"));
        notes.set(Topic::UnlabelledContainers, warning);
    }
}

fn reason_of_isolation(container: &AttachedContainer) -> Option<String> {
    let reason = labelled(container).err()?;
    Some(format!("{} at {}, because {reason}", name(container), container.port.address))
}

/// What the last check has found.
#[derive(Default)]
struct LastCheck(BTreeSet<String>);

impl LastCheck {
    /// Stores what a new check has found. Returns the items that both checks have found, as a text.
    fn update(&mut self, found: BTreeSet<String>) -> Option<String> {
        let lasting: Vec<_> = found.intersection(&self.0).cloned().collect();
        self.0 = found;
        first_of(&lasting)
    }
}
