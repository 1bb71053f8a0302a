//! Describes nftables sets and maps.

use std::borrow::Cow;
use std::time::Duration;

use crate::expression::{IpFamily, Layer};
use crate::message::Message;
use crate::uapi::*;

mod user_data;

/// Bits per field in the type number of a key with several fields.
const TYPE_BITS: u32 = 6;
/// The length of one of the kernel's registers in bytes.
const REGISTER_LEN: u32 = 4;

// The types of nft (`enum datatypes`).
const TYPE_INTEGER: u32 = 4;
const TYPE_IPADDR: u32 = 7;
const TYPE_IP6ADDR: u32 = 8;
const TYPE_ETHERADDR: u32 = 9;
const TYPE_ETHERTYPE: u32 = 10;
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
    EtherType,
    Protocol,
    /// A UDP or TCP port.
    Port,
    /// The name of a device, padded with zeros to 16 bytes.
    Device,
    /// `length` bytes of the packet, at `offset` from the start of a header.
    Raw {
        layer: Layer,
        offset: u32,
        length: u32,
    },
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
            Self::EtherType => TYPE_ETHERTYPE,
            Self::Protocol => TYPE_INET_PROTOCOL,
            Self::Port => TYPE_INET_SERVICE,
            Self::Device => TYPE_IFNAME,
            Self::Raw { .. } => TYPE_INTEGER,
        }
    }

    const fn length(self) -> u32 {
        match self {
            Self::Ipv4 => 4,
            Self::Ipv6 | Self::Device => 16,
            Self::Mac => 6,
            Self::Protocol => 1,
            Self::EtherType | Self::Port => 2,
            Self::Raw { length, .. } => length,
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
    /// An address of this family and a port, each padded to four bytes.
    Endpoint(IpFamily),
}

/// A set, or a map from keys to verdicts or values.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Set {
    pub name: Cow<'static, str>,
    /// The key's fields: at least one, and at most five, because nft packs their types into 32 bits. A key
    /// with [`KeyField::Raw`] has at most four, and its other fields must be [`KeyField::Device`].
    pub key: Vec<KeyField>,
    /// The maximum number of elements. With a limit, the kernel uses a faster hash table of fixed size.
    pub size: Option<u32>,
    /// Whether an element can be a range of keys (`flags interval` in nft).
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

    /// Returns nft's number for the key's type: the numbers of its fields, the first in the highest bits.
    fn key_type(&self) -> u32 {
        self.key.iter().fold(0, |number, field| number << TYPE_BITS | field.type_number())
    }

    /// Returns the key's length in bytes. If it has several fields, each fills whole registers.
    fn key_length(&self) -> u32 {
        match self.key[..] {
            [field] => field.length(),
            _ => self.key.iter().map(|field| field.length().next_multiple_of(REGISTER_LEN)).sum(),
        }
    }

    /// Appends the attributes of the message that creates the set, except its name.
    pub(crate) fn encode(&self, set: &mut Message) {
        set.number(NFTA_SET_FLAGS, self.flags());
        set.number(NFTA_SET_KEY_TYPE, self.key_type());
        set.number(NFTA_SET_KEY_LEN, self.key_length());
        match self.value {
            Some(MapValue::Verdict) => set.number(NFTA_SET_DATA_TYPE, NFT_DATA_VERDICT),
            Some(MapValue::Data(value)) => {
                set.number(NFTA_SET_DATA_TYPE, value.type_number());
                set.number(NFTA_SET_DATA_LEN, value.length());
            }
            Some(MapValue::Endpoint(family)) => {
                let address = KeyField::address(family);
                set.number(NFTA_SET_DATA_TYPE, address.type_number() << TYPE_BITS | TYPE_INET_SERVICE);
                set.number(NFTA_SET_DATA_LEN, address.length() + REGISTER_LEN);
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
        if let Some(data) = user_data::for_key(&self.key) {
            set.bytes(NFTA_SET_USERDATA, &data);
        }
        if self.has_counters {
            set.expression(NFTA_SET_EXPR, "counter", |_| {});
        }
    }
}
