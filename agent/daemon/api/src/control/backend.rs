//! The operations that the control socket offers to the operator.

use std::net::IpAddr;
use std::time::Duration;

pub use weave_controllers::network::exposure::Exposure;
use weave_event_loop::EarlierTargets;
use weave_policy::ClusterState;
use weave_policy_advice::ProbePorts;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, ServiceAddress};
use weave_proto::local::directory::{DnsRequest, DnsStatus, GroupStatus};
use weave_proto::local::members::{MembersAnswer, MembersRequest, SecretText};
use weave_proto::local::migration::MigrationStatus;
use weave_proto::peer::Query;
use weave_settings::Target;
use weave_status::answers::policies::Resolved;

/// The result of removing a peer from the mesh.
#[derive(Debug, Clone, Copy)]
pub struct Removal {
    /// The peer that has taken over the addresses.
    pub heir: PeerName,
    /// How many addresses it has taken over.
    pub addresses: u64,
}

/// What to do with an extra address of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressChange {
    Add,
    Remove,
}

/// Carries out the operator's requests. A method that changes the agent's state succeeds when the change is
/// applied and saved. The message of a [`Failure`] is shown to the operator.
#[expect(async_fn_in_trait, reason = "the caller of `serve` knows the type, and that its futures are `Send`")]
pub trait Control {
    /// Adds targets: addresses of peers that the agent connects to.
    async fn connect(&self, targets: Vec<Target>, earlier: EarlierTargets) -> Result<(), Failure>;

    /// Removes targets.
    async fn forget(&self, targets: Vec<Target>) -> Result<(), Failure>;

    /// Removes a peer that will never return. Returns the number of addresses taken over from it.
    async fn remove_peer(&self, peer: PeerName) -> Result<u64, Failure>;

    /// Pings the node and some containers of a peer. Returns an address that replies, which needs no agent
    /// there.
    async fn find_replying_address(&self, peer: PeerName) -> Result<Option<IpAddr>, Failure>;

    /// Gives all addresses of this peer to another one.
    async fn leave(&self) -> Result<Removal, Failure>;

    /// Returns the command that adds a node to the mesh. It contains the cluster secret. `addresses` are
    /// those of this node. If there are none, the agent finds them.
    async fn token(&self, addresses: Vec<Target>) -> Result<SecretText, Failure>;

    /// Reads or changes the member list of a locked mesh, or its admin key.
    async fn members(&self, request: MembersRequest) -> Result<MembersAnswer, Failure>;

    /// Sets which containers reach the node's own programs.
    async fn set_exposure(&self, exposure: Exposure) -> Result<(), Failure>;

    /// Adds an extra address to the node, or removes it.
    async fn change_extra_address(&self, address: IpAddr, change: AddressChange) -> Result<(), Failure>;

    /// Returns the objects on which network policies depend.
    async fn policies(&self) -> Result<ClusterState, Failure>;

    /// Asks the API server of Kubernetes for all namespaces and nodes, and for the workloads of these
    /// namespaces. Outside Kubernetes, returns all objects that the policy engine knows.
    async fn workloads(&self, namespaces: &[String]) -> Result<(ClusterState, ProbePorts), Failure>;

    /// Returns the addresses that this node's pods have got for domain names.
    async fn resolved(&self) -> Resolved;

    /// Reads or changes DNS names.
    async fn dns(&self, request: DnsRequest) -> Result<DnsStatus, Failure>;

    /// Returns the multicast groups with their members.
    async fn groups(&self) -> Result<Vec<GroupStatus>, Failure>;

    /// Asks the API server of Kubernetes how far the migration from another network is.
    async fn migration(&self) -> Result<MigrationStatus, Failure>;

    /// Asks the API server of Kubernetes for a Service.
    async fn service(&self, namespace: &str, name: &str) -> Result<ServiceAddress, Failure>;

    /// Sends a query to a peer, possibly this one, and returns its answer.
    async fn ask(
        &self,
        peer: PeerName,
        query: &Query,
        timeout: Duration,
    ) -> Result<serde_json::Value, Failure>;

    /// Stops the agent soon after it returns. The kernel still forwards the pods' packets.
    async fn shutdown(&self) -> Result<(), Failure>;
}
