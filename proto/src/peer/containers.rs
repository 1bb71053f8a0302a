//! What a host lists about its containers: their [records](crate::containers), and its other DNS names.
//!
//! A listing is a set of *items*, each a text in JSON. Peers pass these texts on unchanged, so the owner's signature
//! also covers the fields that they do not know. They send only the items in which two versions differ.

use std::cmp::Ordering;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::directory::{Content, Difference};
use crate::containers::Item;

/// The most bytes that the labels and the published ports of all containers of a node take as JSON. With it, the longest
/// listing fits into a frame.
pub const MAX_DETAIL_BYTES: usize = 3 * 1024 * 1024;
/// An item counts as one more entry of a directory for so many bytes.
const BYTES_PER_ENTRY: usize = 256;

/// The listing of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerListing {
    /// Increases with each change since the agent's start. It begins at 1, so a host without containers has a listing, too.
    pub serial: u64,
    /// In ascending order.
    pub items: Vec<ListedItem>,
}

/// An item with its text, by which it is compared and encoded. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ListedItem(Arc<(Box<str>, Item)>);

impl ListedItem {
    /// Returns the item.
    pub fn item(&self) -> &Item {
        &self.0.1
    }

    /// Returns its JSON.
    pub fn text(&self) -> &str {
        &self.0.0
    }
}

impl From<Item> for ListedItem {
    #[expect(clippy::expect_used, reason = "all keys are strings, so JSON can represent each item")]
    fn from(item: Item) -> Self {
        Self(Arc::new((serde_json::to_string(&item).expect("an item can be encoded").into(), item)))
    }
}

impl Ord for ListedItem {
    fn cmp(&self, other: &Self) -> Ordering {
        if Arc::ptr_eq(&self.0, &other.0) { Ordering::Equal } else { self.text().cmp(other.text()) }
    }
}

impl PartialOrd for ListedItem {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ListedItem {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ListedItem {}

impl Serialize for ListedItem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.text())
    }
}

impl<'de> Deserialize<'de> for ListedItem {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let item = serde_json::from_str(&text).map_err(serde::de::Error::custom)?;
        Ok(Self(Arc::new((text.into(), item))))
    }
}

/// Returns the items that only `first` has, with their positions. Both lists are in ascending order.
pub fn only_in<'a>(
    first: &'a [ListedItem],
    second: &'a [ListedItem],
) -> impl Iterator<Item = (usize, &'a ListedItem)> {
    let mut others = second.iter().peekable();
    first.iter().enumerate().filter(move |&(_, item)| {
        while others.next_if(|&other| other < item).is_some() {}
        others.peek() != Some(&item)
    })
}

impl Content for ContainerListing {
    const PURPOSE: &str = "weave containers";
    const HAS_DIFFERENCES: bool = true;

    fn count(&self) -> usize {
        self.items.iter().map(|item| 1 + item.text().len() / BYTES_PER_ENTRY).sum()
    }

    fn is_valid(&self) -> bool {
        self.items.is_sorted_by(|first, second| first < second)
            && self.items.iter().all(|listed| listed.item().is_valid())
    }

    fn difference_from(&self, base: &Self) -> Difference<Self> {
        let items = only_in(&self.items, &base.items).map(|(_, item)| item.clone()).collect();
        let removed = only_in(&base.items, &self.items).map(|(position, _)| position as u32).collect();
        Difference { removed, added: Self { serial: self.serial, items } }
    }

    fn with_difference(&self, Difference { removed, added }: Difference<Self>) -> Self {
        let kept = (0..).zip(&self.items).filter(|(position, _)| removed.binary_search(position).is_err());
        let mut items = Vec::from_iter(kept.map(|(_, item)| item.clone()).chain(added.items));
        items.sort();
        items.dedup();
        Self { serial: added.serial, items }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;
    use crate::containers::DnsName;

    fn listing(serial: u64, numbers: &BTreeSet<u8>) -> ContainerListing {
        let name = |&last| Item::Name(DnsName { name: "db".into(), address: [10, 32, 0, last].into() });
        let items = BTreeSet::from_iter(numbers.iter().map(name).map(ListedItem::from));
        ContainerListing { serial, items: items.into_iter().collect() }
    }

    proptest! {
        #[test]
        fn difference_has_only_the_changes_and_gives_the_listing(
            old in btree_set(0..20_u8, 0..20),
            new in btree_set(0..20_u8, 0..20),
        ) {
            let (base, next) = (listing(1, &old), listing(2, &new));
            let difference = next.difference_from(&base);
            prop_assert_eq!(difference.added.items.len(), (&new - &old).len());
            prop_assert_eq!(base.with_difference(difference), next);
        }
    }

    #[test]
    fn fields_and_items_of_a_later_version_are_passed_on() {
        for text in [r#"{"type":"container","id":"4f2a","colour":"red"}"#, r#"{"type":"volume","size":7}"#] {
            let encoded = serde_json::Value::from(text);
            let listed: ListedItem = serde_json::from_value(encoded.clone()).unwrap();
            assert!(listed.item().is_valid());
            assert_eq!(serde_json::to_value(&listed).unwrap(), encoded);
        }
    }
}
