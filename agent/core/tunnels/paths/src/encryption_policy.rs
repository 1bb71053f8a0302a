//! What this node requires of the packets that it exchanges with an address.

use std::net::IpAddr;

use weave_proto::Cidr;
use weave_proto::addr::{IPV6_SITE_PREFIX, is_public};
use weave_proto::peer::Features;

/// With which peers a node requires encryption, apart from those in its trusted networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EncryptionMode {
    /// With none. It still encrypts for a peer that requires it.
    #[default]
    Never,
    /// With those at a public address, except in its own IPv6 site.
    Auto,
    /// With all.
    Always,
}

/// What this node requires of packets between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EncryptionPolicy {
    /// The operator's setting.
    pub mode: EncryptionMode,
    /// Networks whose peers may exchange unencrypted packets with this node in any mode.
    pub trusted: Vec<Cidr>,
    /// The subnets of this node's own addresses.
    pub own_subnets: Vec<Cidr>,
}

impl EncryptionPolicy {
    /// Returns whether packets to and from an address must be encrypted. `common` are the features that both ends
    /// have.
    pub fn requires_encryption(&self, addr: IpAddr, common: Features) -> bool {
        let addr = addr.to_canonical();
        let is_required = match self.mode {
            EncryptionMode::Never => false,
            EncryptionMode::Auto => is_public(addr) && !self.is_in_own_network(addr, common),
            EncryptionMode::Always => true,
        };
        is_required && !self.trusted.iter().any(|network| network.contains(addr))
    }

    /// Returns whether an address is in one of this node's subnets. For IPv6, the rest of their site counts too.
    /// A public IPv4 subnet does not count, because hosting providers put many customers into one.
    pub(crate) fn is_in_own_network(&self, addr: IpAddr, common: Features) -> bool {
        let addr = addr.to_canonical();
        if addr.is_ipv4() && is_public(addr) && common.has(Features::SHARED_SUBNETS) {
            return false;
        }
        let site = if addr.is_ipv6() { Cidr::containing(addr, IPV6_SITE_PREFIX) } else { None };
        let near = site.unwrap_or_else(|| Cidr::host(addr));
        self.own_subnets.iter().any(|subnet| subnet.overlaps(near))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_encrypts_to_public_addresses_unless_they_are_exempt() {
        let networks = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        let policy = EncryptionPolicy {
            mode: EncryptionMode::Auto,
            trusted: networks(&["203.0.113.0/25"]),
            own_subnets: networks(&["198.18.0.0/22", "192.0.2.7/32", "2001:db8:0:101::/64"]),
        };
        let private = ["10.1.2.3", "172.31.0.1", "192.168.9.9", "100.127.0.1", "fd00::1", "::ffff:10.1.2.3"];
        let requires = |addr: &str| {
            [Features::SHARED_SUBNETS, Features::default()]
                .map(|common| policy.requires_encryption(addr.parse().unwrap(), common))
        };
        for addr in private.into_iter().chain(["2001:db8:0:1ff::1", "203.0.113.127"]) {
            assert_eq!(requires(addr), [false, false], "{addr}");
        }
        for addr in ["198.18.3.9", "::ffff:198.18.3.9"] {
            assert_eq!(requires(addr), [true, false], "{addr}");
        }
        for addr in ["198.18.4.1", "192.0.2.8", "203.0.113.128", "100.128.0.1", "2001:db8:0:200::1"] {
            assert_eq!(requires(addr), [true, true], "{addr}");
        }
    }
}
