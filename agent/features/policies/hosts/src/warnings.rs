//! Warns of containers whose labels or namespaces are missing.
//!
//! That is normal while an identity is pending. A runtime can also fail once, so a warning needs two checks
//! in a row.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use weave_proto::labels::NAMESPACE_LABEL;
use weave_reporting::notes::{Notes, ProblemKind};

use super::content::FolderPolicies;
use super::summary::first_of;
use weave_container_records::LocalContainer;
use weave_containers::LocalContainers;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the warning up to date. Runs until the agent stops.
pub(super) async fn watch(
    containers: watch::Receiver<LocalContainers>,
    mut policies: impl FnMut() -> Option<FolderPolicies>,
    notes: &Notes,
) {
    let mut unlabelled = LastCheck::default();
    loop {
        weave_os::tick::sleep(CHECK_INTERVAL).await;
        let Some(folder) = policies() else {
            notes.set(ProblemKind::UnlabelledContainers, None);
            continue;
        };

        let reasons = containers.borrow().values().filter_map(reason_of_isolation).collect();
        let mut warnings = Vec::new();
        if let Some(isolated) = unlabelled.update(reasons) {
            warnings.push(format!("network policies isolate containers: {isolated}"));
        }
        let containers = containers.borrow();
        warnings.extend(nomad_warning(&containers));
        warnings.extend(built_image_warning(&containers, &folder));

        let warning = if warnings.is_empty() { None } else { Some(warnings.join(". Also, ")) };
        notes.set(ProblemKind::UnlabelledContainers, warning);
    }
}

/// Warns of containers in the namespace `default` whose image was built by a project of Compose with policies.
/// The operator may expect these policies to apply to them.
fn built_image_warning(containers: &LocalContainers, folder: &FolderPolicies) -> Option<String> {
    // A ClusterNetworkPolicy has no namespace, and can select any.
    let has_policies = |project: &str| {
        folder.policies.keys().any(|name| name.namespace.is_empty() || &*name.namespace == project)
    };
    let described = containers.values().filter_map(|container| {
        let project = container.ignored_project().filter(|project| has_policies(project))?;
        Some(format!("{} (built for {project})", container.name()))
    });
    Some(format!(
        "containers have the policies of the namespace default, because Compose has only built their images: {}; start them \
         with the label {NAMESPACE_LABEL}, which may also be default",
        first_of(&described.collect::<Vec<_>>())?
    ))
}

fn nomad_warning(containers: &LocalContainers) -> Option<String> {
    let names: Vec<_> = containers
        .values()
        .filter(|container| container.lacks_nomad_namespace())
        .map(LocalContainer::name)
        .collect();
    Some(format!(
        "allocations of Nomad have the policies of the namespace default, because their own is unknown: {}; replace them with \
         `nomad alloc stop`, and update Nomad if that does not help",
        first_of(&names)?
    ))
}

fn reason_of_isolation(container: &LocalContainer) -> Option<String> {
    if container.is_pending {
        return None;
    }
    let reason = container.identity.as_ref().err()?;
    Some(format!("{} at {}, because {reason}", container.name(), container.attached.port.address))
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
