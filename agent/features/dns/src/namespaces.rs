//! Finds the namespace of the container behind a DNS name.
//!
//! A container's [identity](weave_proto::identity) has its namespace. But a DNS name can arrive before the
//! identity. The namespace is then derived from the name that Compose gives a container,
//! `PROJECT-SERVICE-NUMBER`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_proto::identity::{COMPOSE_SERVICE, Identified, IdentityTable};
use weave_proto::peer::directory::{Directory, Entries, NameEntry};

/// What joins the parts of a container's name: a hyphen since version 2 of Compose, and an underscore before.
const COMPOSE_SEPARATORS: [char; 2] = ['-', '_'];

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
        // Addresses are reused, so the identity may belong to another container. Only an identity from
        // Compose can be checked, because such a container always has its own name in DNS.
        let is_same_container = !identity.labels.contains_key(COMPOSE_SERVICE)
            || identity.name == entry.container
            || has_name(entries, entry.address, &identity.name.to_ascii_lowercase());
        if is_same_container {
            return Some(identity.namespace.clone());
        }
    }
    namespace_from_names(entry.address, entries)
}

/// Returns the namespace that follows from the name which Compose has given the container at `address`.
fn namespace_from_names(address: IpAddr, entries: &Entries) -> Option<String> {
    let mut names = entries.names.iter().filter(|entry| entry.address == address);
    let project = names.find_map(|entry| compose_project(entry, entries))?;
    // Unlike a project, a namespace has no underscores.
    Some(project.replace('_', "-"))
}

/// Returns a name that containers of several namespaces have, if there is one.
pub fn name_in_several_namespaces(directory: &Directory, identities: &IdentityTable) -> Option<String> {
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
    let (project_and_service, number) = entry.name.rsplit_once(COMPOSE_SEPARATORS)?;
    if number.parse::<u32>().is_err() {
        return None;
    }

    // Both the project and the service may contain separators, so try each.
    for (index, separator) in project_and_service.match_indices(COMPOSE_SEPARATORS) {
        let service = &project_and_service[index + separator.len()..];
        if has_name(entries, entry.address, service) {
            return Some(&project_and_service[..index]);
        }
    }
    None
}

fn has_name(entries: &Entries, address: IpAddr, name: &str) -> bool {
    entries.named(name).any(|entry| entry.address == address)
}
