//! Checks that the agent can read its own Node, without joining the cluster.

use super::api::ApiError;
use super::{Cluster, nodes};

/// Why an agent cannot read its Node.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct NodeAccessError(NodeAccessCause);

#[derive(Debug, thiserror::Error)]
enum NodeAccessCause {
    #[error(transparent)]
    Api(ApiError),
    #[error("the Node {0} does not exist: check NODE_NAME")]
    Missing(String),
}

impl Cluster {
    /// Fails unless the API server shows this agent its Node.
    pub async fn check_access(&self) -> Result<(), NodeAccessError> {
        match nodes::fetch(&self.client, &self.node).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(NodeAccessError(NodeAccessCause::Missing(self.node.clone()))),
            Err(error) => Err(NodeAccessError(NodeAccessCause::Api(error))),
        }
    }
}
