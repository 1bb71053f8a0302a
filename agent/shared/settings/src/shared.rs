//! The *shared* settings of a locked mesh, which `weave set` writes into the member list.
//!
//! A shared value replaces the node's own option, so that an old command or unit file cannot undo it. A key without a value is
//! left to each node. After `weave unlock`, the last values remain as defaults.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use weave_dns::Domain;
use weave_overlay::Method;
use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::{Cidr, Ipv6Prefix};

use super::values::{or_off, parse_switch, parse_trimmed};
use super::{Mtu, Networks, Settings, parse_ipv6_prefix, parse_mtu};

/// The value of each key that has one.
pub type Values = BTreeMap<String, String>;

/// The options that can be shared.
pub const OPTIONS: [&str; 7] =
    ["encrypt", "trusted-subnets", "no-gateway", "multicast", "mtu", "ipv6-prefix", "dns-domain"];

/// The options that protect containers, with their values in a new locked mesh.
pub const PROTECTIONS: [(&str, &str); 3] =
    [("encrypt", "true"), ("trusted-subnets", "off"), ("no-gateway", "true")];

/// The variable in which an agent that restarts in place passes its state to the next one.
pub const RESTART_VARIABLE: &str = "_WEAVE_RESTART";

/// What the member list has contributed to the settings of this start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedState {
    /// The shared values that are in force.
    pub values: Values,
    /// The changes with which this node would lock its mesh. An empty value removes a key.
    pub for_lock: Values,
    /// Whether the mesh's policies replace those of `--policy-dir`.
    pub has_policies: bool,
    pub is_locked: bool,
}

/// One of [`OPTIONS`] with a value.
enum SharedOption {
    Encrypt(bool),
    TrustedSubnets(Vec<Cidr>),
    NoGateway(bool),
    Multicast(bool),
    Mtu(Mtu),
    Ipv6Prefix(Option<Ipv6Prefix>),
    DnsDomain(Domain),
}

impl SharedOption {
    fn parse(key: &str, text: &str) -> Result<Self, String> {
        Ok(match key {
            "encrypt" => Self::Encrypt(parse_switch(text)?),
            "trusted-subnets" => {
                Self::TrustedSubnets(or_off(text, parse_trimmed::<Networks>)?.unwrap_or_default().0)
            }
            "no-gateway" => Self::NoGateway(parse_switch(text)?),
            "multicast" => Self::Multicast(parse_switch(text)?),
            "mtu" => Self::Mtu(parse_mtu(text)?),
            "ipv6-prefix" => Self::Ipv6Prefix(parse_ipv6_prefix(text)?),
            "dns-domain" => Self::DnsDomain(parse_trimmed(text)?),
            _ => return Err("this agent does not know the setting, so update it".to_owned()),
        })
    }

    fn text(&self) -> String {
        match self {
            Self::Encrypt(is_on) | Self::NoGateway(is_on) | Self::Multicast(is_on) => is_on.to_string(),
            Self::TrustedSubnets(all) if !all.is_empty() => {
                Vec::from_iter(all.iter().map(Cidr::to_string)).join(",")
            }
            Self::TrustedSubnets(_) | Self::Ipv6Prefix(None) => "off".to_owned(),
            Self::Ipv6Prefix(Some(prefix)) => prefix.to_string(),
            Self::Mtu(mtu) => mtu.0.map_or(0, NonZeroU16::get).to_string(),
            Self::DnsDomain(domain) => domain.to_string(),
        }
    }
}

/// Checks the value of an option, and returns it in its usual spelling.
pub fn normalise(key: &str, text: &str) -> Result<String, String> {
    SharedOption::parse(key, text).map(|option| option.text())
}

/// Returns why no mesh can work with these normalised values. `has_ipv6` counts if they have no `ipv6-prefix`.
pub fn refusal(values: &Values, has_ipv6: bool) -> Option<String> {
    let mtu = parse_mtu(values.get("mtu")?).ok()?.0?.get();
    if mtu > Mtu::MAX_JUMBO {
        return Some(format!("mtu={mtu} is too large even for jumbo frames: set at most {}", Mtu::MAX_JUMBO));
    }
    let has_ipv6 = values.get("ipv6-prefix").map_or(has_ipv6, |prefix| prefix != "off");
    (has_ipv6 && u32::from(mtu) < IPV6_MIN_MTU)
        .then(|| format!("mtu={mtu} is too small for IPv6: set at least {IPV6_MIN_MTU}, or ipv6-prefix=off"))
}

impl Settings {
    /// Returns the value with which the agent runs, for each of [`OPTIONS`].
    pub fn running_values(&self) -> Values {
        let options = [
            SharedOption::Encrypt(self.tunnels.wants_encryption()),
            SharedOption::TrustedSubnets(self.tunnels.trusted_subnets.concat()),
            SharedOption::NoGateway(self.node.no_gateway),
            SharedOption::Multicast(self.multicast.multicast),
            SharedOption::Mtu(self.node.mtu),
            SharedOption::Ipv6Prefix(self.ipam.ipv6_prefix),
            SharedOption::DnsDomain(self.dns.dns_domain.clone()),
        ];
        OPTIONS.into_iter().map(str::to_owned).zip(options.iter().map(SharedOption::text)).collect()
    }

    /// Returns the values of a new locked mesh: the operator's options, and otherwise [`PROTECTIONS`].
    pub fn founding_values(&self) -> Values {
        let given = self.running_values().into_iter().filter(|(key, _)| self.explicit.contains(key));
        PROTECTIONS.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).chain(given).collect()
    }

    /// Returns the changes of settings with which this node locks its mesh. They change nothing on a running node.
    pub fn first_shared_values(&self, all_nodes_encrypt: bool) -> Values {
        let mut values = self.shared.for_lock.clone();
        if all_nodes_encrypt && self.tunnels.wants_encryption() {
            values.insert("encrypt".to_owned(), "true".to_owned());
        }
        values
    }

    /// Returns whether the agent runs the policy engine for containers. In a locked mesh it does, so that policies need no restart.
    pub const fn has_container_policies(&self) -> bool {
        self.policies.policy_dir.is_some() || self.shared.is_locked || self.shared.has_policies
    }

    /// Applies shared values. Leaves out those that this node cannot have, and returns the reason for each.
    pub fn share(&mut self, values: &Values) -> Vec<String> {
        let mut refusals = Vec::new();
        for (key, value) in values {
            if !self.shared.is_locked && self.explicit.contains(key) {
                self.shared.for_lock.insert(key.clone(), String::new());
                continue;
            }
            match self.with_shared(key, value) {
                Ok(changed) => *self = changed,
                Err(reason) if self.shared.is_locked => refusals.push(format!("{key}={value}: {reason}")),
                Err(_) => {}
            }
        }
        refusals
    }

    fn with_shared(&self, key: &str, value: &str) -> Result<Self, String> {
        let mut changed = self.clone();
        match SharedOption::parse(key, value)? {
            SharedOption::Encrypt(false) if self.tunnels.password().is_some() => {
                return Err(
                    "--password turns encryption on, so give the secret with --secret-file".to_owned()
                );
            }
            SharedOption::Encrypt(is_on) => {
                changed.tunnels.encrypt = is_on;
                // Otherwise `--methods=fastdp` would switch encryption off.
                if is_on && !self.tunnels.allows_user_space() {
                    changed.tunnels.methods.push(vec![Method::Sleeve, Method::Quic]);
                }
            }
            SharedOption::TrustedSubnets(all) => changed.tunnels.trusted_subnets = vec![all],
            SharedOption::NoGateway(is_on) => changed.node.no_gateway = is_on,
            SharedOption::Multicast(is_on) => changed.multicast.multicast = is_on,
            SharedOption::Mtu(mtu) => changed.node.mtu = mtu,
            SharedOption::Ipv6Prefix(prefix) => changed.ipam.ipv6_prefix = prefix,
            SharedOption::DnsDomain(domain) => changed.dns.dns_domain = domain,
        }
        changed.shared.values.insert(key.to_owned(), value.to_owned());
        changed.network_refusal().map_or(Ok(changed), Err)
    }
}
