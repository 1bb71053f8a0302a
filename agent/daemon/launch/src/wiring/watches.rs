//! Starts the tasks that watch the node and its peers for something to warn of, and those of a migration.

use weave_controllers::mesh_settings::differences;
use weave_controllers::migration::{old_network, weave_net_pods};
use weave_controllers::network::{diverted_port, own_subnets};
use weave_settings::Settings;

use super::Wiring;
use super::tasks::EarlyEnd;

impl Wiring {
    /// Starts the task that warns of peers with other settings.
    pub(super) fn watch_differences(&mut self) {
        let task = differences::watch(
            self.settings.clone(),
            self.event_loop.clone(),
            self.status.clone(),
            self.notes.clone(),
        );
        self.spawn("the comparison of settings", task);
    }

    /// Starts the task that reports the node's subnets to the control plane.
    pub(super) fn watch_own_subnets(&mut self, settings: &Settings) {
        let task = own_subnets::watch(settings.names, self.event_loop.clone());
        self.spawn("the watch of the node's subnets", task);
    }

    /// Starts the task that warns if a rule of DNAT takes the TCP port.
    pub(super) fn watch_tcp_port(&mut self, settings: &Settings) {
        // The task lists the NAT rules after each change. In Kubernetes, kube-proxy has too many for that.
        if let Some(port) = settings.network.tcp_port
            && !settings.kubernetes.kubernetes
        {
            let task = diverted_port::watch(port.get(), settings.names, self.notes.clone());
            self.spawn_endless("the watch of the TCP port", EarlyEnd::Unexpected, task);
        }
    }

    /// Starts the tasks for the network from which the cluster migrates, and for pods that Weave Net has
    /// left. One task also changes the node: it keeps the reverse path filter loose for the old network.
    pub(super) fn spawn_migration_tasks(&mut self, settings: &Settings) {
        if let Some(old) = settings.migration.migrate_from {
            let proc_sys = settings.paths.proc_sys.clone();
            let encrypts = settings.network.encrypt.is_always();
            let task = old_network::watch(
                old,
                settings.names,
                encrypts,
                self.old_network.clone(),
                self.notes.clone(),
            );
            self.spawn_endless("the watch of the old network", EarlyEnd::Unexpected, task);
            let task = old_network::keep_reverse_path_loose(old, proc_sys, self.notes.clone());
            self.spawn_endless("the settings of the old network", EarlyEnd::Unexpected, task);
        }
        self.spawn_once("the search for pods of Weave Net", weave_net_pods::watch(self.notes.clone()));
    }
}
