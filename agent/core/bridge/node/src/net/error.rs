//! Errors, and the problems that the status lists.

use std::sync::Arc;

use weave_kernel::KernelError;

/// Why the node's network could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// A request to the kernel failed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The reconciler's thread or its runtime could not be created.
    #[error("cannot start the thread for the node's network: {0}")]
    Start(std::io::Error),
    /// Pods could not be added to the anti-spoofing filter. All pods of one transaction share the error.
    #[error(transparent)]
    Firewall(Arc<KernelError>),
    /// The desired network is invalid, or the kernel's state does not match it. The text is for the operator.
    #[error("cannot build the node's network: {0}")]
    NotApplied(String),
    /// A pod's port is not configured completely.
    #[error("the port {port} is incomplete: {missing}")]
    PortIncomplete {
        /// The host interface.
        port: String,
        /// What is missing.
        missing: String,
    },
    /// The desired network is not known yet, or the node still lacks its address or its bridge.
    #[error("the node's network is not set up yet: the agent waits for its own address range")]
    NotReady,
    /// The reconciler's thread has ended.
    #[error("the thread that configures the node's network has ended")]
    Ended,
}

/// A reason why the kernel's state does not match the desired state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The pod's port that is affected. `None` if it is not a single pod.
    pub port: Option<String>,
    /// The reason, for the operator.
    pub text: String,
}

impl Problem {
    pub(super) fn of_node(error: &impl std::error::Error) -> Self {
        Self { port: None, text: error.to_string() }
    }

    pub(super) fn concerns(&self, port: &str) -> bool {
        self.port.as_deref() == Some(port)
    }

    pub(super) fn to_error(&self) -> NetError {
        NetError::NotApplied(self.text.clone())
    }
}
