//! Describes nftables sets and maps, and encodes and decodes their elements.
//!
//! A set's *user data* is stored by the kernel and read only by the program `nft`, which needs it to print some keys.

use std::borrow::Cow;
use std::time::Duration;

use crate::expression::{DATA_VALUE, DATA_VERDICT, IpFamily, Layer, Verdict};
use crate::message::{LIST_ELEM, Message, each_attribute};

/// Flags of a set (`NFT_SET_…`): its elements are ranges, its elements have values, its elements expire, rules add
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
/// The attribute of a message with its elements (`NFTA_SET_ELEM_LIST_ELEMENTS`).
pub(crate) const ELEMENT_LIST: u16 = 3;
/// The attributes of an element (`NFTA_SET_ELEM_…`).
const KEY: u16 = 1;
const DATA: u16 = 2;
const EXPRESSION: u16 = 7;
const KEY_END: u16 = 10;

/// One field of a set's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other variants")]
pub enum KeyField {
    Ipv4,
    Ipv6,
    Mac,
    Protocol,
    /// A UDP or TCP port.
    Port,
    Device,
    /// Bytes of the packet: layer, offset and length.
    Raw(Layer, u32, u32),
}

impl KeyField {
    /// Returns the field for an address of this family.
    pub const fn address(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self::Ipv4,
            IpFamily::V6 => Self::Ipv6,
        }
    }

    /// Returns nft's number for the field's type (`enum datatypes`).
    const fn type_number(self) -> u32 {
        match self {
            Self::Ipv4 => 7,
            Self::Ipv6 => 8,
            Self::Mac => 9,
            Self::Protocol => 12,
            Self::Port => 13,
            Self::Device => 41,
            Self::Raw(..) => 4,
        }
    }

    const fn length(self) -> u32 {
        match self {
            Self::Ipv4 => 4,
            Self::Ipv6 | Self::Device => 16,
            Self::Mac => 6,
            Self::Protocol => 1,
            Self::Port => 2,
            Self::Raw(_, _, length) => length,
        }
    }

    /// Writes the field as nft's `typeof` describes it: the kind of an expression (0), and its attributes (1).
    fn user_data(self, data: &mut UserData) {
        const META: u32 = 9;
        const PAYLOAD: u32 = 7;
        const INPUT_NAME: u32 = 6;
        if let Self::Raw(layer, offset, length) = self {
            data.number(0, PAYLOAD);
            // Attributes 0 to 4: the protocol (none), the field's name (none), the layer, and the offset and length in bits.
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

/// A set, or a map from keys to verdicts or values.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Set {
    pub name: Cow<'static, str>,
    pub key: Vec<KeyField>,
    /// Most elements. With a limit the kernel uses a hash table of fixed size, which is faster.
    pub size: Option<u32>,
    pub has_ranges: bool,
    /// Whether its elements have verdicts.
    pub has_verdicts: bool,
    /// The type of its elements' values, if they have any.
    pub value: Option<KeyField>,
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
            value: None,
            lifetime: None,
            has_counters: false,
        }
    }

    pub(crate) fn describe(&self, set: &mut Message) {
        let key_type = self.key.iter().fold(0, |number, field| number << TYPE_BITS | field.type_number());
        let key_length = match self.key[..] {
            [field] => field.length(),
            _ => self.key.iter().map(|field| field.length().next_multiple_of(4)).sum(),
        };
        let has_concatenated_ranges = self.has_ranges && self.key.len() != 1;
        let flag = |is_set: bool, bits: u32| if is_set { bits } else { 0 };
        let flags = flag(self.has_ranges, INTERVAL)
            | flag(has_concatenated_ranges, CONCAT)
            | flag(self.lifetime.is_some(), TIMEOUT | DYNAMIC)
            | flag(self.has_verdicts || self.value.is_some(), MAP);
        set.number(3, flags); // NFTA_SET_FLAGS
        set.number(4, key_type); // NFTA_SET_KEY_TYPE
        set.number(5, key_length); // NFTA_SET_KEY_LEN
        if self.has_verdicts {
            set.number(6, VERDICT); // NFTA_SET_DATA_TYPE
        } else if let Some(value) = self.value {
            set.number(6, value.type_number());
            set.number(7, value.length()); // NFTA_SET_DATA_LEN
        }
        let field_lengths = |list: &mut Message| {
            for field in &self.key {
                list.nest(LIST_ELEM, |item| item.number(1, field.length())); // NFTA_SET_FIELD_LEN
            }
        };
        let description = |data: &mut Message| {
            if let Some(size) = self.size {
                data.number(1, size); // NFTA_SET_DESC_SIZE
            }
            if has_concatenated_ranges {
                data.nest(2, field_lengths); // NFTA_SET_DESC_CONCAT
            }
        };
        set.nest(9, description); // NFTA_SET_DESC
        if let Some(lifetime) = self.lifetime {
            let milliseconds = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
            set.bytes(11, &milliseconds.to_be_bytes()); // NFTA_SET_TIMEOUT
        }
        if let Some(data) = self.user_data() {
            set.bytes(13, &data); // NFTA_SET_USERDATA
        }
        if self.has_counters {
            set.expression(17, "counter", |_| {}); // NFTA_SET_EXPR
        }
    }

    /// Returns the user data that nft needs to print the set, in the format of nft 1.0.6. For keys with raw bytes this
    /// is `typeof FIELD . FIELD`, for a key that is only a device name the byte order. `None` for other sets.
    fn user_data(&self) -> Option<Vec<u8>> {
        const KEY_BYTE_ORDER: u8 = 0;
        const KEY_TYPEOF: u8 = 3;
        const CONCATENATION: u32 = 13;
        const MACHINE_ORDER: u32 = 1;
        let mut data = UserData(Vec::new());
        if self.key == [KeyField::Device] {
            data.number(KEY_BYTE_ORDER, MACHINE_ORDER);
            return Some(data.0);
        }
        if !self.key.iter().any(|field| matches!(field, KeyField::Raw(..))) {
            return None;
        }
        data.number(KEY_BYTE_ORDER, 0);
        data.nest(KEY_TYPEOF, |data| {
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
    /// The value of a map without verdicts.
    pub value: Option<Box<[u8]>>,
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
    pub fn new(key: Vec<u8>) -> Self {
        Self { end: key.clone(), key, verdict: None, value: None, count: None }
    }

    pub(crate) fn encode(&self, list: &mut Message) {
        list.nest(LIST_ELEM, |item| {
            item.nest(KEY, |key| key.bytes(DATA_VALUE, &self.key));
            if let Some(verdict) = &self.verdict {
                item.nest(DATA, |data| verdict.encode(data));
            } else if let Some(value) = &self.value {
                item.nest(DATA, |data| data.bytes(DATA_VALUE, value));
            }
            if self.end != self.key {
                item.nest(KEY_END, |end| end.bytes(DATA_VALUE, &self.end));
            }
        });
    }

    /// Calls `found` with each element in a reply to a request for a set's elements.
    pub fn decode_all(reply: &[u8], mut found: impl FnMut(Self)) {
        for (_, list) in each_attribute(reply).filter(|(kind, _)| *kind == ELEMENT_LIST) {
            each_attribute(list).filter_map(|(_, element)| Self::decode(element)).for_each(&mut found);
        }
    }

    fn decode(element: &[u8]) -> Option<Self> {
        let (mut key, mut end, mut verdict, mut count) = (None, None, None, None);
        let mut mapped = None;
        for (field, data) in each_attribute(element) {
            for (kind, value) in each_attribute(data) {
                match (field, kind) {
                    (KEY, DATA_VALUE) => key = Some(value.to_vec()),
                    (KEY_END, DATA_VALUE) => end = Some(value.to_vec()),
                    (DATA, DATA_VERDICT) => verdict = Verdict::decode(value),
                    (DATA, DATA_VALUE) => mapped = Some(value.into()),
                    (EXPRESSION, 2) => count = Some(Count::decode(value)), // NFTA_EXPR_DATA
                    _ => {}
                }
            }
        }
        let key = key?;
        Some(Self { end: end.unwrap_or_else(|| key.clone()), key, verdict, value: mapped, count })
    }
}

impl Count {
    /// Reads the attributes of a counter.
    pub fn decode(data: &[u8]) -> Self {
        let mut count = Self::default();
        for (kind, value) in each_attribute(data) {
            let number = value.try_into().map_or(0, u64::from_be_bytes);
            match kind {
                1 => count.bytes = number,   // NFTA_COUNTER_BYTES
                2 => count.packets = number, // NFTA_COUNTER_PACKETS
                _ => {}
            }
        }
        count
    }
}

impl std::fmt::Debug for Element {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        write!(f, "{}-{}", hex(&self.key), hex(&self.end))?;
        self.value.iter().try_for_each(|value| write!(f, ": {}", hex(value)))?;
        self.verdict.iter().try_for_each(|verdict| write!(f, ": {verdict:?}"))
    }
}
