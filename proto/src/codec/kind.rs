//! The table of the kinds of messages: the number of each on the wire, its name, and its longest payload.
//!
//! A comment above a row gives the sizes from which that limit follows. A limit of the form `MAX_… + n`
//! allows `n` bytes for the fields around the message's one long field.

use super::{DecodeError, EncodeError, KIB, MAX_PAYLOAD, MAX_REFUSAL_TEXT, MIB, append, decode_exactly};
use crate::peer::Message;
use crate::peer::query::MAX_PART;
use crate::peer::tunnel::{MAX_FLIGHT, MAX_ROUTED_BODY};

/// The longest payload of a message that has only a few numbers or addresses, in bytes.
const SMALL: usize = 64;

/// Defines [`Kind`], and the functions `append_payload` and `read_payload`, which dispatch on it. A row has
/// the variant of [`Message`], the number, the name and the longest payload.
macro_rules! kinds {
    ($($kind:ident = $number:literal, $name:literal, $max_payload:expr;)+) => {
        /// The type of a payload.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $(#[doc = concat!("[`Message::", stringify!($kind), "`].")] $kind,)+
        }

        impl Kind {
            /// Every kind, ordered by number.
            pub const ALL: [Self; [$($number),+].len()] = [$(Self::$kind),+];

            /// Returns the number on the wire. It is never changed or used again.
            pub const fn number(self) -> u16 {
                match self { $(Self::$kind => $number,)+ }
            }

            /// Returns the name in lower case, as in errors and in names of golden files.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)+ }
            }

            /// Returns the longest accepted payload in bytes.
            pub const fn max_payload(self) -> usize {
                match self { $(Self::$kind => $max_payload,)+ }
            }

            /// Returns the kind of a message.
            pub const fn of(message: &Message) -> Self {
                match message { $(Message::$kind(_) => Self::$kind,)+ }
            }
        }

        pub(super) fn append_payload(frame: &mut Vec<u8>, message: &Message) -> Result<(), EncodeError> {
            match message { $(Message::$kind(value) => append(frame, Kind::$kind, value),)+ }
        }

        pub(super) fn read_payload(kind: Kind, payload: &[u8]) -> Result<Message, DecodeError> {
            Ok(match kind { $(Kind::$kind => Message::$kind(decode_exactly(kind, payload)?),)+ })
        }
    };
}

kinds! {
    // Fixed fields and a nickname of 253 bytes take less than 400.
    Hello = 1, "hello", KIB;
    Refusal = 2, "refusal", MAX_REFUSAL_TEXT + 16;
    // The numbers 3, 9 and 14 are retired.
    // 26 bytes per peer.
    Digest = 4, "digest", MIB;
    // 6 bytes per peer, for as many peers as a digest can contain.
    AdvertisementRequest = 5, "want", 256 * KIB;
    // `MAX_DONATIONS` of 135 bytes take 2.1 MiB. 1,100 removals with all signatures fit into the rest.
    Ipam = 6, "ipam", 4 * MIB;
    // The answer to a request for addresses contains the giver's whole `Ipam` state.
    Directed = 7, "directed", 4 * MIB + KIB;
    Terms = 8, "terms", SMALL;
    Offer = 10, "offer", SMALL;
    Routed = 11, "routed", MAX_ROUTED_BODY + 32;
    Handshake = 12, "handshake", MAX_FLIGHT + 32;
    VxlanSource = 13, "vxlan_source", SMALL;
    Query = 15, "query", MAX_PART + 64;
    // Up to 24 bytes per peer.
    News = 16, "news", 256 * KIB;
    Summary = 17, "summary", SMALL;
    // The number 18 is a difference between two payloads of `Ipam`.
    // One advertisement with 1,024 links takes up to 29 KiB.
    Topology = 19, "topology", MIB;
    // `MAX_PODS` with the longest names take 16 KiB, `MAX_RECEIVERS` 6 KiB.
    PodAddresses = 20, "pod_addresses", 24 * KIB;
    // As many donations as in `Ipam`.
    Donations = 21, "donations", 4 * MIB;
    // The numbers 22 to 24 and 28 are not in use, and 25 is retired.
    // `MAX_NAMES` take 632 KiB if all are as long as possible.
    Directory = 26, "directory", MIB;
    // `MAX_CONTAINERS` take 2.4 MiB if each has `MAX_LABEL_BYTES`.
    Labels = 27, "labels", 4 * MIB;
    Introduction = 29, "introduction", SMALL;
    RosterCheck = 30, "roster_check", SMALL;
    // A listing takes less than 300 bytes, but `DirectoryMessage::News` up to 24 bytes per peer.
    Settings = 31, "settings", 256 * KIB;
    // `MAX_LISTED_PEERS` with the longest nicknames take 3.3 MiB.
    Members = 32, "members", 4 * MIB;
    // Two keys, a signature and a nickname of 253 bytes take less than 400.
    Admission = 33, "admission", KIB;
    Reachability = 34, "reachability", SMALL;
    // `MAX_REPORTS` take 102 KiB if all are as long as possible.
    Exits = 35, "exits", 256 * KIB;
    // `MAX_DETAIL_BYTES`, `MAX_NAMES`, and a full bridge whose networks have the longest names take 7.7 MiB.
    Containers = 36, "containers", MAX_PAYLOAD;
}

impl Kind {
    /// Returns the kind with this number. `None` if it is unknown.
    pub fn from_number(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.number() == number)
    }

    /// Returns whether the layout is the same in every version. Only such kinds are read before the version
    /// is known.
    pub const fn is_frozen(self) -> bool {
        matches!(self, Self::Hello | Self::Refusal)
    }
}
