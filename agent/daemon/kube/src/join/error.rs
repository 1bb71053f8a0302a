//! Why an agent has not joined its cluster yet.

use tower::BoxError;
use weave_proto::Cidr;

use crate::api::ApiError;
use crate::object_sync::missing_object_warning;
use crate::pod_cidr::PodCidrError;
use crate::universe::DecisionError;

/// Why an attempt to join has not completed.
pub(super) enum JoinError {
    /// The operator or another agent must act first.
    Wait(WaitReason),
    Api(ApiError),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum WaitReason {
    #[error("waiting for the Kubernetes API")]
    NodesNotListed,
    #[error("waiting for the Kubernetes API: {0}")]
    NodesNotWatched(ApiError),
    #[error(
        "waiting for the Node {0}, which does not exist: set NODE_NAME (or --node-name) to the name of the Node"
    )]
    NoOwnNode(String),
    /// The ConfigMap or Secret with this name does not exist.
    #[error("{}", missing_object_warning(.0))]
    NoObject(&'static str),
    /// The text says what other agents must do first.
    #[error("{0}")]
    OtherAgents(String),
    #[error(
        "waiting briefly for kube-proxy to report the pod CIDR; otherwise the agent guesses {0} from the Nodes"
    )]
    KubeProxy(Cidr),
    /// The text says what else uses the addresses of pods, and how to change that.
    #[error("{0}")]
    Overlap(String),
    #[error(transparent)]
    Decision(DecisionError),
    #[error(transparent)]
    PodCidr(PodCidrError),
    /// The node's other networks cannot be listed.
    #[error(transparent)]
    Networks(BoxError),
    /// The Secret is invalid, or its copy cannot be written.
    #[error(transparent)]
    Secret(BoxError),
}

impl From<WaitReason> for JoinError {
    fn from(reason: WaitReason) -> Self {
        Self::Wait(reason)
    }
}

impl From<ApiError> for JoinError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<DecisionError> for JoinError {
    fn from(error: DecisionError) -> Self {
        Self::Wait(WaitReason::Decision(error))
    }
}

impl From<PodCidrError> for JoinError {
    fn from(error: PodCidrError) -> Self {
        Self::Wait(WaitReason::PodCidr(error))
    }
}
