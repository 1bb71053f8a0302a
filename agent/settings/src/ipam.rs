//! The options for the addresses of pods.

use clap::Args;

use crate::IpallocInit;
use crate::values::parse_lenient_switch;

/// How pods get their addresses.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Addresses")]
pub struct IpamSettings {
    /// Give new Kubernetes pods only an IPv6 address. Needs --ipv6-prefix
    ///
    /// This is for a cluster without IPv4.
    #[arg(long, value_name = "SWITCH", env = "WEAVE_IPV6_ONLY", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set,
          default_value = "false", default_missing_value = "true", value_parser = parse_lenient_switch)]
    pub ipv6_only: bool,

    /// Who takes part in the initial allocation: consensus[=N], seed=NAME,… or observer
    ///
    /// consensus=N: N peers divide the pod CIDR once a majority of them has agreed. All need the same N.
    /// consensus: the peer gets N from the others. A peer that is given no others takes the whole pod CIDR.
    /// seed=NAME,…: the listed peers divide the pod CIDR without an agreement. All need the same list.
    /// observer: the peer waits for the others and then requests a share.
    /// After the initial allocation, the option has no effect.
    #[arg(long = "ipalloc-init", value_name = "MODE", env = "IPALLOC_INIT", default_value = "consensus")]
    pub init: IpallocInit,
}
