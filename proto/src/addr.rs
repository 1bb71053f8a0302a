//! Addresses of both families, in aligned blocks ([`Cidr`]) and in ranges ([`AddressRange`]).
//!
//! Arithmetic uses the address as a number ([`u128`]). So code outside this module does not depend on the
//! address length.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// An aligned block of addresses: a network without host bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cidr {
    first: IpAddr,
    prefix: u8,
}

/// The reason why a text or a pair is not a [`Cidr`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum CidrError {
    #[error("{0:?} is not an address range; write it like 10.32.0.0/12")]
    Malformed(String),
    #[error("/{prefix} is too long for {first}")]
    PrefixTooLong { first: IpAddr, prefix: u8 },
    #[error("{first}/{prefix} has host bits set: did you mean {meant}?")]
    HostBits { first: IpAddr, prefix: u8, meant: Cidr },
}

/// The prefix length that providers usually give to one home, or to one network in a cloud.
pub const IPV6_SITE_PREFIX: u8 = 56;

/// Returns whether an address is outside the ranges for private networks (RFC 1918, 4193 and 6598), and is
/// neither a loopback nor a link-local address.
pub const fn is_public(addr: IpAddr) -> bool {
    match addr.to_canonical() {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            !(is_shared || ip.is_private() || ip.is_loopback() || ip.is_link_local())
        }
        IpAddr::V6(ip) => !(ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local()),
    }
}

/// Returns the length in bits of an address of this family: 32 or 128.
pub const fn family_bits(addr: IpAddr) -> u8 {
    match addr {
        IpAddr::V4(_) => 32,
        IpAddr::V6(_) => 128,
    }
}

/// Returns the address as a number.
pub fn position(addr: IpAddr) -> u128 {
    match addr {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    }
}

/// Returns the address with this number in the family of `like`. Higher bits are cut off.
pub fn address_at(position: u128, like: IpAddr) -> IpAddr {
    match like {
        #[expect(clippy::cast_possible_truncation, reason = "the higher bits are meant to be cut off")]
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from(position as u32)),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from(position)),
    }
}

/// Returns the number whose lowest `host_bits` bits are set.
fn host_mask(host_bits: u8) -> u128 {
    !u128::MAX.unbounded_shl(host_bits.into())
}

#[expect(missing_docs, reason = "the names explain the other methods")]
impl Cidr {
    /// The pod CIDR if neither the operator nor a cluster names one.
    pub const DEFAULT_POD_CIDR: Self = Self { first: IpAddr::V4(Ipv4Addr::new(10, 32, 0, 0)), prefix: 12 };
    pub const ALL_IPV4: Self = Self { first: IpAddr::V4(Ipv4Addr::UNSPECIFIED), prefix: 0 };
    pub const ALL_IPV6: Self = Self { first: IpAddr::V6(Ipv6Addr::UNSPECIFIED), prefix: 0 };

    /// Returns the block `first/prefix`.
    ///
    /// # Errors
    /// Returns an error if the prefix is longer than the address, or if `first` has bits set behind it.
    pub fn new(first: IpAddr, prefix: u8) -> Result<Self, CidrError> {
        let meant = Self::containing(first, prefix).ok_or(CidrError::PrefixTooLong { first, prefix })?;
        if meant.first == first { Ok(meant) } else { Err(CidrError::HostBits { first, prefix, meant }) }
    }

    /// Returns the block of length `prefix` that contains `addr`. `None` if the prefix is longer than the
    /// address.
    pub fn containing(addr: IpAddr, prefix: u8) -> Option<Self> {
        let host_bits = family_bits(addr).checked_sub(prefix)?;
        let cleared = position(addr) & !host_mask(host_bits);
        Some(Self { first: address_at(cleared, addr), prefix })
    }

    /// Returns the block that contains only this address.
    pub const fn host(addr: IpAddr) -> Self {
        Self { first: addr, prefix: family_bits(addr) }
    }

    pub const fn first(self) -> IpAddr {
        self.first
    }

    /// Returns the prefix length in bits.
    pub const fn prefix(self) -> u8 {
        self.prefix
    }

    pub fn last(self) -> IpAddr {
        let host_bits = family_bits(self.first) - self.prefix;
        address_at(position(self.first) | host_mask(host_bits), self.first)
    }

    /// Returns the number of addresses. It saturates at `u128::MAX` for `::/0`.
    pub const fn len(self) -> u128 {
        match 1_u128.checked_shl((family_bits(self.first) - self.prefix) as u32) {
            Some(len) => len,
            None => u128::MAX,
        }
    }

    /// Returns false: a block contains at least one address.
    pub const fn is_empty(self) -> bool {
        false
    }

    /// Returns whether the block contains `addr`. An address of the other family is never in it.
    pub fn contains(self, addr: IpAddr) -> bool {
        Self::containing(addr, self.prefix) == Some(self)
    }

    /// Returns whether `other` is this block, or a part of it.
    pub fn includes(self, other: Self) -> bool {
        self.prefix <= other.prefix && self.contains(other.first)
    }

    /// Returns whether the blocks have an address in common. One of them then contains the other.
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.first) || other.contains(self.first)
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix)
    }
}

impl fmt::Debug for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Cidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some((first, prefix)) = text.split_once('/')
            && let Ok(first) = first.parse()
            && let Ok(prefix) = prefix.parse()
        {
            return Self::new(first, prefix);
        }
        Err(CidrError::Malformed(text.to_owned()))
    }
}

impl From<Cidr> for IpNetwork {
    #[expect(clippy::expect_used, reason = "the constructors check the prefix")]
    fn from(cidr: Cidr) -> Self {
        Self::new(cidr.first, cidr.prefix).expect("a Cidr's prefix fits its family")
    }
}

impl TryFrom<IpNetwork> for Cidr {
    type Error = CidrError;

    fn try_from(network: IpNetwork) -> Result<Self, Self::Error> {
        Self::new(network.ip(), network.prefix())
    }
}

impl Serialize for Cidr {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            (self.first, self.prefix).serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Cidr {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
        } else {
            let (first, prefix) = <(IpAddr, u8)>::deserialize(deserializer)?;
            Self::new(first, prefix).map_err(serde::de::Error::custom)
        }
    }
}

/// A range of addresses of one family, including both ends. It is never empty, and need not be aligned like a
/// [`Cidr`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

#[expect(missing_docs, reason = "the names explain the other methods")]
impl AddressRange {
    /// Returns the range from `first` to `last`. `None` if it is empty or mixes families.
    pub fn new(first: IpAddr, last: IpAddr) -> Option<Self> {
        if first.is_ipv4() == last.is_ipv4() && first <= last { Some(Self { first, last }) } else { None }
    }

    pub const fn first(self) -> IpAddr {
        self.first
    }

    pub const fn last(self) -> IpAddr {
        self.last
    }

    /// Returns the number of addresses. It saturates at `u128::MAX` for all of IPv6.
    pub fn len(self) -> u128 {
        (position(self.last) - position(self.first)).saturating_add(1)
    }

    /// Returns false: a range contains at least one address.
    pub const fn is_empty(self) -> bool {
        false
    }

    pub fn contains(self, addr: IpAddr) -> bool {
        addr.is_ipv4() == self.first.is_ipv4() && self.first <= addr && addr <= self.last
    }

    /// Returns whether the range contains all of `other`.
    pub fn covers(self, other: Self) -> bool {
        self.contains(other.first) && self.contains(other.last)
    }

    /// Returns the smallest set of aligned blocks that cover the range, in ascending order.
    pub fn cidrs(self) -> Vec<Cidr> {
        let bits = family_bits(self.first);
        let mut at = position(self.first);
        let last = position(self.last);
        let mut blocks = Vec::new();
        loop {
            // The next block is the largest one that is aligned at `at`, and ends within the range.
            let aligned_bits = at.trailing_zeros().min(u32::from(bits));
            let fitting_bits = (last - at).checked_add(1).map_or(u128::BITS, u128::ilog2);
            let host_bits = aligned_bits.min(fitting_bits);
            #[expect(clippy::cast_possible_truncation, reason = "at most 128")]
            let block = Cidr { first: address_at(at, self.first), prefix: bits - host_bits as u8 };
            blocks.push(block);
            if block.last() == self.last {
                return blocks;
            }
            at = position(block.last()) + 1;
        }
    }
}

impl From<Cidr> for AddressRange {
    fn from(cidr: Cidr) -> Self {
        Self { first: cidr.first, last: cidr.last() }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl fmt::Debug for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for AddressRange {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.first, self.last).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for AddressRange {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (first, last) = <(IpAddr, IpAddr)>::deserialize(deserializer)?;
        Self::new(first, last).ok_or_else(|| serde::de::Error::custom("empty or mixed-family address range"))
    }
}

#[cfg(test)]
mod tests;
