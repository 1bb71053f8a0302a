//! Connects the server of the CNI plugin to the allocator in the event loop, and to the node's network.
//!
//! That server (`weave_cni_server`) knows neither part. It calls the traits `AddressAllocator` and
//! `PortManager`, which this file implements. The *allocator* is `weave_ipam`, which gives out this peer's
//! addresses.

use std::error::Error;
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use weave_cni_server::{AddressError, BridgeInfo, PortManager};
use weave_container_records::Refusal;
use weave_event_loop::{EventLoopError, EventLoopHandle};
use weave_ipam::{Allocation, Answer, PortPlan, Request, RequestError};
use weave_kernel::KernelError;
use weave_node::host_ports::HostPortTable;
use weave_node::net::{self, NodeNetwork};
use weave_node::spec::Exposure;
use weave_policy_engine::PolicyHandle;
use weave_proto::containers::Declaration;
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::{AttachmentKey, HostPorts, PodPort};
use weave_proto::{Cidr, Names};
use weave_reporting::notes::ProblemKind;
use weave_status::StatusReceiver;
use weave_status::applied::AppliedHandle;

use crate::attachment::standing::Membership;
use weave_containers::{ContainerUpdates, Identities, UpdateError};
use weave_exit_nodes::ExitsHandle;
use weave_flow_collector::FlowLogHandle;

/// How long an ADD waits for the bridge and its address. The allocator waits as long for an address.
const BRIDGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an ADD waits until this peer may give out addresses. Connecting to the other peers takes a second
/// or two.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(5);

/// Gives the CNI server addresses from the event loop's allocator.
#[derive(Debug, Clone)]
pub struct AllocatorAdapter {
    pub event_loop: EventLoopHandle,
    pub status: StatusReceiver,
    pub membership: watch::Receiver<Membership>,
}

/// Attaches the CNI server's pods to the node's network, its policies and its flow log.
#[derive(Debug, Clone)]
pub struct NodeAdapter {
    pub names: &'static Names,
    pub node: NodeNetwork,
    pub host_ports: HostPortTable,
    pub identities: Identities,
    pub policies: PolicyHandle,
    pub flow_log: FlowLogHandle,
    pub exits: ExitsHandle,
    /// `None` in Kubernetes.
    pub identity_updates: Option<ContainerUpdates>,
    pub applied: AppliedHandle,
    /// Whether the node has found out if it lacks policies that its peers have. Always true in Kubernetes.
    pub is_compared: watch::Receiver<bool>,
    pub policy_scope: PolicyScope,
    pub range: Cidr,
    pub is_ipv6_only: bool,
    pub has_multicast: bool,
    pub dns_domain: Option<String>,
    pub exposure: watch::Receiver<Exposure>,
    /// Whether the IPv6 range of pods contains Services. New pods then get no IPv6 address.
    pub ipv6_overlaps_services: watch::Receiver<bool>,
}

/// The workloads to which network policies apply, if the agent enforces any.
#[derive(Debug, Clone)]
pub enum PolicyScope {
    /// Only the pods of Kubernetes, which the API server describes.
    Pods,
    /// All containers of this node. An update describes them to the policy engine.
    Containers(ContainerUpdates),
}

/// Why the node cannot attach, detach or check a pod's port.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    #[error("the bridge is not up yet")]
    NoBridge,
    #[error("the agent is still asking its peers whether they have network policies")]
    NotCompared,
    /// The agent holds back new pods.
    #[error("{0}")]
    Held(Box<dyn Error + Send + Sync>),
    /// The network policies for the pod are not in force.
    #[error("{0}")]
    Policies(Box<dyn Error + Send + Sync>),
    #[error(transparent)]
    Network(#[from] net::NetError),
    #[error(transparent)]
    HostPorts(KernelError),
    #[error(transparent)]
    Update(#[from] UpdateError),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl AllocatorAdapter {
    /// Waits until this peer may give out addresses. After [`MEMBERSHIP_TIMEOUT`], returns why it may not.
    async fn wait_for_membership(&self) -> Result<(), AddressError> {
        wait_at_most(MEMBERSHIP_TIMEOUT, self.membership.clone(), Membership::is_confirmed).await;
        match self.membership.borrow().refusal() {
            Some(reason) => Err(AddressError::Later(reason.to_owned())),
            None => Ok(()),
        }
    }

    /// Sends a request to the allocator. An error that may end by itself becomes `AddressError::Later`.
    async fn request(&self, request: Request) -> Result<Answer, AddressError> {
        self.event_loop.request(request).await.map_err(|error| match error {
            EventLoopError::Refused(
                RequestError::NotReady { .. }
                | RequestError::NoSpace { .. }
                | RequestError::TimedOut { .. }
                | RequestError::DuplicateIdentity(_)
                | RequestError::Removed { .. },
            )
            | EventLoopError::NotStored(_)
            | EventLoopError::Stopping => AddressError::Later(error.to_string()),
            EventLoopError::Refused(_) => AddressError::Failed(error.to_string()),
        })
    }
}

/// Waits until the value is ready, it can no longer change, or `limit` has passed.
async fn wait_at_most<T>(limit: Duration, mut value: watch::Receiver<T>, is_ready: fn(&T) -> bool) {
    tokio::select! {
        _ = value.wait_for(is_ready) => {}
        () = sleep(limit) => {}
    }
}

/// Returns the error for an answer that does not match its request.
pub fn unexpected(answer: &Answer) -> AddressError {
    AddressError::Failed(format!("the allocator returned an answer of the wrong kind: {answer:?}"))
}

impl weave_cni_server::AddressAllocator for AllocatorAdapter {
    async fn allocate(
        &self,
        key: AttachmentKey,
        address: Option<IpAddr>,
        port: Option<PortPlan>,
    ) -> Result<Allocation, AddressError> {
        self.wait_for_membership().await?;

        let request = match address {
            Some(address) => Request::Claim { key, address, port },
            None => Request::Allocate { key, port },
        };
        let answer = self.request(request).await?;
        let Answer::Allocated { allocation, .. } = answer else { return Err(unexpected(&answer)) };
        Ok(allocation)
    }

    async fn free(&self, key: AttachmentKey, generation: Option<u64>) -> Result<(), AddressError> {
        self.request(Request::Free { key, generation }).await.map(drop)
    }

    async fn lookup(&self, key: AttachmentKey) -> Result<Option<Allocation>, AddressError> {
        let answer = self.request(Request::Lookup { key }).await?;
        if let Answer::Found(found) = answer { Ok(found) } else { Err(unexpected(&answer)) }
    }

    async fn list(&self) -> Result<Vec<Allocation>, AddressError> {
        self.event_loop.allocations().await.map_err(|error| AddressError::Later(error.to_string()))
    }

    fn ready(&self) -> Result<(), AddressError> {
        let status = self.status.borrow();
        // `FailingPods` ends when a pod succeeds, so it must not keep the runtime from adding pods.
        let accepts_pods = status.found.blocking().all(|problem| problem.kind == ProblemKind::FailingPods);
        if accepts_pods { Ok(()) } else { Err(AddressError::Later(status.waiting_for.join("; "))) }
    }
}

impl NodeAdapter {
    async fn wait_for_release(&self) -> Result<(), PortError> {
        self.applied.wait_for_release().await.map_err(|error| PortError::Held(error.into()))
    }

    /// Waits for the hold that a node may get when it has joined its mesh, and has learned about its peers.
    async fn wait_for_comparison(&self) -> Result<(), PortError> {
        wait_at_most(BRIDGE_TIMEOUT, self.is_compared.clone(), |is_compared| *is_compared).await;
        if !*self.is_compared.borrow() {
            return Err(PortError::NotCompared);
        }
        self.wait_for_release().await
    }

    /// Attaches a port under [`PolicyScope::Pods`].
    async fn attach_pod(&self, port: PodPort, pod_uid: Option<String>) -> Result<(), PortError> {
        self.policies
            .attach(port.clone(), pod_uid)
            .await
            .map_err(|error| PortError::Policies(error.into()))?;
        // No rule depends on the container's identity here, so the port need not wait for it.
        let (updated, attached) = tokio::join!(self.update_containers(), self.node.attach(port));
        updated?;
        attached.map_err(PortError::Network)
    }

    /// Attaches a port under [`PolicyScope::Containers`], where the rules depend on the container's identity.
    async fn attach_container(&self, port: PodPort) -> Result<(), PortError> {
        self.update_containers().await?;
        // A UID names an object of the API server, which this agent does not watch.
        let pod_uid = None;
        self.policies
            .attach_container(port.clone(), pod_uid)
            .await
            .map_err(|error| PortError::Policies(error.into()))?;
        self.node.attach(port).await.map_err(PortError::Network)
    }
}

impl PortManager for NodeAdapter {
    type Error = PortError;

    fn bridge(&self) -> Result<BridgeInfo, PortError> {
        let bridge = self.node.bridge().ok_or(PortError::NoBridge)?;
        let is_dns_open = *self.exposure.borrow() != Exposure::Hidden;
        Ok(BridgeInfo {
            name: self.names.bridge.to_owned(),
            index: bridge.bridge_index,
            mac: bridge.bridge_mac.0,
            address: bridge.address,
            mtu: bridge.mtu,
            range: self.range,
            ipv6: bridge.ipv6,
            is_ipv6_only: self.is_ipv6_only,
            has_multicast: self.has_multicast,
            has_dns: self.dns_domain.is_some(),
            dns_domain: if is_dns_open { self.dns_domain.clone() } else { None },
        })
    }

    async fn wait_for_bridge(&self) -> Result<BridgeInfo, PortError> {
        self.wait_for_release().await?;

        let has_address =
            |bridge: &Option<net::BridgeState>| bridge.as_ref().is_some_and(|state| state.address.is_some());
        wait_at_most(BRIDGE_TIMEOUT, self.node.watch_bridge(), has_address).await;
        if self.node.bridge().is_some_and(|bridge| bridge.address.is_some()) {
            self.wait_for_comparison().await?;
        }
        // A bridge that is still missing is an error. One that still lacks its address is returned as it is.
        self.bridge_for_new_pods()
    }

    fn bridge_for_new_pods(&self) -> Result<BridgeInfo, PortError> {
        let mut bridge = self.bridge()?;
        if *self.ipv6_overlaps_services.borrow() {
            bridge.ipv6 = None;
        }
        Ok(bridge)
    }

    fn admit(&self, declarations: &[Declaration], labels: &ContainerLabels) -> Result<(), PortError> {
        Ok(self.identities.admit(declarations, labels)?)
    }

    async fn attach(&self, port: PodPort, pod_uid: Option<String>) -> Result<(), PortError> {
        self.flow_log.before_attach(port.address).await;
        // The anti-spoofing filter drops the pod's packets until the port is attached. The policies come
        // before that, so they apply from the first packet on.
        match self.policy_scope {
            PolicyScope::Pods => self.attach_pod(port, pod_uid).await?,
            PolicyScope::Containers(_) => self.attach_container(port).await?,
        }
        Ok(self.exits.update().await?)
    }

    async fn detach(&self, port: PodPort) -> Result<(), PortError> {
        // The port goes first, so that the flow log's last reading has all connections of the pod.
        let detached = self.node.detach(port.host_interface.clone()).await;
        self.flow_log.record_departure(port.address).await;
        self.policies.detach(port.host_interface).await;
        detached.map_err(PortError::Network)
    }

    async fn check(&self, port: PodPort) -> Result<(), PortError> {
        self.node.check(port).await.map_err(PortError::Network)
    }

    async fn set_host_ports(&self, pods: Vec<HostPorts>) -> Result<(), PortError> {
        self.identities.set_host_ports(&pods);
        self.host_ports.set(pods).await.map_err(PortError::HostPorts)
    }

    async fn update_containers(&self) -> Result<(), PortError> {
        if let Some(identities) = &self.identity_updates {
            identities.update().await?;
        }
        if let PolicyScope::Containers(policies) = &self.policy_scope {
            policies.update().await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use weave_cni_server::AddressAllocator as _;
    use weave_proto::local::status::Status;
    use weave_proto::{Nickname, PeerName, PeerUid};

    use super::*;

    #[tokio::test]
    async fn pod_is_refused_with_the_reason_of_another_cluster() {
        let status = Status::starting(PeerName::from_bits([2; 6]), Nickname::lossy("n1"), PeerUid(1));
        let membership = watch::Sender::new(Membership::Unregistered);
        let adapter = AllocatorAdapter {
            event_loop: EventLoopHandle::new(mpsc::channel(1).0, mpsc::channel(1).0),
            status: watch::channel(status.into()).1,
            membership: membership.subscribe(),
        };
        let key = AttachmentKey { container: "pod".to_owned(), interface: "eth0".to_owned() };
        // The agent reads the ConfigMap while the pod waits.
        let learn = async { membership.send_replace(Membership::OtherCluster) };
        let (answer, _) = tokio::join!(adapter.allocate(key, None, None), learn);
        assert!(
            matches!(&answer, Err(AddressError::Later(reason)) if reason.contains("another cluster")),
            "{answer:?}"
        );
    }
}
