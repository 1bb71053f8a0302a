//! Decides which addresses a name has for one client. It has no I/O and no clock.
//!
//! A *short name* means only containers that share a network with the client, by their addresses in these networks,
//! and the addresses of `weave dns-add`. The first of these meanings that a name has counts:
//!
//! 1. a [service](crate::services) of the client's own namespace, even if it has no address now
//! 2. the host name of a container in that namespace, or else all containers and addresses with that name
//! 3. `NAME.NAMESPACE`, in any network
//! 4. `HOST.node`
//! 5. the container whose ID begins with these twelve digits, which are also its default host name
//!
//! A name with dots that lacks the domain can be an outside name, so it has a narrower rule:
//! [`Scope::resolve_outside_domain`].

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_proto::PeerName;
use weave_proto::containers::{ContainerRecord, ContainerTable, Identified, Named, ServiceName};
use weave_proto::identity::DEFAULT_NAMESPACE;
use weave_proto::ipv6::to_ipv4;
use weave_proto::labels::CONTAINER_LEN;

use crate::namespaces::namespace_of;
use crate::node_names::{NODES, NodeNames};
use crate::services::Services;

/// Marks a container's host name among its names. It holds only in its namespace, because it is often that
/// of a real host.
pub const HOST_NAME_SUFFIX: &str = "._host";
/// The domain of the containers on podman's own bridges.
const PODMAN_SUFFIX: &str = ".dns.podman";
/// Top-level domains in which programs often use names of two labels. A project `dev` must not take `web.dev`
/// from all others.
const COMMON_DOMAINS: [&str; 10] = ["ai", "app", "co", "com", "dev", "edu", "gov", "io", "net", "org"];

/// The names of the mesh as one client sees them.
pub(crate) struct Scope<'a> {
    pub(crate) client: IpAddr,
    pub(crate) table: &'a ContainerTable,
    /// The peers whose names are not served.
    pub(crate) lost: &'a BTreeSet<PeerName>,
    pub(crate) services: &'a Services,
    /// Whether a policy lets the client out of its internal networks.
    pub(crate) is_allowed_outside: bool,
    pub(crate) nodes: &'a NodeNames,
    /// Whether the agent has just started, so that listings of other peers may be missing.
    pub(crate) is_starting: bool,
}

/// An address of a name, and the namespace of the container that has it.
struct Holder<'a> {
    address: IpAddr,
    namespace: Cow<'a, str>,
    /// Whether the client shares the network of this address.
    is_visible: bool,
}

/// Which containers a lookup finds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    SharedNetworks,
    AllNetworks,
}

/// What a name of the mesh means. A lookup ends at the first meaning that it finds.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Meaning {
    /// At least one address.
    Addresses(BTreeSet<IpAddr>),
    /// A service that has no address now. Its clients must not get the addresses of another namespace.
    ServiceDown,
}

impl Meaning {
    /// Returns `None` for an empty set, so that the lookup continues.
    fn from_addresses(addresses: BTreeSet<IpAddr>) -> Option<Self> {
        if addresses.is_empty() { None } else { Some(Self::Addresses(addresses)) }
    }

    pub(crate) fn into_addresses(self) -> BTreeSet<IpAddr> {
        match self {
            Self::Addresses(addresses) => addresses,
            Self::ServiceDown => BTreeSet::new(),
        }
    }
}

impl Scope<'_> {
    /// Resolves a name that is relative to the containers' domain. `None` if the mesh does not have it.
    pub(crate) fn resolve_in_domain(&self, name: &str) -> Option<Meaning> {
        let own = self
            .client_project()
            .and_then(|namespace| self.by_service(name, &namespace, Reach::SharedNetworks));
        own.or_else(|| self.by_host_name(name))
            .or_else(|| {
                Meaning::from_addresses(self.addresses_in_all_namespaces(name, Reach::SharedNetworks))
            })
            .or_else(|| self.by_qualified_name(name))
            .or_else(|| self.by_id(name))
    }

    /// Resolves a name with dots that was asked for without the domain. `None` if it is an outside name.
    ///
    /// A container's name hides an outside name only from its own namespace, and only while it runs.
    pub(crate) fn resolve_outside_domain(&self, name: &str) -> Option<Meaning> {
        self.by_container_name(name)
            .or_else(|| self.by_host_name(name))
            .or_else(|| self.by_qualified_name_unless_public(name))
            .or_else(|| self.resolve_in_domain(name.strip_suffix(PODMAN_SUFFIX)?))
            .or_else(|| self.by_name_and_network(name))
    }

    /// Looks up a service of a namespace, whether it runs or not.
    fn by_service(&self, name: &str, namespace: &str, reach: Reach) -> Option<Meaning> {
        if let Some(running) = Meaning::from_addresses(addresses_in(self.holders(name), namespace, reach)) {
            return Some(running);
        }
        if !self.services.contains(name, namespace) && !self.is_announced(name, namespace) {
            return None;
        }
        // With `weave dns-add`, the operator can name a successor for a service that has left the namespace.
        let successors = self.addresses_in_all_namespaces(&format!("{name}.{namespace}"), Reach::AllNetworks);
        Some(Meaning::from_addresses(successors).unwrap_or(Meaning::ServiceDown))
    }

    /// Looks up the name of a running container in the client's namespace.
    fn by_container_name(&self, name: &str) -> Option<Meaning> {
        Meaning::from_addresses(self.addresses_in_client_namespace(name))
    }

    /// Looks up a host name in the client's namespace. Containers there with the same name count, too.
    fn by_host_name(&self, name: &str) -> Option<Meaning> {
        let mut addresses = self.addresses_in_client_namespace(&format!("{name}{HOST_NAME_SUFFIX}"));
        if addresses.is_empty() {
            return None;
        }
        addresses.extend(self.addresses_in_client_namespace(name));
        Some(Meaning::Addresses(addresses))
    }

    /// Looks up `NAME.NETWORK`, if the client is in that network. Both parts may have dots.
    fn by_name_and_network(&self, name: &str) -> Option<Meaning> {
        self.table.record_at(self.client)?.networks.iter().map(|network| network.name.as_str()).find_map(
            |network| {
                let first = name.strip_suffix(network.to_ascii_lowercase().as_str())?.strip_suffix('.')?;
                let network_of =
                    |address| self.table.record_at(address)?.network_of(to_ipv4(self.table.ipv6, address));
                let mut addresses = self.addresses_in_all_namespaces(first, Reach::SharedNetworks);
                addresses.retain(|&address| network_of(address) == Some(network));
                // A container whose networks are unknown counts only in the client's namespace.
                let own = self.by_host_name(first).or_else(|| self.by_container_name(first));
                let own = own.map(Meaning::into_addresses).unwrap_or_default();
                addresses
                    .extend(own.into_iter().filter(|&it| network_of(it).is_none_or(|own| own == network)));
                Meaning::from_addresses(addresses)
            },
        )
    }

    /// Looks up `NAME.NAMESPACE` or `HOST.node`.
    fn by_qualified_name(&self, name: &str) -> Option<Meaning> {
        let (first, last) = name.rsplit_once('.')?;
        // The client may use the name of a Compose project. Its namespace has hyphens for the underscores.
        let service = self.by_service(first, &last.replace('_', "-"), Reach::AllNetworks);
        if service.is_some() || last != NODES {
            return service;
        }
        let nodes = self.nodes.iter().filter(|(_, node)| *node == name);
        Meaning::from_addresses(nodes.map(|(&address, _)| address).collect())
    }

    /// Like [`Self::by_qualified_name`], but skips names that are probably public: those of more than two
    /// labels, and those in one of the [`COMMON_DOMAINS`] that is not the client's namespace.
    fn by_qualified_name_unless_public(&self, name: &str) -> Option<Meaning> {
        let (first, last) = name.rsplit_once('.')?;
        if first.contains('.') {
            return None;
        }
        let meaning = self.by_qualified_name(name)?;
        if COMMON_DOMAINS.contains(&last) && self.client_namespace().as_deref() != Some(last) {
            return None;
        }
        Some(meaning)
    }

    /// Looks up the first digits of a container's ID.
    fn by_id(&self, id: &str) -> Option<Meaning> {
        if id.len() != CONTAINER_LEN || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let own = self
            .names()
            .map(|(_, named)| named)
            .filter(|named| named.record.as_ref().is_some_and(|it| it.id == id));
        Meaning::from_addresses(
            own.filter(|named| self.is_visible(named)).map(|named| named.address).collect(),
        )
    }

    /// Returns whether the addresses of a name depend on something that the agent expects to learn in a
    /// moment.
    pub(crate) fn must_wait(&self, name: &str) -> bool {
        let name = name.strip_suffix(PODMAN_SUFFIX).unwrap_or(name);
        // Until the agent has read its containers, the client may be in any network, even an internal one.
        if self.table.is_starting {
            return true;
        }
        match self.table.identity_at(self.client) {
            Identified::Pending => self.depends_on_client_namespace(name),
            Identified::Unknown => {
                self.is_ambiguous_for_unreported_client(name) || self.may_be_in_missing_listing(name)
            }
            Identified::Known(_) => self.may_be_in_missing_listing(name),
        }
    }

    /// Returns whether a name may be `NAME.NETWORK` for a client that its runtime has not reported yet.
    pub(crate) fn needs_networks(&self, name: &str) -> bool {
        let Some((first, last)) = name.rsplit_once('.') else { return false };
        self.table.identity_at(self.client) == Identified::Pending
            && !COMMON_DOMAINS.contains(&last)
            && self.has_holder(first)
            && self.resolve_outside_domain(name).is_none()
    }

    /// Returns whether clients of different namespaces get different answers. Services, host names and
    /// containers' names with dots each have a meaning of their own in their namespace.
    fn depends_on_client_namespace(&self, name: &str) -> bool {
        self.is_namespaced(name)
            || self.has_holder(&format!("{name}{HOST_NAME_SUFFIX}"))
            || (name.contains('.') && self.has_holder(name))
    }

    /// Returns whether several namespaces have this service, and nothing shows which one is the client's.
    ///
    /// Docker starts containers before its API answers. The node and the containers of podman have names
    /// without it.
    fn is_ambiguous_for_unreported_client(&self, name: &str) -> bool {
        self.services.namespace_count(name) > 1
            && !self.is_node()
            && self.client_record().is_none_or(|client| client.names.is_empty())
    }

    /// Returns whether the client's own service may run on a peer whose listing has not arrived yet.
    fn may_be_in_missing_listing(&self, name: &str) -> bool {
        self.is_starting && self.is_namespaced(name) && self.is_missing_in_own_namespace(name)
    }

    /// Returns whether a namespace other than `default` has this name.
    fn is_namespaced(&self, name: &str) -> bool {
        self.services.namespace_count(name) > 0
            || self.holders(name).iter().any(|holder| holder.namespace != DEFAULT_NAMESPACE)
    }

    /// Returns true if the client has a project, and the name has no address there.
    fn is_missing_in_own_namespace(&self, name: &str) -> bool {
        let Some(namespace) = self.client_project() else { return false };
        matches!(self.by_service(name, &namespace, Reach::AllNetworks), None | Some(Meaning::ServiceDown))
    }

    /// Returns the client's namespace unless it is `default`, which has no services.
    fn client_project(&self) -> Option<Cow<'_, str>> {
        self.client_namespace().filter(|namespace| namespace != DEFAULT_NAMESPACE)
    }

    /// Returns the namespace that the client's runtime has reported, or else the project that its names
    /// show. `None` if neither is known.
    fn client_namespace(&self) -> Option<Cow<'_, str>> {
        namespace_of(self.client_record()?)
    }

    fn client_record(&self) -> Option<&ContainerRecord> {
        self.table.record_at(self.client)
    }

    fn is_node(&self) -> bool {
        self.nodes.contains_key(&self.client)
    }

    fn is_announced(&self, name: &str, namespace: &str) -> bool {
        let nodes = self
            .table
            .services()
            .get(&ServiceName { name: name.to_owned(), namespace: namespace.to_owned() });
        nodes.is_some_and(|nodes| nodes.iter().any(|node| !self.lost.contains(node)))
    }

    /// Returns the running containers with a name in the client's namespace, which may be `default`.
    fn addresses_in_client_namespace(&self, name: &str) -> BTreeSet<IpAddr> {
        match self.client_namespace() {
            Some(namespace) => addresses_in(self.holders(name), &namespace, Reach::SharedNetworks),
            None => BTreeSet::new(),
        }
    }

    fn addresses_in_all_namespaces(&self, name: &str, reach: Reach) -> BTreeSet<IpAddr> {
        let found = self.named(name).filter(|named| reach == Reach::AllNetworks || self.is_visible(named));
        found.map(|named| named.address).collect()
    }

    fn named(&self, name: &str) -> impl Iterator<Item = &Named> {
        self.table.named(name).iter().filter(|named| !self.lost.contains(&named.peer))
    }

    /// Returns each address of each name that is served.
    pub(crate) fn names(&self) -> impl Iterator<Item = (&str, &Named)> {
        self.table.names().filter(|(_, named)| !self.lost.contains(&named.peer))
    }

    /// Returns whether an address is in a network of the client, or belongs to no container. A node is in all networks.
    fn is_visible(&self, named: &Named) -> bool {
        let (Some(client), Some(holder)) = (self.client_record(), &named.record) else { return true };
        match holder.network_of(to_ipv4(self.table.ipv6, named.address)) {
            Some(network) => client.is_in(network),
            // `weave dns-add` can give a container's name any address.
            None => holder.networks.iter().any(|network| client.is_in(&network.name)),
        }
    }

    /// Returns whether the client's queries must not leave the mesh, because it has only internal networks.
    pub(crate) fn is_confined(&self) -> bool {
        !self.is_allowed_outside && self.client_record().is_some_and(ContainerRecord::is_internal)
    }

    fn has_holder(&self, name: &str) -> bool {
        !self.holders(name).is_empty()
    }

    /// Returns the addresses of a name whose namespaces are known, each with its namespace.
    fn holders(&self, name: &str) -> Vec<Holder<'_>> {
        let holders = self.named(name).filter_map(|named| {
            let namespace = namespace_of(named.record.as_ref()?)?;
            Some(Holder { address: named.address, namespace, is_visible: self.is_visible(named) })
        });
        holders.collect()
    }
}

fn addresses_in(holders: Vec<Holder<'_>>, namespace: &str, reach: Reach) -> BTreeSet<IpAddr> {
    let found = holders.into_iter().filter(|holder| holder.is_visible || reach == Reach::AllNetworks);
    found.filter(|holder| holder.namespace == namespace).map(|holder| holder.address).collect()
}

#[cfg(test)]
pub(crate) mod tests;
