//! Lets the agent follow Weave Net or Flannel on a node.

pub mod old_network;
pub mod weave_net_pods;
