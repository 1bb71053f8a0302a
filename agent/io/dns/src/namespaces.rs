//! Finds the namespace of the container behind a DNS name.
//!
//! A container's identity names its namespace. But names and identities travel apart, and agents of 0.2.0
//! list no identities without a folder of policies. The name that Compose gives a container,
//! `PROJECT-SERVICE-NUMBER`, then stands in.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_proto::identity::{COMPOSE_SERVICE, Identified, IdentityTable};
use weave_proto::peer::directory::{Directory, Entries, NameEntry};

/// Returns the namespace of an entry of `entries`. `None` if it is unknown, or if the name belongs to no
/// container.
pub(crate) fn namespace_of(
    entry: &NameEntry,
    entries: &Entries,
    identities: &IdentityTable,
) -> Option<String> {
    if entry.container.is_empty() {
        return None;
    }
    if let Identified::Known(identity) = identities.of(entry.address) {
        // The identity may be that of another holder of the address. A container of Compose always has its
        // own name in DNS.
        let is_same_container = !identity.labels.contains_key(COMPOSE_SERVICE)
            || identity.name == entry.container
            || has_name(entries, entry.address, &identity.name.to_ascii_lowercase());
        if is_same_container {
            return Some(identity.namespace.clone());
        }
    }
    let mut of_container = entries.names.iter().filter(|other| other.address == entry.address);
    of_container.find_map(|other| compose_project(other, entries)).map(|project| project.replace('_', "-"))
}

/// Returns a name that containers of several namespaces have, if there is one.
pub fn shared_service(directory: &Directory, identities: &IdentityTable) -> Option<String> {
    let mut first_namespaces = BTreeMap::new();
    for entries in directory.values().map(|peer| &peer.listing.entries) {
        for entry in &entries.names {
            let Some(namespace) = namespace_of(entry, entries, identities) else { continue };
            let first = first_namespaces.entry(&entry.name).or_insert_with(|| namespace.clone());
            if *first != namespace {
                return Some(entry.name.clone());
            }
        }
    }
    None
}

/// Returns the project in a name such as `shop-db-1` or `shop_db_1`, if the same address also has the name of
/// the service.
fn compose_project<'a>(entry: &'a NameEntry, entries: &Entries) -> Option<&'a str> {
    let (rest, number) = entry.name.rsplit_once(['-', '_'])?;
    number.parse::<u32>().ok()?;
    let mut separators = rest.match_indices(['-', '_']).map(|(index, _)| index);
    let index = separators.find(|index| has_name(entries, entry.address, &rest[index + 1..]))?;
    Some(&rest[..index])
}

fn has_name(entries: &Entries, address: IpAddr, name: &str) -> bool {
    entries.named(name).any(|entry| entry.address == address)
}
