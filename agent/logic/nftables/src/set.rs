//! Describes nftables sets and maps.
//!
//! A set's *user data* is stored by the kernel and read only by the program `nft`, which needs it to print
//! some keys.

use std::borrow::Cow;
use std::time::Duration;

use crate::expression::{IpFamily, Layer};
use crate::message::Message;
use crate::uapi::*;

/// Bits per field in the type number of a key with several fields.
const TYPE_BITS: u32 = 6;

// The attributes and values of user data. The sources of libnftnl and nft define them, not the kernel.
const NFTNL_UDATA_SET_KEYBYTEORDER: u8 = 0;
const NFTNL_UDATA_SET_KEY_TYPEOF: u8 = 3;
const NFTNL_UDATA_SET_TYPEOF_EXPR: u8 = 0;
const NFTNL_UDATA_SET_TYPEOF_DATA: u8 = 1;
const NFTNL_UDATA_SET_KEY_PAYLOAD_DESC: u8 = 0;
const NFTNL_UDATA_SET_KEY_PAYLOAD_TYPE: u8 = 1;
const NFTNL_UDATA_SET_KEY_PAYLOAD_BASE: u8 = 2;
const NFTNL_UDATA_SET_KEY_PAYLOAD_OFFSET: u8 = 3;
const NFTNL_UDATA_SET_KEY_PAYLOAD_LEN: u8 = 4;
const NFTNL_UDATA_META_KEY: u8 = 0;
const BYTEORDER_HOST_ENDIAN: u32 = 1;
const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CONCAT: u32 = 13;
const BYTEORDER_INVALID: u32 = 0;

// The types of nft (`enum datatypes`).
const TYPE_INTEGER: u32 = 4;
const TYPE_IPADDR: u32 = 7;
const TYPE_IP6ADDR: u32 = 8;
const TYPE_ETHERADDR: u32 = 9;
const TYPE_INET_PROTOCOL: u32 = 12;
const TYPE_INET_SERVICE: u32 = 13;
const TYPE_IFNAME: u32 = 41;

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
            Self::Ipv4 => TYPE_IPADDR,
            Self::Ipv6 => TYPE_IP6ADDR,
            Self::Mac => TYPE_ETHERADDR,
            Self::Protocol => TYPE_INET_PROTOCOL,
            Self::Port => TYPE_INET_SERVICE,
            Self::Device => TYPE_IFNAME,
            Self::Raw(..) => TYPE_INTEGER,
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

    /// Writes the field as nft's `typeof` describes it: the kind of an expression, and its attributes.
    fn user_data(self, data: &mut UserData) {
        if let Self::Raw(layer, offset, length) = self {
            data.number(NFTNL_UDATA_SET_TYPEOF_EXPR, EXPR_PAYLOAD);
            data.nest(NFTNL_UDATA_SET_TYPEOF_DATA, |data| {
                // Raw bytes have no protocol and no name. nft counts layers from 1, and lengths in bits.
                data.number(NFTNL_UDATA_SET_KEY_PAYLOAD_DESC, 0);
                data.number(NFTNL_UDATA_SET_KEY_PAYLOAD_TYPE, 0);
                data.number(NFTNL_UDATA_SET_KEY_PAYLOAD_BASE, layer as u32 + 1);
                data.number(NFTNL_UDATA_SET_KEY_PAYLOAD_OFFSET, offset * 8);
                data.number(NFTNL_UDATA_SET_KEY_PAYLOAD_LEN, length * 8);
            });
        } else {
            // Only the name of the input device shares a key with raw bytes.
            data.number(NFTNL_UDATA_SET_TYPEOF_EXPR, EXPR_META);
            data.nest(NFTNL_UDATA_SET_TYPEOF_DATA, |data| {
                data.number(NFTNL_UDATA_META_KEY, NFT_META_IIFNAME)
            });
        }
    }
}

/// What the elements of a map have in addition to their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MapValue {
    /// A verdict.
    Verdict,
    /// A value of this type.
    Data(KeyField),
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
    /// `None` unless the set is a map.
    pub value: Option<MapValue>,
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
            value: None,
            lifetime: None,
            has_counters: false,
        }
    }

    /// Describes a map from single keys to verdicts, without a size.
    pub fn verdict_map(name: impl Into<Cow<'static, str>>, key: Vec<KeyField>) -> Self {
        Self { value: Some(MapValue::Verdict), ..Self::new(name, key) }
    }

    const fn has_concatenated_ranges(&self) -> bool {
        self.has_ranges && self.key.len() != 1
    }

    const fn flags(&self) -> u32 {
        let mut flags = 0;
        if self.has_ranges {
            flags |= NFT_SET_INTERVAL;
        }
        if self.has_concatenated_ranges() {
            flags |= NFT_SET_CONCAT;
        }
        if self.lifetime.is_some() {
            flags |= NFT_SET_TIMEOUT | NFT_SET_EVAL;
        }
        if self.value.is_some() {
            flags |= NFT_SET_MAP;
        }
        flags
    }

    pub(crate) fn describe(&self, set: &mut Message) {
        let key_type = self.key.iter().fold(0, |number, field| number << TYPE_BITS | field.type_number());
        let key_length = match self.key[..] {
            [field] => field.length(),
            _ => self.key.iter().map(|field| field.length().next_multiple_of(4)).sum(),
        };

        set.number(NFTA_SET_FLAGS, self.flags());
        set.number(NFTA_SET_KEY_TYPE, key_type);
        set.number(NFTA_SET_KEY_LEN, key_length);
        match self.value {
            Some(MapValue::Verdict) => set.number(NFTA_SET_DATA_TYPE, NFT_DATA_VERDICT),
            Some(MapValue::Data(value)) => {
                set.number(NFTA_SET_DATA_TYPE, value.type_number());
                set.number(NFTA_SET_DATA_LEN, value.length());
            }
            None => {}
        }

        set.nest(NFTA_SET_DESC, |description| {
            if let Some(size) = self.size {
                description.number(NFTA_SET_DESC_SIZE, size);
            }
            if self.has_concatenated_ranges() {
                description.nest(NFTA_SET_DESC_CONCAT, |list| {
                    for field in &self.key {
                        list.nest(NFTA_LIST_ELEM, |item| item.number(NFTA_SET_FIELD_LEN, field.length()));
                    }
                });
            }
        });

        if let Some(lifetime) = self.lifetime {
            let milliseconds = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
            set.bytes(NFTA_SET_TIMEOUT, &milliseconds.to_be_bytes());
        }
        if let Some(data) = self.user_data() {
            set.bytes(NFTA_SET_USERDATA, &data);
        }
        if self.has_counters {
            set.expression(NFTA_SET_EXPR, "counter", |_| {});
        }
    }

    /// Returns the user data that nft needs to print the set, in the format of nft 1.0.6. For keys with raw
    /// bytes this is `typeof FIELD . FIELD`, for a key that is only a device name the byte order. `None` for
    /// other sets.
    fn user_data(&self) -> Option<Vec<u8>> {
        let mut data = UserData(Vec::new());
        if self.key == [KeyField::Device] {
            data.number(NFTNL_UDATA_SET_KEYBYTEORDER, BYTEORDER_HOST_ENDIAN);
            return Some(data.0);
        }
        if !self.key.iter().any(|field| matches!(field, KeyField::Raw(..))) {
            return None;
        }

        data.number(NFTNL_UDATA_SET_KEYBYTEORDER, BYTEORDER_INVALID);
        data.nest(NFTNL_UDATA_SET_KEY_TYPEOF, |data| {
            data.number(NFTNL_UDATA_SET_TYPEOF_EXPR, EXPR_CONCAT);
            data.nest(NFTNL_UDATA_SET_TYPEOF_DATA, |data| {
                for (number, field) in (0..).zip(&self.key) {
                    data.nest(number, |data| field.user_data(data));
                }
            });
        });
        Some(data.0)
    }
}

/// A list of attributes in nft's format for user data: one byte for the type, one for the length, numbers in
/// host byte order.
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
