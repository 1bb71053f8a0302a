//! The values that have limits of their own.

use std::num::NonZeroU16;

use weave_proto::Cidr;

/// The highest rate of multicast per pod that can be set, in packets per second.
pub(crate) const MAX_MULTICAST_RATE: u32 = 10_000_000;

/// A list of networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Networks(pub Vec<Cidr>);

impl Networks {
    /// Most networks in a list. Each is a rule that every new connection passes.
    pub const MAX: usize = 64;
}

/// The largest packet of a pod in bytes. With `None`, the agent derives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mtu(pub Option<NonZeroU16>);

impl Mtu {
    /// The packet size that every IPv4 host must accept (RFC 791).
    pub const MIN: u16 = 576;
    /// The largest packet that fits into a jumbo frame of 9,000 bytes, together with the headers of VXLAN.
    pub const MAX_JUMBO: u16 = 8950;
}
