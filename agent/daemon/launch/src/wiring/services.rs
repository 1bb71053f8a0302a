//! Starts the tasks for DNS names and for multicast.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use tokio::sync::watch;
use weave_controllers::directory::{
    DirectoryAdapter, DnsParts, dns_network, follow, follow_node_names, multicast_remotes, ping_lost_nodes,
};
use weave_dns::{NameRegistry, NodeNames, Server, ServerInputs, ServiceRegistry, Zone};
use weave_multicast::{Members, Multicast};
use weave_settings::Settings;

use super::Wiring;
use super::tasks::EarlyEnd;

impl Wiring {
    /// Starts the tasks for DNS names and multicast groups. Returns the adapter that connects them to the
    /// mesh's directory.
    ///
    /// With `--no-dns`, the names are still saved, but no DNS server runs. If multicast is off, the device
    /// of an earlier run is removed.
    ///
    /// # Errors
    /// Returns an error if that device cannot be removed.
    pub(super) fn spawn_directory(&mut self, settings: &Settings) -> Result<DirectoryAdapter> {
        let mut adapter = DirectoryAdapter { directory: self.directory.clone(), dns: None, members: None };
        if let Some(names) = self.dns_names.clone() {
            // At shutdown, the task saves the names.
            self.spawn_with_cleanup(
                "the file of DNS names",
                EarlyEnd::Unexpected,
                names.clone().keep_saved(self.shutdown.clone()),
            );
            adapter.dns = if settings.serves_dns() { Some(self.spawn_dns(settings, names)) } else { None };
        }

        if settings.network.multicast {
            adapter.members = Some(self.spawn_multicast());
        } else {
            weave_multicast::remove_device().context("cannot switch multicast off")?;
        }

        let publishing = adapter.clone().publish(self.inputs.clone(), self.identities.table());
        self.spawn_endless("this node's listing", EarlyEnd::EventLoopGone, publishing);
        Ok(adapter)
    }

    fn spawn_dns(&mut self, settings: &Settings, names: NameRegistry) -> DnsParts {
        let (sender, network) = watch::channel(weave_dns::Network::default());
        let following = follow(self.snapshots.clone(), dns_network, sender);
        self.spawn_endless("the addresses for DNS", EarlyEnd::EventLoopGone, following);

        let (sender, nodes) = watch::channel(NodeNames::new());
        let following = follow_node_names(self.event_loop.clone(), self.snapshots.clone(), sender);
        self.spawn_endless("the names of nodes", EarlyEnd::EventLoopGone, following);

        let services = ServiceRegistry::open(&self.paths.data_dir, &self.notes);
        let inputs = ServerInputs {
            table: self.identities.table(),
            services: services.clone(),
            nodes,
            network,
            port: self.dns_port,
        };
        let zone = Zone { domain: settings.network.dns_domain.clone(), ttl: settings.dns.dns_ttl };
        let resolv_conf = settings.dns.resolv_conf.clone();
        let server = Arc::new(Server::new(zone, resolv_conf, inputs, self.notes.clone()));
        self.spawn_endless("the DNS server", EarlyEnd::EventLoopGone, Arc::clone(&server).run());

        let pings = ping_lost_nodes(Arc::clone(&server), self.identities.table(), self.snapshots.clone());
        self.spawn_endless("the pings for DNS names", EarlyEnd::EventLoopGone, pings);
        DnsParts { domain: settings.network.dns_domain.clone(), names, services, server }
    }

    /// Starts multicast. Returns the members of groups on this node.
    fn spawn_multicast(&mut self) -> watch::Receiver<Option<Members>> {
        let (sender, remotes) = watch::channel(None);
        let following = follow(self.snapshots.clone(), multicast_remotes, sender);
        self.spawn_endless("the paths for multicast", EarlyEnd::EventLoopGone, following);

        let (members, member_reader) = watch::channel(None);
        let task = Multicast {
            names: self.paths.names,
            directory: self.directory.clone(),
            remotes,
            members,
            node: self.node.clone(),
            notes: self.notes.clone(),
        };
        self.spawn("multicast", async move {
            task.run().await?;
            Err(EarlyEnd::EventLoopGone.into())
        });
        member_reader
    }
}
