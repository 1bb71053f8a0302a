//! The settings of network policies with domain names.

use std::net::IpAddr;

use clap::Args;
use weave_policy::PodNetwork;
use weave_policy_engine::DomainOptions;

use super::values::{List, ListOf, TimeError, parse_seconds_in, parse_trimmed};

/// One day, which is also the longest TTL of a DNS record that counts.
const MAX_MIN_TTL: u32 = 86_400;

/// Network policies with domain names.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Domain names in network policies")]
pub struct DomainSettings {
    /// The DNS servers whose responses FQDN policies trust, separated by commas
    ///
    /// Give the addresses that pods query. In Kubernetes, the default is the Service of the cluster's DNS,
    /// and node-local DNS at 169.254.20.10 or 169.254.25.10. With --policy-dir, it is the agent's DNS server
    /// and those of --resolv-conf.
    #[arg(long, value_name = "ADDRESSES", env = "WEAVE_POLICY_RESOLVERS", value_parser = ListOf(parse_trimmed::<IpAddr>))]
    policy_resolvers: Vec<List<IpAddr>>,

    /// How long a pod may connect to a resolved address if the DNS record's TTL is shorter
    #[arg(long, value_name = "SECONDS", env = "WEAVE_POLICY_MIN_TTL", default_value = "300", value_parser = parse_min_ttl)]
    policy_min_ttl: u32,
}

impl DomainSettings {
    /// Returns the settings as the policy engine takes them.
    pub fn options(&self, network: PodNetwork) -> DomainOptions {
        DomainOptions {
            resolvers: self.policy_resolvers.iter().flatten().copied().collect(),
            min_ttl: self.policy_min_ttl,
            network: Some(network),
        }
    }
}

fn parse_min_ttl(text: &str) -> Result<u32, TimeError> {
    parse_seconds_in(text, 1..=MAX_MIN_TTL)
}
