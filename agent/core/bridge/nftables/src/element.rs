//! Encodes and decodes the elements of sets and maps, and their counters.

use std::fmt;

use crate::expression::Verdict;
use crate::message::{Message, attribute, attributes, attributes_of_type, be_u64};
use crate::uapi::*;

/// An element as the kernel stores it. A key with several fields is their concatenation, each padded to four
/// bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The key, or the first key of a range.
    pub key: Vec<u8>,
    /// The last key of a range. Equal to `key` for a single key.
    pub end: Vec<u8>,
    /// The value in a map of verdicts. If it is set, `value` is ignored.
    pub verdict: Option<Verdict>,
    /// The value of a map without verdicts.
    pub value: Option<Box<[u8]>>,
    /// What the kernel has counted for this element. Meaningful only in a set whose elements have counters.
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
        list.nest(NFTA_LIST_ELEM, |item| {
            item.nest(NFTA_SET_ELEM_KEY, |key| key.bytes(NFTA_DATA_VALUE, &self.key));
            if let Some(verdict) = &self.verdict {
                item.nest(NFTA_SET_ELEM_DATA, |data| verdict.encode(data));
            } else if let Some(value) = &self.value {
                item.nest(NFTA_SET_ELEM_DATA, |data| data.bytes(NFTA_DATA_VALUE, value));
            }
            if self.end != self.key {
                item.nest(NFTA_SET_ELEM_KEY_END, |end| end.bytes(NFTA_DATA_VALUE, &self.end));
            }
        });
    }

    /// Calls `found` with each element in a reply to a request for a set's elements. Skips the catch-all
    /// element (`*` in nft), which has no key.
    pub fn decode_all(reply: &[u8], found: impl FnMut(Self)) {
        listed_elements(reply).filter_map(Self::decode).for_each(found);
    }

    /// Returns `None` for an element without a key.
    fn decode(element: &[u8]) -> Option<Self> {
        let mut key = None;
        let mut end = None;
        let mut verdict = None;
        let mut count = None;
        let mut mapped = None;
        for (field, data) in attributes(element) {
            for (kind, value) in attributes(data) {
                match (field, kind) {
                    (NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE) => key = Some(value.to_vec()),
                    (NFTA_SET_ELEM_KEY_END, NFTA_DATA_VALUE) => end = Some(value.to_vec()),
                    (NFTA_SET_ELEM_DATA, NFTA_DATA_VERDICT) => verdict = Verdict::decode(value),
                    (NFTA_SET_ELEM_DATA, NFTA_DATA_VALUE) => mapped = Some(value.into()),
                    (NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA) => count = Some(Count::decode(value)),
                    _ => {}
                }
            }
        }
        let key = key?;
        let end = end.unwrap_or_else(|| key.clone());
        Some(Self { key, end, verdict, value: mapped, count })
    }
}

/// Returns the attributes of each element in a reply to a request for a set's elements.
pub(crate) fn listed_elements(reply: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lists = attributes_of_type(reply, NFTA_SET_ELEM_LIST_ELEMENTS);
    lists.flat_map(attributes).map(|(_, element)| element)
}

impl Count {
    /// Reads the attributes of a counter. The kernel always sends both as 64-bit numbers. A value that is
    /// missing, or has another length, reads as 0.
    pub fn decode(data: &[u8]) -> Self {
        let number = |kind| attribute(data, kind).and_then(be_u64).unwrap_or(0);
        Self { packets: number(NFTA_COUNTER_PACKETS), bytes: number(NFTA_COUNTER_BYTES) }
    }
}

impl fmt::Debug for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", hex(&self.key), hex(&self.end))?;
        if let Some(value) = &self.value {
            write!(f, ": {}", hex(value))?;
        }
        if let Some(verdict) = &self.verdict {
            write!(f, ": {verdict:?}")?;
        }
        Ok(())
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests;
