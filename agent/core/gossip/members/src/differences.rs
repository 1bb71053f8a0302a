//! Turns the values of a member list into a map of texts by key, and compares them.
//!
//! The operator sets values in this form, and reads them so in the log and in the warnings about lost
//! changes. The settings are such texts already. As in `weave set`, an empty value means that a key is not
//! set.

use std::collections::BTreeSet;

use weave_proto::name::bytes_to_hex;
use weave_proto::peer::members::{MemberList, Stamp};

use crate::merge::Values;

/// The keys that [`values`] adds to the settings. The journal stores them, so they cannot change.
pub(crate) const POLICIES: &str = "policies";
pub(crate) const LOCKED: &str = "locked";

/// The hexadecimal digits of the policies' hash that logs and warnings show.
const SHORT_HASH_LEN: usize = 8;

/// Returns the settings of a list, with its policies and its lock as two more keys.
pub(crate) fn values(list: &MemberList) -> Values {
    let mut values = list.settings.value.clone();
    values.insert(LOCKED.to_owned(), list.locked.value.to_string());
    if let Some(hash) = list.policies.value {
        let mut short_hash = bytes_to_hex(&hash.0);
        short_hash.truncate(SHORT_HASH_LEN);
        values.insert(POLICIES.to_owned(), short_hash);
    }
    values
}

/// Returns the stamp of a key of [`values`]. All settings share one.
pub(crate) fn stamp_of(list: &MemberList, key: &str) -> Stamp {
    match key {
        POLICIES => list.policies.stamp,
        LOCKED => list.locked.stamp,
        _ => list.settings.stamp,
    }
}

/// Returns the value of a key. It is empty if the key is not set.
pub(crate) fn value_or_empty<'a>(values: &'a Values, key: &str) -> &'a str {
    values.get(key).map_or("", String::as_str)
}

/// Returns the keys that have another value in `other`, or that only one side has.
pub(crate) fn differing_keys<'a>(one: &'a Values, other: &'a Values) -> BTreeSet<&'a String> {
    one.keys().chain(other.keys()).filter(|key| one.get(*key) != other.get(*key)).collect()
}
