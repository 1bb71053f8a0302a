//! Warns of peers with other policies, and of containers that are isolated because their labels are missing.
//!
//! Both are normal for a moment, while files are copied to the nodes or a container starts. So a warning needs two checks in a row.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;
use weave_base::notes::{Notes, Topic};
use weave_cni_server::descriptions::AttachedContainer;
use weave_router::Router;

use super::cluster::{labelled, name};
use super::summary::first_of;
use crate::event_loop::EventLoopHandle;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps both warnings up to date. Runs until the agent stops.
pub(super) async fn watch(
    event_loop: &EventLoopHandle,
    containers: watch::Receiver<Vec<AttachedContainer>>,
    notes: &Notes,
) -> Result<()> {
    let (mut differing, mut unlabelled) = (LastCheck::default(), LastCheck::default());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let peers = event_loop.read(Router::peers_with_other_policies).await?;
        let warning = differing.update(peers.iter().map(ToString::to_string).collect()).map(|peers| {
            format!(
                "other peers enforce other network policies than this one, or none: {peers}; give all agents \
                 --policy-dir with the same files"
            )
        });
        notes.set(Topic::DifferentPolicies, warning);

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
