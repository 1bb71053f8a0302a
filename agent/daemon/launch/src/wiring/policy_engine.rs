//! Starts the engine that enforces network policies, or removes the rules that an earlier run has left.

use std::path::Path;

use anyhow::{Context as _, Result};
use tokio::sync::mpsc;
use weave_policy::Change;
use weave_policy_engine::table::PolicyTable;
use weave_policy_engine::{PolicyEngine, PolicyHandle};
use weave_proto::peer::PodAddress;
use weave_settings::Settings;
use weave_state_files::data_dir::{ENFORCED_POLICIES, FOLDER_POLICIES, RESOLUTIONS};

use super::Wiring;
use super::tasks::EarlyEnd;
use crate::derived;

/// Capacity of the queue of changes that affect network policies. If it is full, the watches of the API
/// server wait.
const POLICY_CHANGES: usize = 1024;
const NO_ACCESS: &str = "cannot access the kernel's rules for network policies";

/// The channels by which network policies learn of new pods before the API server reports them.
pub(super) struct PodChannels {
    /// The new pods of other nodes.
    pub(super) announced: mpsc::Receiver<PodAddress>,
    /// The new pods of this node, for the other nodes.
    pub(super) new_pods: mpsc::Sender<Vec<PodAddress>>,
}

impl PodChannels {
    /// Returns channels without other ends, for an engine that neither sends nor receives announcements.
    fn closed() -> Self {
        let (_, announced) = mpsc::channel(1);
        let (new_pods, _) = mpsc::channel(1);
        Self { announced, new_pods }
    }
}

/// How other tasks reach the engine. The default is that of a node without one.
#[derive(Default)]
pub(super) struct EngineAccess {
    pub(super) policies: PolicyHandle,
    pub(super) changes: Option<mpsc::Sender<Change>>,
}

impl Wiring {
    /// Starts the engine for the policies of a cluster or of a folder, and for the networks of containers.
    /// Without policies, removes those of an earlier run.
    pub(super) fn spawn_policy_engine(
        &mut self,
        settings: &Settings,
        pods: PodChannels,
    ) -> Result<EngineAccess> {
        let is_in_cluster = settings.kubernetes.kubernetes;
        // `EXPECT_NPC` is Weave Net's switch for its network policy controller.
        if is_in_cluster && settings.kubernetes.expect_npc {
            self.spawn_engine(settings, pods)
        } else if is_in_cluster {
            tracing::info!("network policies are not enforced (EXPECT_NPC)");
            let mut table = PolicyTable::open(self.node.policy_need()).context(NO_ACCESS)?;
            table.remove().context(NO_ACCESS)?;
            let removal = table.keep_removed(self.notes.clone()).context(NO_ACCESS)?;
            self.spawn_endless("the removal of rules for network policies", EarlyEnd::Unexpected, removal);
            Ok(EngineAccess::default())
        } else {
            if !settings.has_container_policies() {
                remove_earlier_policies(&self.paths.data_dir)?;
            }
            // The directory of labels has all containers, so the engine needs no announcements of pods.
            self.spawn_engine(settings, PodChannels::closed())
        }
    }

    fn spawn_engine(&mut self, settings: &Settings, pods: PodChannels) -> Result<EngineAccess> {
        let (sender, changes) = mpsc::channel(POLICY_CHANGES);
        let PodChannels { announced, new_pods } = pods;
        let (notes, policy_need) = (self.notes.clone(), self.node.policy_need());
        let inputs = weave_policy_engine::Inputs { changes, announced, new_pods, notes, policy_need };
        let (mut engine, handle) =
            PolicyEngine::new(&self.paths.data_dir, self.paths.names, inputs).context(NO_ACCESS)?;
        if !settings.kubernetes.kubernetes {
            engine.expect_no_api_server();
            if !settings.has_container_policies() {
                engine.expect_no_policies();
            }
        }
        engine.set_pod_cidr(settings.network.range);
        engine.configure_domains(settings.domains.options(derived::pod_network(settings)));
        if settings.multicast_rate().is_some() {
            engine.cover_multicast(settings.network.range).context(NO_ACCESS)?;
        }

        // At shutdown, the task saves the last known policies.
        self.spawn_with_cleanup(
            "the enforcement of network policies",
            EarlyEnd::Unexpected,
            engine.run(self.shutdown.clone()),
        );
        Ok(EngineAccess { policies: handle, changes: Some(sender) })
    }
}

/// Removes the files with the policies of an earlier run. The engine removes their rules.
fn remove_earlier_policies(data_dir: &Path) -> Result<()> {
    if FOLDER_POLICIES.at(data_dir).exists() {
        tracing::info!("network policies are no longer enforced, because --policy-dir is not set");
    }
    for file in [ENFORCED_POLICIES, RESOLUTIONS, FOLDER_POLICIES] {
        file.at(data_dir).remove()?;
    }
    Ok(())
}
