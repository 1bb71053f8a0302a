//! Starts the servers of the agent: HTTP, and the sockets for the command line, Docker and the CNI plugin.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use weave_api::control::ControlSocket;
use weave_api::control::adapter::ControlAdapter;
use weave_api::http::{HttpServer, MapSource};
use weave_cni_server::server::Server;
use weave_cni_server::{Cni, pending_dels};
use weave_controllers::attachment::adapters::{AllocatorAdapter, NodeAdapter};
use weave_controllers::flow_log::MeshFlows;
use weave_controllers::identity::ContainerUpdates;
use weave_controllers::membership::locked::MemberCommands;
use weave_settings::Settings;

use super::{RuleSources, Wiring};
use crate::derived;

/// The task that serves container runtimes. At the end, it finishes their requests, because a refused ADD
/// must remove its device.
const CNI_SOCKET: &str = "the CNI socket";

impl Wiring {
    /// Gives the map of workloads its flows, and starts the HTTP servers that do not run yet.
    pub(super) fn spawn_http(&mut self, servers: Vec<HttpServer>, map_source: &MapSource) {
        map_source.connect(MeshFlows::new(
            self.event_loop.clone(),
            self.status.clone(),
            self.log_access.clone(),
            self.policies.clone(),
        ));
        for server in servers {
            let serving = server.serve(self.status.clone(), map_source.clone());
            self.spawn_endless("an HTTP server", "it has ended", serving);
        }
    }

    /// Starts DNS and multicast, and the sockets for the command line, for Docker and for the CNI plugin.
    pub(super) fn spawn_sockets(
        &mut self,
        settings: &Settings,
        control: ControlSocket,
        members: MemberCommands,
        rules: RuleSources,
    ) -> Result<()> {
        let addresses = AllocatorAdapter {
            event_loop: self.event_loop.clone(),
            status: self.status.clone(),
            membership: self.membership.subscribe(),
        };
        let adapter = ControlAdapter {
            directory: self.spawn_directory(settings)?,
            range: settings.network.range,
            access: self.log_access.clone(),
            old_network: settings.migration.migrate_from,
            notes: self.notes.clone(),
            addresses: addresses.clone(),
            event_loop: self.event_loop.clone(),
            policies: self.policies.clone(),
            inviter: members.inviter.clone(),
            members,
            kubernetes: settings.kubernetes.clone(),
            hidden: self.hidden.clone(),
            status: self.status.clone(),
        };
        self.spawn_host_dns(settings, &adapter.directory);
        let status = self.status.clone();
        self.spawn_endless("the operators' socket", "it has ended", async move {
            control.serve(status, adapter).await
        });

        self.spawn_runtime_sockets(settings, addresses, rules)
    }

    /// Starts the sockets for Docker and for the CNI plugin, and the tasks that follow the containers of
    /// both.
    fn spawn_runtime_sockets(
        &mut self,
        settings: &Settings,
        addresses: AllocatorAdapter,
        mut rules: RuleSources,
    ) -> Result<()> {
        let (identity_updates, identity_requests) =
            ContainerUpdates::new("the agent cannot list its containers");
        let engine = if settings.has_container_policies() {
            Some(ContainerUpdates::new("the network policies are not in force yet"))
        } else {
            None
        };
        let ports = NodeAdapter {
            identity_updates: if settings.kubernetes.kubernetes { None } else { Some(identity_updates) },
            applied: self.applied.clone(),
            policy_updates: engine.as_ref().map(|(updates, _)| updates.clone()),
            flow_log: self.flow_log.clone(),
            names: settings.names,
            node: self.node.clone(),
            policies: self.policies.clone(),
            range: settings.network.range,
            is_ipv6_only: settings.ipam.ipv6_only,
            has_multicast: settings.network.multicast,
            dns_domain: derived::dns_domain(settings),
            is_hidden: self.hidden.subscribe(),
            notes: self.notes.clone(),
        };
        let cni = Cni::new(addresses, ports, self.paths.clone());
        let cni = Arc::new(cni.with_names(self.dns_names.clone()).with_notes(self.notes.clone()));

        if !settings.kubernetes.kubernetes {
            if self.tcp_port.is_some() {
                rules.published.confirm_tcp_port(&rules.start.resolved, &self.notes);
            }
            let policy_hash = self.spawn_policy_dir(settings, rules, Arc::clone(&cni), engine);
            self.spawn_identities(Arc::clone(&cni), identity_requests, policy_hash.clone());
            self.spawn_runtimes(settings, &cni, policy_hash)?;
        }
        self.spawn_cni(cni)
    }

    fn spawn_cni(&mut self, cni: Arc<Cni<AllocatorAdapter, NodeAdapter>>) -> Result<()> {
        let server = Server::bind(Arc::clone(&cni))
            .with_context(|| format!("cannot create the CNI socket in {}", self.paths.run_dir.display()))?;
        let mut shutdown = self.shutdown.clone();
        let stopping = async move { drop(shutdown.wait_for(|stops| *stops).await) };
        self.spawn_endless(CNI_SOCKET, "it has ended", server.run(stopping));
        self.agent.closing.insert(CNI_SOCKET);

        self.spawn("the watch for pending DELs", async move {
            pending_dels::watch(cni).await.context("cannot watch their directory")?;
            bail!("it has ended")
        });
        Ok(())
    }
}
