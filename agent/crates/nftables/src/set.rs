//! Sets and maps, and their elements.

use std::borrow::Cow;
use std::time::Duration;

use crate::expression::{IpFamily, Layer, Verdict};
use crate::message::{Message, attributes};

/// Flags of a set (`NFT_SET_…`): its elements are ranges, its elements have verdicts, its elements expire, rules add
/// elements, its key has several fields with ranges.
const INTERVAL: u32 = 0x4;
const MAP: u32 = 0x8;
const TIMEOUT: u32 = 0x10;
const DYNAMIC: u32 = 0x20;
const CONCAT: u32 = 0x80;
/// The type number of verdicts (`NFT_DATA_VERDICT`).
const VERDICT: u32 = 0xffff_ff00;
/// Bits per field in the type number of a key with several fields.
const TYPE_BITS: u32 = 6;

/// One field of a set's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyField {
    /// An IPv4 address.
    Ipv4,
    /// An IPv6 address.
    Ipv6,
    /// A MAC address.
    Mac,
    /// A transport protocol.
    Protocol,
    /// A UDP or TCP port.
    Port,
    /// A device's name.
    Device,
    /// Bytes of the packet: layer, offset and length.
    Raw(Layer, u32, u32),
}

impl KeyField {
    /// Returns the field for an address of this family.
    #[must_use]
    pub const fn address(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self::Ipv4,
            IpFamily::V6 => Self::Ipv6,
        }
    }

    /// Returns nft's type number (`enum datatypes`) and the length.
    const fn kind(self) -> (u32, u32) {
        match self {
            Self::Ipv4 => (7, 4),
            Self::Ipv6 => (8, 16),
            Self::Mac => (9, 6),
            Self::Protocol => (12, 1),
            Self::Port => (13, 2),
            Self::Device => (41, 16),
            Self::Raw(_, _, length) => (4, length),
        }
    }

    /// Writes the field as nft's `typeof` describes it.
    fn user_data(self, data: &mut UserData) {
        const META: u32 = 9;
        const PAYLOAD: u32 = 7;
        const INPUT_NAME: u32 = 6;
        if let Self::Raw(layer, offset, length) = self {
            data.number(0, PAYLOAD);
            // No protocol, no field name, layer, offset and length in bits.
            data.nest(1, |data| {
                for (kind, number) in (0..).zip([0, 0, layer as u32 + 1, offset * 8, length * 8]) {
                    data.number(kind, number);
                }
            });
        } else {
            data.number(0, META);
            data.nest(1, |data| data.number(0, INPUT_NAME));
        }
    }
}

/// A set, or a map from keys to verdicts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// The set's name.
    pub name: Cow<'static, str>,
    /// The fields of its key.
    pub key: Vec<KeyField>,
    /// Most elements. With a limit the kernel uses a hash table of fixed size, which is faster.
    pub size: Option<u32>,
    /// Whether its elements are ranges.
    pub has_ranges: bool,
    /// Whether its elements have verdicts.
    pub has_verdicts: bool,
    /// For a set to which rules add elements: how long an element stays after its last packet.
    pub lifetime: Option<Duration>,
    /// Whether the kernel counts the packets that match each element.
    pub has_counters: bool,
}

impl Set {
    /// Describes a set of single keys without a size.
    pub fn new(name: impl Into<Cow<'static, str>>, key: Vec<KeyField>) -> Self {
        Self {
            name: name.into(),
            key,
            size: None,
            has_ranges: false,
            has_verdicts: false,
            lifetime: None,
            has_counters: false,
        }
    }

    pub(crate) fn describe(&self, set: &mut Message) {
        let fields = self.key.iter().map(|field| field.kind());
        let (number, length) = fields.fold((0, 0), |(number, total), (kind, length)| {
            (number << TYPE_BITS | kind, total + length.next_multiple_of(4))
        });
        let is_single = self.key.len() == 1;
        let length = if is_single { self.key.iter().map(|field| field.kind().1).sum() } else { length };
        let flags = if self.has_ranges { INTERVAL | if is_single { 0 } else { CONCAT } } else { 0 };
        let flags = flags | if self.lifetime.is_some() { TIMEOUT | DYNAMIC } else { 0 };
        set.number(3, flags | if self.has_verdicts { MAP } else { 0 });
        set.number(4, number);
        set.number(5, length);
        if self.has_verdicts {
            set.number(6, VERDICT);
        }
        set.nest(9, |description| {
            if let Some(size) = self.size {
                description.number(1, size);
            }
            if self.has_ranges && !is_single {
                description.nest(2, |fields| {
                    for field in &self.key {
                        fields.nest(1, |item| item.number(1, field.kind().1));
                    }
                });
            }
        });
        if let Some(lifetime) = self.lifetime {
            let milliseconds = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
            set.bytes(11, &milliseconds.to_be_bytes());
        }
        if let Some(data) = self.user_data() {
            set.bytes(13, &data);
        }
        if self.has_counters {
            set.nest(17, |expression| {
                expression.text(1, "counter");
                expression.nest(2, |_| {});
            });
        }
    }

    /// Returns the user data that nft needs to print the set, in the format of nft 1.0.6. For keys with raw bytes this
    /// is `typeof FIELD . FIELD`, for a key that is only a device name the byte order. `None` for other sets.
    fn user_data(&self) -> Option<Vec<u8>> {
        const CONCATENATION: u32 = 13;
        const MACHINE_ORDER: u32 = 1;
        let mut data = UserData(Vec::new());
        if self.key == [KeyField::Device] {
            data.number(0, MACHINE_ORDER);
            return Some(data.0);
        }
        if !self.key.iter().any(|field| matches!(field, KeyField::Raw(..))) {
            return None;
        }
        data.number(0, 0);
        data.nest(3, |data| {
            data.number(0, CONCATENATION);
            data.nest(1, |data| {
                for (number, field) in (0..).zip(&self.key) {
                    data.nest(number, |data| field.user_data(data));
                }
            });
        });
        Some(data.0)
    }
}

/// A list of attributes in nft's format for user data: one byte for the type, one for the length, numbers in host byte
/// order.
struct UserData(Vec<u8>);

impl UserData {
    fn number(&mut self, kind: u8, number: u32) {
        self.0.extend([kind, 4]);
        self.0.extend(number.to_ne_bytes());
    }

    fn nest(&mut self, kind: u8, inside: impl FnOnce(&mut Self)) {
        self.0.extend([kind, 0]);
        let start = self.0.len();
        inside(self);
        // Up to four fields fit, and no key has more.
        self.0[start - 1] = u8::try_from(self.0.len() - start).unwrap_or(u8::MAX);
    }
}

/// An element as the kernel stores it. A key with several fields is their concatenation, each padded to four bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The key, or the first key of a range.
    pub key: Vec<u8>,
    /// The last key of a range. Equal to `key` for a single key.
    pub end: Vec<u8>,
    /// The verdict of a map.
    pub verdict: Option<Verdict>,
    /// What the kernel has counted for this element, if it counts.
    pub count: Option<Count>,
}

/// The packets that matched an element.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Count {
    /// Their number. Packets that the kernel has joined (GRO) count as one.
    pub packets: u64,
    /// Their length in bytes, from the IP header on.
    pub bytes: u64,
}

impl Element {
    /// Creates an element with a single key and no verdict.
    #[must_use]
    pub fn new(key: Vec<u8>) -> Self {
        Self { end: key.clone(), key, verdict: None, count: None }
    }

    pub(crate) fn encode(&self, list: &mut Message) {
        list.nest(1, |item| {
            item.nest(1, |key| key.bytes(1, &self.key));
            if let Some(verdict) = &self.verdict {
                item.nest(2, |data| verdict.encode(data));
            }
            if self.end != self.key {
                item.nest(10, |end| end.bytes(1, &self.end));
            }
        });
    }

    /// Calls `found` with each element in a reply to a request for a set's elements.
    pub fn decode_all(reply: &[u8], mut found: impl FnMut(Self)) {
        attributes(reply, |kind, list| {
            if kind == 3 {
                attributes(list, |_, element| {
                    if let Some(element) = Self::decode(element) {
                        found(element);
                    }
                });
            }
        });
    }

    fn decode(element: &[u8]) -> Option<Self> {
        let (mut key, mut end, mut verdict, mut count) = (None, None, None, None);
        attributes(element, |field, data| {
            attributes(data, |kind, value| match (field, kind) {
                (1, 1) => key = Some(value.to_vec()),
                (10, 1) => end = Some(value.to_vec()),
                (2, 2) => verdict = Verdict::decode(value),
                (7, 2) => count = Some(Count::decode(value)),
                _ => {}
            });
        });
        let key = key?;
        Some(Self { end: end.unwrap_or_else(|| key.clone()), key, verdict, count })
    }
}

impl Count {
    /// Reads the attributes of a counter.
    #[must_use]
    pub fn decode(data: &[u8]) -> Self {
        let mut count = Self::default();
        attributes(data, |kind, value| {
            let number = value.try_into().map_or(0, u64::from_be_bytes);
            match kind {
                1 => count.bytes = number,
                2 => count.packets = number,
                _ => {}
            }
        });
        count
    }
}

impl std::fmt::Debug for Element {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        write!(f, "{}-{}", hex(&self.key), hex(&self.end))?;
        self.verdict.iter().try_for_each(|verdict| write!(f, ": {verdict:?}"))
    }
}
