//! Tables, chains, rules, sets and counters as netlink messages describe them, and their comparison with the
//! kernel's.

use std::collections::BTreeMap;

use crate::message::{attribute, attributes, flagged_attributes};
use crate::uapi::{
    NFPROTO_BRIDGE, NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NFPROTO_NETDEV, NFTA_CHAIN_NAME, NFTA_OBJ_NAME,
    NFTA_RULE_CHAIN, NFTA_SET_ELEM_LIST_SET, NFTA_SET_NAME, NFTA_TABLE_NAME, NLA_F_NESTED,
};

/// The attribute with the name of an object's table. `NFTA_CHAIN_TABLE`, `NFTA_RULE_TABLE`, `NFTA_SET_TABLE`,
/// `NFTA_SET_ELEM_LIST_TABLE` and `NFTA_OBJ_TABLE` have the same value.
pub(crate) const TABLE_NAME: u16 = NFTA_TABLE_NAME;

/// Types of messages that create or list an object (`NFT_MSG_NEW…`).
#[expect(missing_docs, reason = "the names are those of nftables")]
pub mod kind {
    use crate::uapi;

    /// The netfilter subsystem nf_tables.
    pub const SUBSYSTEM: u16 = uapi::NFNL_SUBSYS_NFTABLES << 8;
    pub const TABLE: u16 = SUBSYSTEM | uapi::NFT_MSG_NEWTABLE;
    pub const CHAIN: u16 = SUBSYSTEM | uapi::NFT_MSG_NEWCHAIN;
    pub const RULE: u16 = SUBSYSTEM | uapi::NFT_MSG_NEWRULE;
    /// A set or map.
    pub const SET: u16 = SUBSYSTEM | uapi::NFT_MSG_NEWSET;
    pub const ELEMENTS: u16 = SUBSYSTEM | uapi::NFT_MSG_NEWSETELEM;
    /// A counter (or another object with a name).
    pub const COUNTER: u16 = SUBSYSTEM | uapi::NFT_MSG_NEWOBJ;
}

/// A table, or an object in a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The kernel's number of the table family.
    pub table_family: u8,
    /// The type of its messages, one of [`kind`].
    pub kind: u16,
    /// Its attributes. The kernel adds others, such as handles.
    pub attributes: Vec<u8>,
}

impl Object {
    /// Returns the value of an attribute.
    pub fn value(&self, wanted: u16) -> Option<&[u8]> {
        attribute(&self.attributes, wanted)
    }

    /// Returns the text of an attribute. Empty if it is missing or is not UTF-8, as the name of another
    /// program's object may be. No object has an empty name, so the result then equals no name.
    pub fn text(&self, wanted: u16) -> &str {
        let value = self.value(wanted).unwrap_or_default();
        std::str::from_utf8(value).unwrap_or_default().trim_end_matches('\0')
    }

    /// Returns the object's name, or the chain's name for a rule.
    pub fn name(&self) -> &str {
        self.text(match self.kind {
            kind::TABLE => NFTA_TABLE_NAME,
            kind::CHAIN => NFTA_CHAIN_NAME,
            kind::RULE => NFTA_RULE_CHAIN,
            kind::SET => NFTA_SET_NAME,
            kind::ELEMENTS => NFTA_SET_ELEM_LIST_SET,
            _ => NFTA_OBJ_NAME,
        })
    }

    pub(crate) const fn table_family_name(&self) -> &'static str {
        match self.table_family {
            NFPROTO_INET => "inet",
            NFPROTO_IPV4 => "ip",
            NFPROTO_NETDEV => "netdev",
            NFPROTO_BRIDGE => "bridge",
            NFPROTO_IPV6 => "ip6",
            _ => "other",
        }
    }

    /// Returns whether `found`, as the kernel lists it, has all attributes of this object. It may have more.
    /// The table family and the kind are not compared.
    pub fn is_covered_by(&self, found: &Self) -> bool {
        is_covered(&self.attributes, &found.attributes)
    }
}

impl std::fmt::Display for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let what = match self.kind {
            kind::TABLE => "table",
            kind::CHAIN => "chain",
            kind::RULE => "rule in chain",
            kind::SET => "set",
            kind::ELEMENTS => "elements of set",
            _ => "counter",
        };
        write!(f, "{what} {} {}", self.table_family_name(), self.text(TABLE_NAME))?;
        if self.kind == kind::TABLE { Ok(()) } else { write!(f, " {}", self.name()) }
    }
}

/// Returns the first missing, changed or obsolete object. `None` if the kernel has exactly the desired ones.
///
/// Each list must have at most one table per table family.
pub fn difference<'a>(desired: &'a [Object], found: &'a [Object]) -> Option<&'a Object> {
    let desired_groups = grouped(desired);
    let found_groups = grouped(found);
    for (key, group) in &desired_groups {
        let in_kernel = found_groups.get(key).map(Vec::as_slice).unwrap_or_default();
        for (position, &object) in group.iter().enumerate() {
            if !in_kernel.get(position).is_some_and(|other| object.is_covered_by(other)) {
                return Some(object);
            }
        }
    }

    // If the kernel has more objects in a group than are desired, the first extra one is obsolete.
    for (key, group) in &found_groups {
        let desired_len = desired_groups.get(key).map_or(0, Vec::len);
        if let Some(&obsolete) = group.get(desired_len) {
            return Some(obsolete);
        }
    }
    None
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'a> {
    table_family: u8,
    kind: u16,
    name: &'a str,
}

/// Groups objects by table family, type and name. The order matters only for rules of the same chain.
fn grouped(objects: &[Object]) -> BTreeMap<GroupKey<'_>, Vec<&Object>> {
    let mut groups: BTreeMap<_, Vec<&Object>> = BTreeMap::new();
    for object in objects {
        let key = GroupKey { table_family: object.table_family, kind: object.kind, name: object.name() };
        groups.entry(key).or_default().push(object);
    }
    groups
}

/// Returns whether `found` has each attribute of `desired` with the same value. It may have more, because
/// later kernels report more. A repeated attribute is a list, whose length must be equal. A missing attribute
/// equals zero, because the kernel omits some that are zero, such as the flags of a set.
fn is_covered(desired: &[u8], found: &[u8]) -> bool {
    let mut found_values = BTreeMap::<u16, Vec<&[u8]>>::new();
    for (kind, value) in attributes(found) {
        found_values.entry(kind).or_default().push(value);
    }

    // The n-th desired attribute of a type is compared with the n-th found one.
    let mut counts = BTreeMap::<u16, usize>::new();
    for (flagged_kind, value) in flagged_attributes(desired) {
        let kind = flagged_kind & !NLA_F_NESTED;
        let is_nested = flagged_kind & NLA_F_NESTED != 0;
        let count = counts.entry(kind).or_default();
        let is_same = match found_values.get(&kind).and_then(|values| values.get(*count)) {
            Some(other) if is_nested => is_covered(value, other),
            Some(other) => value == *other,
            None => value.iter().all(|&byte| byte == 0),
        };
        if !is_same {
            return false;
        }
        *count += 1;
    }

    // A list must have no further items, such as an additional expression in a rule.
    counts.iter().all(|(kind, &count)| found_values.get(kind).map_or(0, Vec::len) <= count)
}
