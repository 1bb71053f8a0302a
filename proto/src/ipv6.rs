//! The IPv6 addresses of pods.
//!
//! A pod's IPv6 address is a prefix of 96 bits, followed by its IPv4 address. So the owner of an IPv4 address
//! also owns the IPv6 address, and nothing more is allocated or stored (docs/adr/0022). The two addresses are
//! *twins*.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::addr::position;
use crate::name::UniverseId;
use crate::{Cidr, CidrError};

/// The bits of an IPv6 address before the IPv4 address.
const PREFIX_BITS: u8 = 96;

/// The first byte of a locally assigned unique local address (RFC 4193 section 3.1).
const UNIQUE_LOCAL: u128 = 0xfd << 120;
/// The 40 bits of the *global ID* that follows it, and their distance from the end of the address.
const GLOBAL_ID_MASK: u64 = (1 << 40) - 1;
const GLOBAL_ID_SHIFT: u32 = 80;

/// The leading bits of a global unicast address (2000::/3), and their number.
const GLOBAL_UNICAST: u128 = 0b001;
const GLOBAL_UNICAST_BITS: u32 = 3;

/// The advice in errors about a prefix.
const PREFIX_HINT: &str = "write auto, or a prefix such as fd12:3456:789a::/64";

/// The IPv6 gateway of pods: a link-local address of the bridge, which is the same on every node.
pub const IPV6_GATEWAY: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// The smallest MTU of a device with IPv6 (RFC 8200 section 5).
pub const IPV6_MIN_MTU: u32 = 1280;

/// The operator's choice of a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ipv6Prefix {
    /// A unique local prefix (RFC 4193) whose 40 random bits come from the mesh's [`UniverseId`].
    Auto,
    /// The first 96 bits of this address.
    Given(Ipv6Addr),
}

impl Ipv6Prefix {
    /// Returns the IPv6 addresses for an IPv4 range.
    ///
    /// Returns `None` if `ipv4` is of the other family, or for [`Self::Auto`] without a `universe`. A mesh
    /// has no universe until its peers have first divided the range.
    pub fn range(self, ipv4: Cidr, universe: Option<UniverseId>) -> Option<Ipv6Range> {
        let prefix = match self {
            Self::Auto => {
                let UniverseId(id) = universe?;
                UNIQUE_LOCAL | (u128::from(id & GLOBAL_ID_MASK) << GLOBAL_ID_SHIFT)
            }
            Self::Given(first) => first.to_bits(),
        };
        let first = embed(prefix, ipv4.first())?;
        Cidr::containing(first.into(), PREFIX_BITS + ipv4.prefix()).map(Ipv6Range)
    }
}

/// Why a text is not an [`Ipv6Prefix`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum Ipv6PrefixError {
    #[error("{PREFIX_HINT}")]
    Malformed,
    #[error(transparent)]
    HostBits(CidrError),
    #[error("the prefix must be a /96 or shorter: the last 32 bits are the IPv4 address")]
    TooLong,
    #[error("the prefix is neither unique local (fc00::/7) nor global (2000::/3): {PREFIX_HINT}")]
    Scope,
}

impl FromStr for Ipv6Prefix {
    type Err = Ipv6PrefixError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        let prefix = match text.parse::<Cidr>() {
            Ok(prefix) => prefix,
            Err(error @ CidrError::HostBits { .. }) => return Err(Ipv6PrefixError::HostBits(error)),
            Err(CidrError::Malformed(_) | CidrError::PrefixTooLong { .. }) => {
                return Err(Ipv6PrefixError::Malformed);
            }
        };

        let IpAddr::V6(first) = prefix.first() else { return Err(Ipv6PrefixError::Malformed) };
        if prefix.prefix() > PREFIX_BITS {
            return Err(Ipv6PrefixError::TooLong);
        }
        let is_global = first.to_bits() >> (Ipv6Addr::BITS - GLOBAL_UNICAST_BITS) == GLOBAL_UNICAST;
        if !first.is_unique_local() && !is_global {
            return Err(Ipv6PrefixError::Scope);
        }
        Ok(Self::Given(first))
    }
}

impl fmt::Display for Ipv6Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Given(first) => write!(f, "{first}/{PREFIX_BITS}"),
        }
    }
}

/// The IPv6 addresses of a mesh: one for each address of its IPv4 range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Cidr", into = "Cidr")]
pub struct Ipv6Range(Cidr);

impl Ipv6Range {
    /// Returns the addresses as a block.
    pub const fn cidr(self) -> Cidr {
        self.0
    }

    /// Returns the IPv6 address that belongs to an IPv4 address. `None` outside the mesh's IPv4 range.
    pub fn address(self, ipv4: impl Into<IpAddr>) -> Option<Ipv6Addr> {
        let address = embed(position(self.0.first()), ipv4.into())?;
        if self.0.contains(address.into()) { Some(address) } else { None }
    }

    /// Returns the IPv6 addresses that belong to a part of the mesh's IPv4 range. `None` if `ipv4` begins
    /// outside that range.
    pub fn part(self, ipv4: Cidr) -> Option<Cidr> {
        let first = self.address(ipv4.first())?;
        Cidr::containing(first.into(), PREFIX_BITS + ipv4.prefix())
    }

    /// Returns the IPv4 address to which an address of this range belongs. `None` for other addresses.
    pub fn ipv4(self, address: IpAddr) -> Option<Ipv4Addr> {
        if !self.0.contains(address) {
            return None;
        }
        let [.., a, b, c, d] = position(address).to_be_bytes();
        Some(Ipv4Addr::new(a, b, c, d))
    }
}

/// Returns the IPv4 twin of an address in `range`. Returns other addresses unchanged.
pub fn to_ipv4(range: Option<Ipv6Range>, address: IpAddr) -> IpAddr {
    range.and_then(|range| range.ipv4(address)).map_or(address, IpAddr::V4)
}

/// Returns the link-local address that stands for the node with this IPv4 address in routes. No device has
/// it. `None` if `ipv4` is of the other family.
pub fn next_hop(ipv4: IpAddr) -> Option<Ipv6Addr> {
    embed(IPV6_GATEWAY.to_bits(), ipv4)
}

/// Returns the first 96 bits of `prefix`, followed by an IPv4 address. `None` if `ipv4` is of the other
/// family.
fn embed(prefix: u128, ipv4: IpAddr) -> Option<Ipv6Addr> {
    let IpAddr::V4(ipv4) = ipv4 else { return None };
    let network = prefix & !u128::from(u32::MAX);
    Some(Ipv6Addr::from_bits(network | u128::from(ipv4.to_bits())))
}

/// A block of addresses is not an [`Ipv6Range`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not an IPv6 range of /96 or longer")]
pub struct Ipv6RangeError;

impl TryFrom<Cidr> for Ipv6Range {
    type Error = Ipv6RangeError;

    fn try_from(range: Cidr) -> Result<Self, Self::Error> {
        if range.first().is_ipv6() && range.prefix() >= PREFIX_BITS {
            Ok(Self(range))
        } else {
            Err(Ipv6RangeError)
        }
    }
}

impl From<Ipv6Range> for Cidr {
    fn from(range: Ipv6Range) -> Self {
        range.0
    }
}

impl fmt::Display for Ipv6Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(prefix: &str, mesh: Option<u64>) -> Option<Ipv6Range> {
        prefix.parse::<Ipv6Prefix>().unwrap().range("10.32.0.0/12".parse().unwrap(), mesh.map(UniverseId))
    }

    #[test]
    fn address_is_the_prefix_and_the_ipv4_address() {
        let range = range("2001:db8:1::/48", None).unwrap();
        assert_eq!(range.to_string(), "2001:db8:1::a20:0/108");
        let address = range.address([10, 47, 0, 9]).unwrap();
        assert_eq!(address.to_string(), "2001:db8:1::a2f:9");
        assert_eq!(range.ipv4(address.into()), Some([10, 47, 0, 9].into()));
        assert_eq!(range.part("10.33.0.0/16".parse().unwrap()), "2001:db8:1::a21:0/112".parse().ok());
        assert_eq!((range.address([10, 48, 0, 0]), range.address(address)), (None, None));
        assert_eq!(range.ipv4([10, 47, 0, 9].into()), None);
        assert_eq!(range.ipv4("2001:db8:2::a2f:9".parse().unwrap()), None);
    }

    #[test]
    fn automatic_prefix_follows_from_the_mesh() {
        assert_eq!(range("auto", None), None);
        let range = range("Auto", Some(0x1122_3344_5566_7788)).unwrap();
        assert_eq!(range.to_string(), "fd44:5566:7788::a20:0/108");
    }

    #[test]
    fn unusable_prefixes_are_refused_with_the_reason() {
        for (text, reason) in [
            ("fd00::/97", "/96 or shorter"),
            ("10.0.0.0/8", "write auto"),
            ("fd00::", "write auto"),
            ("fd00::1/64", "did you mean fd00::/64"),
            ("fe80::/64", "neither"),
            ("ff00::/8", "neither"),
            ("::ffff:0:0/96", "neither"),
        ] {
            let error = text.parse::<Ipv6Prefix>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
