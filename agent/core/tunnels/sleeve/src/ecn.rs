//! Explicit congestion notification (ECN) through the tunnel, by RFC 6040.
//!
//! The sender copies the codepoint of the inner packet to the outer IP header. So a router on the path can
//! mark it. The receiver transfers the mark to the inner packet. If the inner packet does not support ECN,
//! the receiver drops it instead, as the router would have done.

/// The two low bits of the IPv4 TOS byte or the IPv6 traffic class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Ecn {
    /// The transport does not support ECN.
    #[default]
    NotEct = 0b00,
    /// The transport supports ECN: codepoint ECT(1).
    Ect1 = 0b01,
    /// The transport supports ECN: codepoint ECT(0).
    Ect0 = 0b10,
    /// A router experienced congestion.
    Ce = 0b11,
}

impl Ecn {
    /// Returns the codepoint in a TOS or traffic class byte.
    #[inline]
    pub const fn of(traffic_class: u8) -> Self {
        match traffic_class & 0b11 {
            0b00 => Self::NotEct,
            0b01 => Self::Ect1,
            0b10 => Self::Ect0,
            _ => Self::Ce,
        }
    }

    /// Returns the new codepoint of an inner packet with the codepoint `self`, by the table in RFC 6040
    /// section 4.2. Returns `None` if the packet must be dropped.
    #[inline]
    pub const fn decapsulated(self, outer: Self) -> Option<Self> {
        match (self, outer) {
            (Self::NotEct, Self::Ce) => None,
            (Self::NotEct, Self::NotEct | Self::Ect0 | Self::Ect1) => Some(Self::NotEct),
            (Self::Ce, _) | (Self::Ect0 | Self::Ect1, Self::Ce) => Some(Self::Ce),
            (Self::Ect0, Self::Ect1) => Some(Self::Ect1),
            (Self::Ect0, Self::NotEct | Self::Ect0) => Some(Self::Ect0),
            (Self::Ect1, Self::NotEct | Self::Ect0 | Self::Ect1) => Some(Self::Ect1),
        }
    }
}

#[cfg(test)]
mod tests;
