//! Refuses the operator's requests while the agent waits for its cluster.

use std::net::IpAddr;
use std::time::Duration;

use weave_api::control::{AddressChange, Control, Exposure, Removal};
use weave_event_loop::EarlierTargets;
use weave_policy::ClusterState;
use weave_policy_advice::ProbePorts;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode, ServiceAddress};
use weave_proto::local::directory::{DnsRequest, DnsStatus, GroupStatus};
use weave_proto::local::members::{MembersAnswer, MembersRequest, SecretText};
use weave_proto::local::migration::MigrationStatus;
use weave_proto::peer::Query;
use weave_status::answers::policies::Resolved;
use weave_topology::Target;

/// Answers the command line until the agent has joined.
pub(super) struct NotJoined;

impl NotJoined {
    fn failure() -> Failure {
        let message = "the agent has not joined its cluster yet: `weave status` says what it waits for";
        Failure::new(FailureCode::NotReady, message)
    }
}

impl Control for NotJoined {
    async fn connect(&self, _: Vec<Target>, _: EarlierTargets) -> Result<(), Failure> {
        Err(Self::failure())
    }

    async fn forget(&self, _: Vec<Target>) -> Result<(), Failure> {
        Err(Self::failure())
    }

    async fn remove_peer(&self, _: PeerName) -> Result<u64, Failure> {
        Err(Self::failure())
    }

    async fn find_replying_address(&self, _: PeerName) -> Result<Option<IpAddr>, Failure> {
        Err(Self::failure())
    }

    async fn leave(&self) -> Result<Removal, Failure> {
        Err(Self::failure())
    }

    async fn token(&self, _: Vec<Target>) -> Result<SecretText, Failure> {
        Err(Self::failure())
    }

    async fn members(&self, _: MembersRequest) -> Result<MembersAnswer, Failure> {
        let message = "the agent is not in a mesh yet: `weave status` says what it waits for";
        Err(Failure::new(FailureCode::NotReady, message))
    }

    async fn set_exposure(&self, _: Exposure) -> Result<(), Failure> {
        Err(Self::failure())
    }

    async fn change_extra_address(&self, _: IpAddr, _: AddressChange) -> Result<(), Failure> {
        Err(Self::failure())
    }

    async fn policies(&self) -> Result<ClusterState, Failure> {
        Err(Self::failure())
    }

    async fn workloads(&self, _: &[String]) -> Result<(ClusterState, ProbePorts), Failure> {
        Err(Self::failure())
    }

    /// No pod has resolved a name through this agent yet.
    async fn resolved(&self) -> Resolved {
        Resolved::new()
    }

    async fn dns(&self, _: DnsRequest) -> Result<DnsStatus, Failure> {
        Err(Self::failure())
    }

    async fn groups(&self) -> Result<Vec<GroupStatus>, Failure> {
        Err(Self::failure())
    }

    async fn migration(&self) -> Result<MigrationStatus, Failure> {
        Err(Self::failure())
    }

    async fn service(&self, _: &str, _: &str) -> Result<ServiceAddress, Failure> {
        Err(Self::failure())
    }

    async fn ask(&self, _: PeerName, _: &Query, _: Duration) -> Result<serde_json::Value, Failure> {
        Err(Self::failure())
    }

    async fn shutdown(&self) -> Result<(), Failure> {
        Err(Self::failure())
    }
}
