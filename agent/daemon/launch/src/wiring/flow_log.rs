//! Starts the tasks of the flow log.

use weave_flow_collector::{FlowLogHandle, FlowLogger, LocalEnds, Namer};
use weave_policy_engine::PolicyHandle;
use weave_reporting::notes::ProblemKind;
use weave_settings::Settings;
use weave_state_files::data_dir;

use super::Wiring;
use super::tasks::EarlyEnd;

impl Wiring {
    /// Starts the flow log if it is on, and otherwise removes the saved one.
    ///
    /// The log asks `policies` why a connection was denied.
    pub(super) fn spawn_flow_log(&mut self, settings: &Settings, policies: &PolicyHandle) -> FlowLogHandle {
        if !settings.node.flow_log {
            self.remove_flow_log();
            return FlowLogHandle::default();
        }

        let data_dir = self.paths.data_dir.clone();
        let node_name = self.status.borrow().nickname.to_string();
        let local = LocalEnds::new(
            node_name,
            &self.allocations,
            self.dns_names.clone(),
            self.identities.clone(),
            self.attachments.clone(),
        )
        .with_merged_replicas(settings.network.policy_dir.is_some());

        let namer = Namer::new(local.clone(), self.event_loop.clone(), self.status.clone(), policies.clone());
        let logger = FlowLogger::new(&data_dir, namer, self.snapshots.clone(), self.notes.clone());
        let handle = FlowLogHandle::new(&logger, local.clone());

        self.spawn_endless("the holders of addresses", EarlyEnd::Unexpected, local.follow());
        // At shutdown, the task saves the log.
        self.spawn_with_cleanup("the flow log", EarlyEnd::Unexpected, logger.run(self.shutdown.clone()));
        handle
    }

    /// Removes the flow log of an earlier run. A later run would otherwise continue it, and show the time
    /// without a log as a time without connections.
    fn remove_flow_log(&self) {
        let error = data_dir::FLOW_LOG.at(&self.paths.data_dir).remove().err();
        self.notes.set(ProblemKind::UnsavedFlowLog, error.map(|error| error.to_string()));
    }
}
