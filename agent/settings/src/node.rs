//! The settings of the node's own network: masquerading, forwarding, the eBPF fast path and the flow log.

use clap::{ArgAction, Args};
use weave_node::spec::ForwardAccept;

use crate::values::{Accelerate, Networks, forward_accept, parse_lenient_switch, parse_switch};

/// The node's network.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Node")]
pub struct NodeSettings {
    /// Preserve the source IP of external connections to pods of this node
    ///
    /// Services with externalTrafficPolicy: Local need it. With --kubernetes it is on by default. Elsewhere, the
    /// default preserves it only for published ports.
    #[arg(long, value_name = "SWITCH", env = "NO_MASQ_LOCAL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", value_parser = parse_lenient_switch)]
    pub(crate) no_masq_local: Option<bool>,

    /// Do not masquerade packets from pods to these networks: CIDR,…; 0.0.0.0/0 means all
    ///
    /// At most 64 networks. They need routes to the pods. Nodes accept the addresses of pods only from the
    /// overlay, so packets to the addresses of peers are still masqueraded.
    #[arg(long, value_name = "CIDRS", env = "WEAVE_NO_MASQUERADE")]
    pub no_masquerade: Option<Networks>,

    /// Give masqueraded connections random source ports, instead of keeping those of the pods
    ///
    /// Use it only if `conntrack -S` shows a rising insert_failed. It breaks NAT traversal, and TCP behind
    /// stateless firewalls.
    #[arg(long, value_name = "SWITCH", env = "WEAVE_MASQUERADE_RANDOM", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_value = "false", default_missing_value = "true", value_parser = parse_switch)]
    pub masquerade_random: bool,

    /// What to do when another firewall drops forwarded packets
    #[arg(long, value_name = "WHEN", env = "WEAVE_FORWARD_ACCEPT", default_value = "auto", value_parser = forward_accept())]
    pub forward_accept: ForwardAccept,

    /// Whether busy connections between pods take the eBPF fast path, which skips the firewall
    #[arg(long, value_name = "WHEN", env = "WEAVE_ACCELERATE", default_value = "auto")]
    pub accelerate: Accelerate,

    /// Keep a flow log for `weave flows`. Switching it off deletes this node's log
    #[arg(long, value_name = "SWITCH", env = "WEAVE_FLOW_LOG", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_value = "true", default_missing_value = "true", value_parser = parse_switch)]
    pub flow_log: bool,
}
