//! Encodes and decodes probe packets. The format is the same on every path.
//!
//! ```text
//!   0       1       2               4                              12              16
//!   +-------+-------+---------------+------------------------------+---------------+----------
//!   |version| kind  |urgent |unused |  nonce, 64 bits              | length, 32    | padding …
//!   +-------+-------+---------------+------------------------------+---------------+----------
//! ```
//!
//! A *request* is padded so that it is as long on the underlay as a pod's packet of the given length. The
//! *reply* has the same nonce and length, and no padding. A *key confirmation* needs no reply: it shows that
//! the sender has the keys of a new session. In an *urgent* request, byte 2 is 1: packets from the sender's
//! pods to the receiver may be lost. Receivers ignore byte 3, which agents up to 0.7.0 set in a reply.

/// The version of this layout.
const VERSION: u8 = 1;

/// Length of a probe packet without padding, in bytes.
pub const PROBE_LEN: usize = 16;

/// The [`ProbePacket::len`] of a request that measures loss. Over VXLAN, it and its reply take random source ports.
pub const LOSS_PROBE_LEN: u32 = 1;

// Positions of the fields.
const VERSION_OFFSET: usize = 0;
const KIND_OFFSET: usize = 1;
const URGENT_OFFSET: usize = 2;
const NONCE_OFFSET: usize = 4;
const LEN_OFFSET: usize = 12;

// Values of the field `kind`.
const KIND_REQUEST: u8 = 1;
const KIND_REPLY: u8 = 2;
const KIND_KEY_CONFIRMATION: u8 = 3;

/// What the receiver of a probe packet must do with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Asks for a reply.
    Request {
        /// Whether packets from the sender's pods to the receiver may be lost.
        urgent: bool,
    },
    /// Answers the request with the same nonce.
    Reply,
    /// Shows that the sender has the keys of a new session.
    KeyConfirmation,
}

/// How long a probe packet is made before it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Padding {
    /// The packet is as short as possible, so it tests only whether the path works.
    None,
    /// The packet is filled up to this many bytes, to test the path MTU or the offloads.
    UpTo(usize),
}

impl Padding {
    /// Returns the padding that the field [`ProbePacket::len`] of a request stands for.
    pub fn for_len(len: u32) -> Self {
        match len {
            0 => Self::None,
            // No IP packet is longer.
            _ => Self::UpTo(len.min(u16::MAX.into()) as usize),
        }
    }

    /// Returns the length of a probe packet with this padding, in bytes.
    pub fn total_len(self) -> usize {
        match self {
            Self::None => PROBE_LEN,
            Self::UpTo(len) => len.max(PROBE_LEN),
        }
    }
}

/// A probe packet without its padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbePacket {
    /// Request, reply or key confirmation.
    pub kind: Kind,
    /// Chosen by the sender of a request, and repeated in the reply.
    pub nonce: u64,
    /// Length of the pod packet that the probe represents, in bytes. 0 for an unpadded probe. A test of
    /// offloads numbers its probes in this field instead.
    pub len: u32,
}

impl ProbePacket {
    /// It gets no reply, so it needs no nonce.
    pub const KEY_CONFIRMATION: Self = Self { kind: Kind::KeyConfirmation, nonce: 0, len: 0 };

    /// Returns a request that is not urgent.
    pub const fn request(nonce: u64, len: u32) -> Self {
        Self { kind: Kind::Request { urgent: false }, nonce, len }
    }

    /// Returns the reply to this request.
    pub const fn reply(self) -> Self {
        Self { kind: Kind::Reply, ..self }
    }

    /// Encodes the packet without its padding.
    pub fn to_bytes(self) -> [u8; PROBE_LEN] {
        let mut bytes = [0; PROBE_LEN];
        bytes[VERSION_OFFSET] = VERSION;
        match self.kind {
            Kind::Request { urgent } => {
                bytes[KIND_OFFSET] = KIND_REQUEST;
                bytes[URGENT_OFFSET] = urgent.into();
            }
            Kind::Reply => bytes[KIND_OFFSET] = KIND_REPLY,
            Kind::KeyConfirmation => bytes[KIND_OFFSET] = KIND_KEY_CONFIRMATION,
        }
        bytes[NONCE_OFFSET..LEN_OFFSET].copy_from_slice(&self.nonce.to_be_bytes());
        bytes[LEN_OFFSET..].copy_from_slice(&self.len.to_be_bytes());
        bytes
    }

    /// Decodes the packet at the start of `bytes`. Returns `None` if it is too short, or its version or kind
    /// is unknown.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let packet: &[u8; PROBE_LEN] = bytes.first_chunk()?;
        if packet[VERSION_OFFSET] != VERSION {
            return None;
        }
        let kind = match packet[KIND_OFFSET] {
            KIND_REQUEST => Kind::Request { urgent: packet[URGENT_OFFSET] == 1 },
            KIND_REPLY => Kind::Reply,
            KIND_KEY_CONFIRMATION => Kind::KeyConfirmation,
            _ => return None,
        };
        Some(Self {
            kind,
            nonce: u64::from_be_bytes(*packet[NONCE_OFFSET..].first_chunk()?),
            len: u32::from_be_bytes(*packet[LEN_OFFSET..].first_chunk()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_byte_is_sent_as_zero_and_ignored() {
        let reply = ProbePacket { kind: Kind::Reply, nonce: 0, len: 0 };
        let mut bytes = reply.to_bytes();
        assert_eq!(bytes[..4], [1, 2, 0, 0]);
        bytes[3] = 1;
        assert_eq!(ProbePacket::parse(&bytes), Some(reply));
    }

    #[test]
    fn encoded_packets_are_decoded_and_others_are_refused() {
        for kind in [
            Kind::Request { urgent: false },
            Kind::Request { urgent: true },
            Kind::Reply,
            Kind::KeyConfirmation,
        ] {
            let packet = ProbePacket { kind, nonce: 0x0102_0304_0506_0708, len: 1440 };
            let mut bytes = packet.to_bytes().to_vec();
            bytes.extend([0xaa; 100]);
            assert_eq!(ProbePacket::parse(&bytes), Some(packet));
            assert_eq!(ProbePacket::parse(&bytes[..PROBE_LEN - 1]), None);
            bytes[0] = 2;
            assert_eq!(ProbePacket::parse(&bytes), None);
        }
        assert_eq!(ProbePacket::parse(&[VERSION, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]), None);
    }
}
