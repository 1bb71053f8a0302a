//! Converts between the records of containers and the two listings in which 0.7.0 has them.
//!
//! That version has one entry per address, with the container's networks among its labels. Its DNS names are in another
//! listing. There, entries with the address 0.0.0.0 stand for the health of a container, or announce a service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use weave_proto::containers::{ContainerAddress, ContainerRecord, DnsName, Health, Item, ServiceName};
use weave_proto::identity::Identity;
use weave_proto::labels::{ContainerLabels, is_valid_name};
use weave_proto::networks::{
    DEFAULT_NETWORK, MEMBER, Membership, NETWORK_PREFIX, Network, is_network_label, network_labels,
};
use weave_proto::peer::containers::{ContainerListing, ListedItem};
use weave_proto::peer::directory::{MAX_NAMES, NameEntry};
use weave_proto::peer::labels::{LabelledContainer, MAX_CONTAINERS, are_valid_labels};

/// The value of a network's label if the container has another address there than the listed one.
const OTHER_ADDRESS: &str = "other-address";
/// Precedes [`ContainerListing::serial`] in the name of the first entry, which 0.7.0 ignores.
const SERIAL_PREFIX: &str = "serial-";
const SERVICE_SUFFIX: &str = "._service";
/// These follow the last 32 bits of a container's address.
const HEALTH_SUFFIXES: [(Health, &str); 3] = [
    (Health::Unhealthy, ".unhealthy"),
    (Health::Starting, ".starting.unhealthy"),
    (Health::Healthy, ".not.unhealthy"),
];

/// Returns the serial number of the listing from which [`write()`] has made these entries.
pub(super) fn serial(containers: &[LabelledContainer]) -> Option<u64> {
    let first = containers.first().filter(|first| first.address.is_unspecified())?;
    first.name.strip_prefix(SERIAL_PREFIX)?.parse().ok()
}

/// Returns the entries of both listings.
pub(super) fn write(listing: &ContainerListing) -> (Vec<LabelledContainer>, Vec<NameEntry>) {
    let mut containers =
        vec![without_address(format!("{SERIAL_PREFIX}{}", listing.serial), ContainerLabels::new())];
    let (mut names, mut marks) = (Vec::new(), Vec::new());
    let entry = |DnsName { name, address }: &DnsName, container: &str| NameEntry {
        name: name.clone(),
        address: *address,
        container: container.to_owned(),
    };
    for listed in &listing.items {
        match listed.item() {
            Item::Container(record) => {
                containers.extend(record.addresses.iter().map(|address| labelled(record, address)));
                names.extend(record.names.iter().map(|name| entry(name, &record.id)));
                for (_, suffix) in HEALTH_SUFFIXES.iter().filter(|(health, _)| record.health == Some(*health))
                {
                    marks.extend(record.addresses.iter().map(|own| health_mark(own.address, suffix)));
                }
            }
            Item::Name(name) => names.push(entry(name, "")),
            Item::Service(ServiceName { name, namespace }) => {
                marks.push(format!("{name}.{namespace}{SERVICE_SUFFIX}"))
            }
            Item::Unknown => {}
        }
    }
    let marks = marks.into_iter().filter(|name| is_valid_name(name));
    names.extend(marks.map(|name| entry(&DnsName { name, address: Ipv4Addr::UNSPECIFIED.into() }, "")));
    names.truncate(MAX_NAMES);
    names.sort_unstable();
    containers.truncate(MAX_CONTAINERS);
    (containers, names)
}

fn health_mark(address: Ipv4Addr, suffix: &str) -> String {
    format!("{:08x}{suffix}", address.to_bits())
}

/// Returns the entry for one address. If its labels exceed the old limits, it has only the networks, or only its own.
fn labelled(record: &ContainerRecord, own: &ContainerAddress) -> LabelledContainer {
    let mut networks = network_labels(&record.networks);
    for (key, value) in &mut networks {
        if key.strip_prefix(NETWORK_PREFIX).is_some_and(|name| name != own.network) {
            OTHER_ADDRESS.clone_into(value);
        }
    }
    if !are_valid_labels(&networks) {
        networks.retain(|_, value| value == MEMBER);
    }
    if let Some(Identity { namespace, name, mut labels }) = record.identity.clone() {
        labels.extend(networks.clone());
        if are_valid_labels(&labels) {
            return LabelledContainer { address: own.address, namespace, name, labels };
        }
    }
    without_address(own.address.to_string(), networks)
}

/// Returns an entry that has no identity. If its name is an address, it lists the networks of that container.
fn without_address(name: String, labels: ContainerLabels) -> LabelledContainer {
    LabelledContainer { address: Ipv4Addr::UNSPECIFIED, namespace: "unlabelled".to_owned(), name, labels }
}

/// Returns the items in both listings, in ascending order. Each address of a container has a record of its own. A name that has
/// arrived before its container is left out.
pub(super) fn read(containers: &[LabelledContainer], names: &[NameEntry]) -> Vec<ListedItem> {
    let mut records = BTreeMap::from_iter(containers.iter().filter_map(record));
    let mut items = Vec::new();
    let mut marks = BTreeSet::new();
    let mut foreign = Vec::new();
    for NameEntry { name, address, container } in names {
        let dns_name = DnsName { name: name.clone(), address: *address };
        if address.is_unspecified() {
            marks.insert(name.as_str());
        } else if container.is_empty() {
            items.push(Item::Name(dns_name));
        } else if let Some(record) = records.get_mut(&last_bits(*address)) {
            record.id.clone_from(container);
            record.names.push(dns_name);
        } else {
            foreign.push((container, dns_name));
        }
    }
    // `weave dns-add` can give a container's name any address.
    for (container, name) in foreign {
        if let Some(record) = records.values_mut().find(|record| record.id == *container) {
            record.names.push(name);
        }
    }

    for (name, namespace) in
        marks.iter().filter_map(|mark| mark.strip_suffix(SERVICE_SUFFIX)?.rsplit_once('.'))
    {
        items.push(Item::Service(ServiceName { name: name.to_owned(), namespace: namespace.to_owned() }));
    }
    for (address, record) in records {
        let marked =
            HEALTH_SUFFIXES.iter().find(|(_, suffix)| marks.contains(health_mark(address, suffix).as_str()));
        items.push(Item::Container(
            ContainerRecord { health: marked.map(|(health, _)| *health), ..record }.into(),
        ));
    }
    BTreeSet::from_iter(items.into_iter().map(ListedItem::from)).into_iter().collect()
}

/// Returns the record for an entry, without its names and its health.
fn record(entry: &LabelledContainer) -> Option<(Ipv4Addr, ContainerRecord)> {
    let LabelledContainer { address, namespace, name, labels } = entry;
    let has_identity = !address.is_unspecified();
    let address = if has_identity { *address } else { name.parse().ok()? };
    let identity = has_identity.then(|| {
        let mut labels = labels.clone();
        labels.retain(|key, _| !is_network_label(key));
        Identity { namespace: namespace.clone(), name: name.clone(), labels }
    });

    let Membership { mut names, is_internal } = labels.into();
    let own =
        labels.iter().find_map(|(key, value)| key.strip_prefix(NETWORK_PREFIX).filter(|_| value == MEMBER));
    // 0.7.0 lists no network for a container whose file it has lost.
    let own = own.unwrap_or(DEFAULT_NETWORK);
    names.insert(own);
    let record = ContainerRecord {
        identity,
        addresses: vec![ContainerAddress { address, network: own.to_owned() }],
        hides_internal_networks: names.len() > 1 && !is_internal,
        networks: names.into_iter().map(|name| Network { name: name.to_owned(), is_internal }).collect(),
        ..ContainerRecord::default()
    };
    Some((address, record))
}

/// Returns the IPv4 address of a container, with which its IPv6 address ends.
const fn last_bits(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => Ipv4Addr::from_bits(address.to_bits() as u32),
    }
}

#[cfg(test)]
mod tests {
    use weave_proto::peer::directory::{Content as _, Entries};
    use weave_proto::peer::labels::NodeLabels;

    use super::*;

    fn db(labels: usize) -> ContainerRecord {
        let address = Ipv4Addr::new(10, 32, 0, 2);
        let labels = (0..labels).map(|number| (format!("label-{number}"), "value".to_owned())).collect();
        let names = ["10.32.0.2", "fd00::a20:2", "192.0.2.7"];
        ContainerRecord {
            id: "4f2a".to_owned(),
            identity: Some(Identity { namespace: "shop".to_owned(), name: "db".to_owned(), labels }),
            addresses: vec![ContainerAddress { address, network: "back".to_owned() }],
            networks: vec![Network { name: "back".to_owned(), is_internal: true }],
            names: names.map(|it| DnsName { name: "db".to_owned(), address: it.parse().unwrap() }).into(),
            health: Some(Health::Starting),
            ..ContainerRecord::default()
        }
    }

    fn listing(record: ContainerRecord) -> ContainerListing {
        let printer = Item::Name(DnsName { name: "printer".to_owned(), address: [192, 0, 2, 9].into() });
        let service = Item::Service(ServiceName { name: "web".to_owned(), namespace: "shop".to_owned() });
        ContainerListing {
            serial: 7,
            items: [Item::Container(record.into()), printer, service].map(Into::into).into(),
        }
    }

    #[test]
    fn listing_survives_both_conversions() {
        let (containers, names) = write(&listing(db(3)));
        assert_eq!((serial(&containers), read(&containers, &names)), (Some(7), listing(db(3)).items));
        for mark in ["0a200002.starting.unhealthy", "web.shop._service"] {
            assert!(names.iter().any(|entry| entry.name == mark), "{mark}");
        }
        assert!(Entries { names, groups: None }.is_valid());
    }

    #[test]
    fn container_beyond_the_old_limits_keeps_its_networks_and_names() {
        let (containers, names) = write(&listing(db(100)));
        assert_eq!(read(&containers, &names), listing(ContainerRecord { identity: None, ..db(0) }).items);
        assert!(NodeLabels { containers, ..NodeLabels::default() }.is_valid());
    }
}
