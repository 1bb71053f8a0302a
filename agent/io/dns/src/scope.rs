//! Decides which addresses a name has for one client. It has no I/O and no clock.
//!
//! The first of these meanings that a name has counts:
//!
//! 1. a [service](crate::services) of the client's own namespace, even if it has no address now
//! 2. the host name of a container in that namespace, or else all containers and addresses with that name
//! 3. `NAME.NAMESPACE`
//! 4. `HOST.node`
//! 5. the container whose ID begins with these twelve digits, which are also its default host name
//!
//! A name with dots that lacks the domain can be an outside name, so it has a narrower rule:
//! [`Scope::dotted`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_proto::identity::{DEFAULT_NAMESPACE, Identified, IdentityTable};
use weave_proto::peer::directory::{CONTAINER_LEN, Entries, Listing, NameEntry};

use crate::namespaces::namespace_of;
use crate::node_names::{NODES, NodeNames};
use crate::services::{Services, announcement_name, is_announcement};

/// Marks a container's host name in the directory. It holds only in its namespace, because it is often that
/// of a real host.
pub const HOST_NAME_SUFFIX: &str = "._host";
/// The domain of the containers on podman's own bridges.
const PODMAN_SUFFIX: &str = ".dns.podman";
/// Follows the project in the name of Compose's default network. Docker answers `NAME.NETWORK`.
const DEFAULT_NETWORK_SUFFIX: &str = "_default";
/// Top-level domains in which programs often use names of two labels. A project `dev` must not take `web.dev`
/// from all others.
const COMMON_DOMAINS: [&str; 10] = ["ai", "app", "co", "com", "dev", "edu", "gov", "io", "net", "org"];

/// The names of the networks of weave that each container of Docker on this node is in, by its addresses.
pub type ClientNetworks = BTreeMap<IpAddr, BTreeSet<String>>;

/// The names of the mesh as one client sees them.
pub(crate) struct Scope<'a> {
    pub(crate) client: IpAddr,
    /// The listings of the live peers.
    pub(crate) listings: &'a [&'a Listing],
    pub(crate) identities: &'a IdentityTable,
    pub(crate) services: &'a Services,
    pub(crate) networks: &'a ClientNetworks,
    pub(crate) nodes: &'a NodeNames,
    /// Whether the agent has just started, so that listings of other peers may be missing.
    pub(crate) is_starting: bool,
}

/// An address of a name, and the namespace of the container that has it.
struct Holder {
    address: IpAddr,
    namespace: String,
}

impl Scope<'_> {
    /// Returns the addresses of a name without the domain. `None` if the mesh does not have the name.
    pub(crate) fn addresses(&self, name: &str) -> Option<BTreeSet<IpAddr>> {
        let own = self.client_namespace().and_then(|namespace| self.in_namespace(name, &namespace));
        own.or_else(|| self.by_host_name(name))
            .or_else(|| non_empty(self.in_all_namespaces(name)))
            .or_else(|| self.qualified(name))
            .or_else(|| self.by_id(name))
    }

    /// Returns the addresses of a name with dots that was asked for without the domain. `None` if it is an
    /// outside name.
    ///
    /// A container's name hides an outside name only from its own namespace, and only while it runs.
    pub(crate) fn dotted(&self, name: &str) -> Option<BTreeSet<IpAddr>> {
        self.among_own(name)
            .or_else(|| self.by_host_name(name))
            .or_else(|| self.short_qualified(name))
            .or_else(|| self.qualified(name.strip_suffix(DEFAULT_NETWORK_SUFFIX)?))
            .or_else(|| self.addresses(name.strip_suffix(PODMAN_SUFFIX)?))
            .or_else(|| self.in_own_network(name))
    }

    /// Returns the addresses of `NAME.NETWORK` in the client's namespace, if the client is in that network.
    /// Both parts may have dots.
    fn in_own_network(&self, name: &str) -> Option<BTreeSet<IpAddr>> {
        self.networks.get(&self.client)?.iter().find_map(|network| {
            let first = name.strip_suffix(network.to_ascii_lowercase().as_str())?.strip_suffix('.')?;
            self.by_host_name(first).or_else(|| self.among_own(first))
        })
    }

    /// Returns whether a name may be `NAME.NETWORK` for a client that its runtime has not reported yet.
    pub(crate) fn needs_networks(&self, name: &str) -> bool {
        let Some((first, last)) = name.rsplit_once('.') else { return false };
        self.identities.of(self.client) == Identified::Pending
            && !COMMON_DOMAINS.contains(&last)
            && !self.holders(first).is_empty()
            && self.dotted(name).is_none()
    }

    /// Returns the running containers with a name in the client's namespace, which may be `default`.
    fn among_own(&self, name: &str) -> Option<BTreeSet<IpAddr>> {
        let holders = self.holders(name);
        if holders.is_empty() {
            return None;
        }
        let namespace = match self.identities.namespace_of(self.client) {
            Some(namespace) => namespace.to_owned(),
            None => self.client_namespace()?,
        };
        non_empty(addresses_in(holders, &namespace))
    }

    fn by_host_name(&self, name: &str) -> Option<BTreeSet<IpAddr>> {
        let mut addresses = self.among_own(&format!("{name}{HOST_NAME_SUFFIX}"))?;
        addresses.extend(self.among_own(name).unwrap_or_default());
        Some(addresses)
    }

    fn by_id(&self, id: &str) -> Option<BTreeSet<IpAddr>> {
        if id.len() != CONTAINER_LEN || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let entries = self.listings.iter().flat_map(|listing| &listing.entries.names);
        non_empty(entries.filter(|entry| entry.container == id).map(|entry| entry.address).collect())
    }

    /// Returns the addresses of a name of two labels that was asked for without the domain. `None` if it is
    /// an outside name.
    fn short_qualified(&self, name: &str) -> Option<BTreeSet<IpAddr>> {
        let (first, last) = name.rsplit_once('.')?;
        if first.contains('.') {
            return None;
        }
        let addresses = self.qualified(name)?;
        if COMMON_DOMAINS.contains(&last) && self.client_namespace().as_deref() != Some(last) {
            return None;
        }
        Some(addresses)
    }

    /// Returns the addresses of `NAME.NAMESPACE` or `HOST.node`. `None` for other names.
    fn qualified(&self, name: &str) -> Option<BTreeSet<IpAddr>> {
        let (first, last) = name.rsplit_once('.')?;
        let containers = self.in_namespace(first, &last.replace('_', "-"));
        if containers.is_some() || last != NODES {
            return containers;
        }
        non_empty(self.nodes.iter().filter(|(_, node)| *node == name).map(|(&address, _)| address).collect())
    }

    /// Returns whether the addresses of a name depend on something that the agent expects to learn in a
    /// moment.
    pub(crate) fn must_wait(&self, name: &str) -> bool {
        let name = name.strip_suffix(PODMAN_SUFFIX).unwrap_or(name);
        match self.identities.of(self.client) {
            Identified::Pending => {
                self.is_service(name)
                    || !self.holders(&format!("{name}{HOST_NAME_SUFFIX}")).is_empty()
                    || (name.contains('.') && !self.holders(name).is_empty())
            }
            // Docker starts containers before its API answers. The node and the containers of podman have
            // names without it.
            Identified::Unknown
                if self.services.namespace_count(name) > 1
                    && !self.is_node()
                    && self.client_entry().is_none() =>
            {
                true
            }
            Identified::Unknown | Identified::Known(_) => {
                self.is_starting && self.is_service(name) && self.is_missing_in_own_namespace(name)
            }
        }
    }

    /// Returns whether a namespace other than `default` has this name.
    fn is_service(&self, name: &str) -> bool {
        self.services.namespace_count(name) > 0
            || self.holders(name).iter().any(|holder| holder.namespace != DEFAULT_NAMESPACE)
    }

    /// Returns true if the client has a namespace, and the name has no address there.
    fn is_missing_in_own_namespace(&self, name: &str) -> bool {
        let Some(namespace) = self.client_namespace() else { return false };
        self.in_namespace(name, &namespace).is_none_or(|own| own.is_empty())
    }

    /// Returns `None` for the node itself, and for containers that belong to no project.
    fn client_namespace(&self) -> Option<String> {
        let namespace = match self.identities.namespace_of(self.client) {
            Some(namespace) => namespace.to_owned(),
            None if self.is_node() => return None,
            None => self.client_entry().and_then(|(entry, all)| namespace_of(entry, all, self.identities))?,
        };
        if namespace == DEFAULT_NAMESPACE { None } else { Some(namespace) }
    }

    fn is_node(&self) -> bool {
        self.nodes.contains_key(&self.client)
    }

    /// Returns one name of the client's container, and all entries of its node.
    fn client_entry(&self) -> Option<(&NameEntry, &Entries)> {
        for Listing { entries, .. } in self.listings {
            for entry in &entries.names {
                if entry.address == self.client && !entry.container.is_empty() {
                    return Some((entry, entries));
                }
            }
        }
        None
    }

    /// Returns the addresses of a name in a namespace. `None` if the namespace has no such service.
    fn in_namespace(&self, name: &str, namespace: &str) -> Option<BTreeSet<IpAddr>> {
        let running = addresses_in(self.holders(name), namespace);
        if !running.is_empty() {
            return Some(running);
        }
        if !self.services.contains(name, namespace) && !self.is_announced(name, namespace) {
            return None;
        }
        // With `weave dns-add`, the operator can name a successor for a service that has left the namespace.
        Some(self.in_all_namespaces(&format!("{name}.{namespace}")))
    }

    fn is_announced(&self, name: &str, namespace: &str) -> bool {
        let announcement = announcement_name(name, namespace);
        self.listings.iter().any(|listing| listing.entries.named(&announcement).any(is_announcement))
    }

    fn in_all_namespaces(&self, name: &str) -> BTreeSet<IpAddr> {
        let entries = self.listings.iter().flat_map(|listing| listing.entries.named(name));
        entries.filter(|entry| !is_announcement(entry)).map(|entry| entry.address).collect()
    }

    /// Returns the addresses of a name whose namespaces are known, each with its namespace.
    fn holders(&self, name: &str) -> Vec<Holder> {
        let mut holders = Vec::new();
        for Listing { entries, .. } in self.listings {
            for entry in entries.named(name) {
                if let Some(namespace) = namespace_of(entry, entries, self.identities) {
                    holders.push(Holder { address: entry.address, namespace });
                }
            }
        }
        holders
    }
}

fn addresses_in(holders: Vec<Holder>, namespace: &str) -> BTreeSet<IpAddr> {
    holders.into_iter().filter(|holder| holder.namespace == namespace).map(|holder| holder.address).collect()
}

fn non_empty(addresses: BTreeSet<IpAddr>) -> Option<BTreeSet<IpAddr>> {
    if addresses.is_empty() { None } else { Some(addresses) }
}

#[cfg(test)]
pub(crate) mod tests;
