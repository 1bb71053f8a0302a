//! Carries out the operator's requests, which arrive on the control socket.
//!
//! [`ControlAdapter`] passes each call of [`Control`] to the responsible part of the agent.

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::error::Elapsed;
use weave_cni_server::{AddressAllocator as _, AddressError};
use weave_control_plane::ControlPlane;
use weave_controllers::attachment::adapters::{AllocatorAdapter, unexpected};
use weave_controllers::directory::DirectoryAdapter;
use weave_controllers::membership::invitation::Inviter;
use weave_controllers::membership::locked::MemberCommands;
use weave_controllers::migration::old_network::OldNetworkFindings;
use weave_controllers::network::exposure::ExposureSetting;
use weave_event_loop::{EarlierTargets, EventLoopError, EventLoopHandle, internal};
use weave_flow_collector::LogAccess;
use weave_ipam::{Answer, Request};
use weave_policy::{ClusterState, Compiler};
use weave_policy_advice::ProbePorts;
use weave_policy_engine::PolicyHandle;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::control::{Failure, FailureCode, ServiceAddress};
use weave_proto::local::directory::{DnsRequest, DnsStatus, GroupStatus};
use weave_proto::local::members::{MembersAnswer, MembersRequest, SecretText};
use weave_proto::local::migration::{MigrationStatus, OldNetwork};
use weave_proto::peer::Query;
use weave_proto::{Cidr, PeerName};
use weave_settings::KubernetesSettings;
use weave_status::answers::policies::Resolved;
use weave_status::peers::{admin_name, locked_membership};
use weave_status::{StatusReceiver, complete_status};
use weave_topology::Target;

use super::backend::{AddressChange, Control, Exposure, Removal};
use super::liveness;

/// The [`Control`] of an agent whose event loop runs.
#[derive(Debug, Clone)]
pub struct ControlAdapter {
    pub event_loop: EventLoopHandle,
    pub policies: PolicyHandle,
    pub addresses: AllocatorAdapter,
    pub directory: DirectoryAdapter,
    /// The network from which the cluster migrates.
    pub old_network: Option<OldNetwork>,
    pub old_network_findings: watch::Receiver<OldNetworkFindings>,
    /// The pod CIDR.
    pub range: Cidr,
    /// Sends queries to peers, and signs those that need it.
    pub access: LogAccess,
    pub inviter: Inviter,
    pub members: MemberCommands,
    pub kubernetes: KubernetesSettings,
    pub exposure: ExposureSetting,
    pub status: StatusReceiver,
}

impl ControlAdapter {
    /// Requests the removal of a peer, possibly this one.
    async fn remove(&self, request: Request) -> Result<Removal, Failure> {
        let answer = self.event_loop.request(request).await?;
        let Answer::Removed { heir, addresses } = answer else {
            return Err(internal(unexpected(&answer)));
        };
        Ok(Removal { heir, addresses })
    }
}

impl Control for ControlAdapter {
    async fn connect(&self, targets: Vec<Target>, earlier: EarlierTargets) -> Result<(), Failure> {
        Ok(self.event_loop.connect(targets, earlier).await?)
    }

    async fn forget(&self, targets: Vec<Target>) -> Result<(), Failure> {
        Ok(self.event_loop.forget(targets).await?)
    }

    async fn remove_peer(&self, peer: PeerName) -> Result<u64, Failure> {
        // As the heir, the machine would keep these addresses while it is offline.
        if self.kubernetes.is_outside() {
            let message = format!(
                "a machine outside the cluster takes over no addresses: run `kubectl weave rmpeer {peer}`"
            );
            return Err(Failure::new(FailureCode::Refused, message));
        }

        Ok(self.remove(Request::RemovePeer { peer }).await?.addresses)
    }

    async fn find_replying_address(&self, peer: PeerName) -> Result<Option<IpAddr>, Failure> {
        // `remove_peer` refuses on such a machine, and says where to run the command.
        if self.kubernetes.is_outside() {
            return Ok(None);
        }
        let status = complete_status(&self.status).await;
        let containers = self.event_loop.read(ControlPlane::peer_containers).await?;
        liveness::find_replying_address(&status, containers.get(&peer), peer).await.map_err(|error| {
            internal(format!("cannot check whether its containers still reply: {error}; --force skips that"))
        })
    }

    async fn leave(&self) -> Result<Removal, Failure> {
        let Removal { heir, addresses } = self.remove(Request::Leave).await?;
        if let Err(Elapsed { .. }) = self.members.leave().await {
            let message = format!(
                "{addresses} IPs handed over to {heir}, but the admin node has not confirmed that this node has left"
            );
            return Err(Failure::new(FailureCode::NotReady, message));
        }
        Ok(Removal { heir, addresses })
    }

    async fn members(&self, request: MembersRequest) -> Result<MembersAnswer, Failure> {
        self.members.run(request).await
    }

    async fn token(&self, addresses: Vec<Target>) -> Result<SecretText, Failure> {
        if locked_membership(&self.status.borrow()).is_some() {
            let name = admin_name(&self.status.borrow()).map(|name| format!(" {name}")).unwrap_or_default();
            let message = format!(
                "the mesh is locked, so a token admits no node: run `weave invite` on the admin node{name}"
            );
            return Err(Failure::new(FailureCode::Refused, message));
        }

        self.inviter
            .command(addresses, None)
            .map(SecretText)
            .map_err(|error| Failure::new(FailureCode::NotReady, format!("{error:#}")))
    }

    async fn set_exposure(&self, exposure: Exposure) -> Result<(), Failure> {
        if exposure == Exposure::LocalOnly && self.kubernetes.kubernetes {
            let message =
                "the pods of all nodes must reach a Node of Kubernetes: restrict them with a network policy";
            return Err(Failure::new(FailureCode::Refused, message));
        }
        self.exposure.set(exposure).map_err(|error| internal(format!("{error:#}")))?;

        let hidden = exposure == Exposure::Hidden;
        let local_only = exposure != Exposure::Exposed && !self.kubernetes.kubernetes;
        let mut status = self.status.clone();
        let reported = status
            .wait_for(|status| (status.node.hidden, status.node.local_only) == (hidden, local_only))
            .await;
        let status = reported.map_err(|_| EventLoopError::Stopping)?;
        // The node's problems are kernel objects that could not be configured. The rules that close the node
        // may be among them.
        if exposure != Exposure::Exposed
            && let Some(problem) = status.node.problems.first()
        {
            return Err(internal(format!("the setting is saved, but may have no effect yet: {problem}")));
        }
        Ok(())
    }

    async fn change_extra_address(&self, address: IpAddr, change: AddressChange) -> Result<(), Failure> {
        let is_wanted = change == AddressChange::Add;
        if is_wanted && self.kubernetes.kubernetes {
            let message = format!(
                "cannot add {address} to a Node of Kubernetes: network policies for nodes would not apply to it. Use a Service"
            );
            return Err(Failure::new(FailureCode::Refused, message));
        }

        let key = AttachmentKey::extra(address);
        let stored = if is_wanted {
            self.addresses.allocate(key, Some(address), None).await.map(drop)
        } else {
            self.addresses.free(key, None).await
        };
        stored.map_err(|error| match error {
            AddressError::Later(message) => Failure::new(FailureCode::NotReady, message),
            AddressError::Failed(message) => Failure::new(FailureCode::Refused, message),
        })?;

        let mut status = self.status.clone();
        let applied = status.wait_for(|status| status.node.extra_addresses.contains(&address) == is_wanted);
        applied.await.map_err(|_| EventLoopError::Stopping)?;
        Ok(())
    }

    async fn policies(&self) -> Result<ClusterState, Failure> {
        let is_enforcing = self.policies.status().is_some();
        self.policies.read(Compiler::snapshot).await.filter(|_| is_enforcing).ok_or_else(|| {
            let message = "this agent enforces no network policies: it has no --policy-dir, or they are disabled in Kubernetes";
            Failure::new(FailureCode::NotReady, message)
        })
    }

    async fn workloads(&self, namespaces: &[String]) -> Result<(ClusterState, ProbePorts), Failure> {
        if self.kubernetes.kubernetes {
            weave_kube::list_workloads(&self.kubernetes, namespaces).await
        } else {
            // With `--policy-dir`, the engine knows all containers, even while the folder has no policies.
            Ok((self.policies().await?, ProbePorts::new()))
        }
    }

    async fn resolved(&self) -> Resolved {
        self.policies.resolutions().await
    }

    async fn dns(&self, request: DnsRequest) -> Result<DnsStatus, Failure> {
        self.directory.dns(request, &self.addresses).await
    }

    async fn groups(&self) -> Result<Vec<GroupStatus>, Failure> {
        self.directory.groups(&self.addresses).await
    }

    async fn migration(&self) -> Result<MigrationStatus, Failure> {
        weave_kube::migration_status(
            &self.kubernetes,
            self.old_network,
            self.range,
            &self.old_network_findings,
        )
        .await
    }

    async fn service(&self, namespace: &str, name: &str) -> Result<ServiceAddress, Failure> {
        weave_kube::find_service(&self.kubernetes, namespace, name).await
    }

    async fn ask(
        &self,
        peer: PeerName,
        query: &Query,
        timeout: Duration,
    ) -> Result<serde_json::Value, Failure> {
        let answer = self.access.ask(&self.event_loop, peer, query, timeout).await?;
        serde_json::from_str(&answer).map_err(|error| internal(format!("its agent sent no JSON: {error}")))
    }

    async fn shutdown(&self) -> Result<(), Failure> {
        self.event_loop.stop();
        Ok(())
    }
}
