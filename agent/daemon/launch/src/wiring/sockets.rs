//! Starts the servers of the agent: HTTP, and the sockets for the command line, Docker and the CNI plugin.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use tokio::sync::watch;
use weave_api::control::ControlSocket;
use weave_api::control::adapter::ControlAdapter;
use weave_api::http::{BindError, HttpServer, MapSource};
use weave_cni_server::server::Server;
use weave_cni_server::{Cni, pending_dels};
use weave_containers::{ContainerUpdates, UpdateRequests};
use weave_controllers::attachment::adapters::{AllocatorAdapter, NodeAdapter, PolicyScope};
use weave_controllers::directory::DirectoryAdapter;
use weave_controllers::membership::locked::MemberCommands;
use weave_dns::ServiceRegistry;
use weave_flow_collector::MeshFlows;
use weave_node::host_ports::{HostPortTable, Precedence};
use weave_policy_engine::PolicyHandle;
use weave_settings::Settings;

use super::host_policies::{HostPoliciesParts, PolicySources};
use super::membership::FollowerParts;
use super::tasks::EarlyEnd;
use super::{TrafficHandles, Wiring};
use crate::derived;

/// What the tasks for containers outside Kubernetes need from the earlier steps of the start.
pub(super) struct ContainerParts {
    pub(super) policy_sources: PolicySources,
    pub(super) policy_requests: UpdateRequests,
    pub(super) follower: FollowerParts,
    /// `None` without a DNS server.
    pub(super) dns_services: Option<ServiceRegistry>,
}

impl Wiring {
    /// Gives the map of workloads its flows, and starts the HTTP servers that do not run yet.
    pub(super) fn spawn_http(
        &mut self,
        servers: Vec<Result<HttpServer, BindError>>,
        map_source: &MapSource,
        policies: &PolicyHandle,
    ) {
        map_source.provide_flows(MeshFlows::new(
            self.event_loop.clone(),
            self.status.clone(),
            self.log_access.clone(),
            policies.clone(),
        ));
        for bound in servers {
            let (status, map_source, notes) = (self.status.clone(), map_source.clone(), self.notes.clone());
            let serving = async move {
                let server = match bound {
                    Ok(server) => server,
                    Err(error) => error.retry(&notes).await,
                };
                server.serve(status, map_source).await;
            };
            self.spawn_endless("an HTTP server", EarlyEnd::Unexpected, serving);
        }
    }

    /// Returns the handler of the command line's requests.
    pub(super) fn control_adapter(
        &self,
        settings: &Settings,
        members: MemberCommands,
        directory: DirectoryAdapter,
        policies: &PolicyHandle,
    ) -> ControlAdapter {
        ControlAdapter {
            directory,
            range: settings.network.range,
            access: self.log_access.clone(),
            old_network: settings.migration.migrate_from,
            old_network_findings: self.old_network.subscribe(),
            addresses: self.allocator_adapter(),
            event_loop: self.event_loop.clone(),
            policies: policies.clone(),
            inviter: members.inviter.clone(),
            members,
            kubernetes: settings.kubernetes.clone(),
            exposure: self.exposure.clone(),
            status: self.status.clone(),
        }
    }

    /// Starts the socket for the command line.
    pub(super) fn spawn_control_socket(&mut self, control: ControlSocket, adapter: ControlAdapter) {
        let status = self.status.clone();
        self.spawn_endless("the operators' socket", EarlyEnd::Unexpected, async move {
            control.serve(status, adapter).await
        });
    }

    /// Starts the socket for the CNI plugin in Kubernetes, where the cluster supplies identities and policies.
    pub(super) fn serve_pods(&mut self, settings: &Settings, traffic: &TrafficHandles) -> Result<()> {
        let node = self.node_adapter(settings, traffic)?;
        let cni = self.new_cni(node);
        self.spawn_cni_socket(cni)
    }

    /// Starts the sockets for Docker and for the CNI plugin outside Kubernetes, and the tasks that give
    /// containers their identities and policies. Also starts the task that follows the settings of the mesh.
    pub(super) fn serve_containers(
        &mut self,
        settings: &Settings,
        parts: ContainerParts,
        traffic: &TrafficHandles,
    ) -> Result<()> {
        let ContainerParts { policy_sources, policy_requests: requests, follower, dns_services } = parts;
        let mut node = self.node_adapter(settings, traffic)?;
        let (identity_updates, identity_requests) =
            ContainerUpdates::new("the agent cannot list its containers");
        node.identity_updates = Some(identity_updates);
        node.is_compared = self.spawn_peer_policies(policy_sources.folder.as_ref());

        let policy_updates = self.policy_updates.clone();
        node.policy_scope = PolicyScope::Containers(policy_updates.clone());
        let cni = self.new_cni(node);

        let mesh_policies = self.open_mesh_policies(&policy_sources);
        let (hash_sender, policy_hash) = watch::channel(None);
        let parts = HostPoliciesParts {
            folder: policy_sources.folder,
            cni: Arc::clone(&cni),
            engine: traffic.policies.clone(),
            exits: traffic.exits.clone(),
            dns_services: dns_services.clone(),
            requests,
            policy_hash: hash_sender,
        };
        self.spawn_host_policies(settings, parts, &mesh_policies);
        let policy_updates = settings.has_container_policies().then_some(policy_updates);
        self.spawn_list_follower(follower, mesh_policies, policy_updates);

        self.spawn_identities(
            identity_requests,
            policy_hash.clone(),
            traffic.policies.last_run().has_rules,
            dns_services,
        )?;
        self.spawn_runtimes(settings, &cni, policy_hash)?;
        self.spawn_cni_socket(cni)
    }

    fn allocator_adapter(&self) -> AllocatorAdapter {
        AllocatorAdapter {
            event_loop: self.event_loop.clone(),
            status: self.status.clone(),
            membership: self.membership.subscribe(),
        }
    }

    /// Returns an adapter that does not report new containers to the tasks for identities and policies. Starts the
    /// task for its host ports.
    fn node_adapter(&mut self, settings: &Settings, traffic: &TrafficHandles) -> Result<NodeAdapter> {
        let precedence =
            if settings.kubernetes.kubernetes { Precedence::KubeProxy } else { Precedence::Pods };
        let host_ports = HostPortTable::open(precedence, self.notes.clone())?;
        self.spawn_endless("the table of host ports", EarlyEnd::Unexpected, host_ports.clone().keep());
        Ok(NodeAdapter {
            host_ports,
            identities: self.identities.clone(),
            identity_updates: None,
            policy_scope: PolicyScope::Pods,
            applied: self.applied.clone(),
            is_compared: watch::channel(true).1,
            flow_log: traffic.flow_log.clone(),
            exits: traffic.exits.clone(),
            names: settings.names,
            node: self.node.clone(),
            policies: traffic.policies.clone(),
            range: settings.network.range,
            is_ipv6_only: settings.ipam.ipv6_only,
            has_multicast: settings.network.multicast,
            dns_domain: derived::dns_domain(settings),
            exposure: self.exposure.subscribe(),
            ipv6_overlaps_services: self.ipv6_overlaps_services.subscribe(),
        })
    }

    /// Creates the handler that attaches and detaches containers.
    fn new_cni(&self, node: NodeAdapter) -> Arc<Cni<AllocatorAdapter, NodeAdapter>> {
        let cni =
            Cni::new(self.allocator_adapter(), node, self.paths.clone()).with_files(self.attachments.clone());
        Arc::new(cni.with_names(self.dns_names.clone()).with_notes(self.notes.clone()))
    }

    /// Starts the socket for the CNI plugin, and the task for DELs that the plugin could not deliver.
    fn spawn_cni_socket(&mut self, cni: Arc<Cni<AllocatorAdapter, NodeAdapter>>) -> Result<()> {
        let server = Server::bind(Arc::clone(&cni))
            .with_context(|| format!("cannot create the CNI socket in {}", self.paths.run_dir.display()))?;
        // At shutdown, the server finishes its requests, because a refused ADD must remove its device.
        self.spawn_with_cleanup("the CNI socket", EarlyEnd::Unexpected, server.run(self.shutdown.clone()));

        self.spawn("the watch for pending DELs", async move {
            pending_dels::watch(cni).await.context("cannot watch the directory of pending DELs")?;
            Err(EarlyEnd::Unexpected.into())
        });
        Ok(())
    }
}
