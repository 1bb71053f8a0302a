//! Connects the DNS names and the multicast groups of this node to the mesh's directory, and answers the
//! operator about them.
//!
//! The submodules have the tasks that keep the DNS server and multicast informed.

mod pings;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use weave_cni_server::AddressAllocator as _;
use weave_dns::{Domain, NameError, NameRegistry, Server, ServiceRegistry, is_metadata};
use weave_event_loop::{Input, internal};
use weave_node::multicast::Members;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::directory::{
    DnsRequest, DnsStatus, GroupStatus, MemberNode, NameSelection, NameStatus,
};
use weave_proto::local::status::Status;
use weave_proto::peer::directory::{Directory, Entries, ListedPeer, NameEntry};
use weave_settings::table::MULTICAST;
use weave_status::complete_status;
use weave_status::peers::locked_membership;

pub use self::pings::ping_lost_nodes;
pub use self::snapshots::{dns_network, follow, follow_node_names, multicast_remotes};
use crate::attachment::adapters::AllocatorAdapter;

/// The parts of the agent that have names and groups. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DirectoryAdapter {
    pub directory: watch::Receiver<Directory>,
    /// `None` if DNS is off.
    pub dns: Option<DnsParts>,
    /// `None` if multicast is off.
    pub members: Option<watch::Receiver<Option<Members>>>,
}

/// The agent's DNS server, and its sources of names.
#[derive(Debug, Clone)]
pub struct DnsParts {
    pub domain: Domain,
    pub names: NameRegistry,
    pub services: ServiceRegistry,
    pub server: Arc<Server>,
}

impl DnsParts {
    /// Returns the domain and the address of the server, without names.
    fn settings(&self) -> DnsStatus {
        DnsStatus {
            domain: Some(self.domain.to_string()),
            address: self.server.address(),
            ..DnsStatus::default()
        }
    }

    async fn save_names(&self) -> Result<(), Failure> {
        self.names.save().await.map_err(internal)
    }
}

impl DirectoryAdapter {
    /// Sends the entries of this node to the event loop, whenever they change. Returns when the event loop
    /// has ended.
    pub async fn publish(mut self, inputs: mpsc::Sender<Input>) {
        let mut name_changes = self.dns.as_ref().map(|dns| dns.names.subscribe());
        let mut service_changes = self.dns.as_ref().map(|dns| dns.services.subscribe());
        let mut health_changes = self.dns.as_ref().map(|dns| dns.services.subscribe_to_health());
        loop {
            if let Some(entries) = self.current_entries()
                && inputs.send(Input::Entries(entries)).await.is_err()
            {
                return;
            }
            tokio::select! {
                () = changed(name_changes.as_mut()) => {}
                () = changed(service_changes.as_mut()) => {}
                () = changed(health_changes.as_mut()) => {}
                () = changed(self.members.as_mut()) => {}
            }
        }
    }

    /// Returns this node's names and groups. `None` until the kernel's groups are read, because entries
    /// without them would interrupt their traffic.
    fn current_entries(&mut self) -> Option<Entries> {
        let mut names = Vec::new();
        if let Some(dns) = &self.dns {
            names = dns.names.entries();
            dns.services.announce_in(&mut names);
        }

        let Some(members) = &mut self.members else { return Some(Entries { names, groups: None }) };
        let groups = members.borrow_and_update().as_ref()?.keys().copied().collect();
        Some(Entries { names, groups: Some(groups) })
    }

    /// Carries out the operator's request about DNS names.
    pub async fn dns(&self, request: DnsRequest, addresses: &AllocatorAdapter) -> Result<DnsStatus, Failure> {
        let Some(dns) = &self.dns else {
            return match request {
                DnsRequest::Settings | DnsRequest::List => Ok(DnsStatus::default()),
                DnsRequest::Add(_) | DnsRequest::Remove(_) => {
                    let message = "this agent has no DNS: it runs in Kubernetes, or with --no-dns";
                    Err(Failure::new(FailureCode::Refused, message))
                }
            };
        };

        let settings = dns.settings();
        match request {
            DnsRequest::Settings => Ok(settings),
            DnsRequest::List => Ok(DnsStatus { names: all_names(&dns.server), ..settings }),
            DnsRequest::Add(selection) => {
                add_names(&dns.names, selection, addresses).await?;
                dns.save_names().await?;
                Ok(settings)
            }
            DnsRequest::Remove(selection) => {
                let has_removed = dns.names.remove(&selection).map_err(|error| invalid(&error))?;
                dns.save_names().await?;
                Ok(DnsStatus { unchanged: !has_removed, ..settings })
            }
        }
    }

    /// Returns the multicast groups, each with its pods on this node and the other nodes that have members.
    pub async fn groups(&self, addresses: &AllocatorAdapter) -> Result<Vec<GroupStatus>, Failure> {
        let Some(members) = &self.members else {
            let is_locked = locked_membership(&addresses.status.borrow()).is_some();
            let remedy = MULTICAST.advice_for_all("true", is_locked);
            let message = format!("multicast is off on this node: {remedy}");
            return Err(Failure::new(FailureCode::Refused, message));
        };

        let status = complete_status(&addresses.status).await;
        let mut groups = local_groups(members.borrow().as_ref(), &status);
        add_member_nodes(&mut groups, &self.directory.borrow(), &status);
        Ok(groups.into_values().collect())
    }
}

/// Returns the groups that have members on this node. `members` is `None` until the kernel's groups are read.
fn local_groups(members: Option<&Members>, status: &Status) -> BTreeMap<IpAddr, GroupStatus> {
    let mut groups = BTreeMap::new();
    for (&group, ports) in members.into_iter().flatten() {
        let pods: BTreeSet<_> = ports.iter().map(|port| member_label(status, port)).collect();
        groups.insert(group, GroupStatus { group, pods: pods.into_iter().collect(), nodes: Vec::new() });
    }
    groups
}

/// Adds each other node to the groups that it lists.
fn add_member_nodes(groups: &mut BTreeMap<IpAddr, GroupStatus>, directory: &Directory, status: &Status) {
    let nicknames: BTreeMap<_, _> =
        status.router.peers.iter().map(|peer| (peer.name, &peer.nickname)).collect();
    for (&peer, listed) in directory.iter().filter(|(peer, _)| **peer != status.name) {
        for &group in listed.listing.entries.groups.iter().flatten() {
            let nickname = nicknames.get(&peer).map(|&nickname| nickname.clone());
            let entry = groups.entry(group).or_insert_with(|| GroupStatus {
                group,
                pods: Vec::new(),
                nodes: Vec::new(),
            });
            entry.nodes.push(MemberNode { peer, nickname });
        }
    }
}

/// Names the member of a group at a port: by its pod, or else by its address, or else by the port.
fn member_label(status: &Status, port: &str) -> String {
    let mut allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
    match allocations.find(|allocation| allocation.host_interface.as_deref() == Some(port)) {
        Some(allocation) => allocation.pod.clone().unwrap_or_else(|| allocation.address.to_string()),
        None => port.to_owned(),
    }
}

fn all_names(server: &Server) -> Vec<NameStatus> {
    let mut all = Vec::new();
    for ListedPeer { listing, .. } in server.live_peers() {
        let names = listing.entries.names.iter().filter(|entry| !is_metadata(entry));
        for NameEntry { name, address, container } in names.cloned() {
            // On the wire, a name without a container has an empty ID.
            let container = if container.is_empty() { None } else { Some(container) };
            all.push(NameStatus { name, address, container, peer: listing.owner });
        }
    }
    all.sort_unstable();
    all
}

/// Adds DNS names. If the selection has a container but no addresses, the names resolve to the container's
/// own addresses.
async fn add_names(
    names: &NameRegistry,
    mut selection: NameSelection,
    addresses: &AllocatorAdapter,
) -> Result<(), Failure> {
    let Some(key) = selection.attachment.clone() else {
        return names.add(&selection).map_err(|error| invalid(&error));
    };
    let address = own_address(addresses, &key).await?;
    if selection.addresses.is_empty() {
        selection.addresses.push(address);
        // The twin is the IPv6 address that corresponds to an IPv4 address. The allocation does not say
        // whether the container has it, but the container's existing names do.
        let twin = addresses.status.borrow().node.ipv6_twin(address);
        if let Some(twin) = twin
            && names.addresses_of(&key).contains(&twin)
        {
            selection.addresses.push(twin);
        }
    }
    names.add(&selection).map_err(|error| invalid(&error))?;

    // The container may have ended meanwhile. Then nothing else would remove its new names.
    if let Err(failure) = own_address(addresses, &key).await {
        if failure.code == FailureCode::NotFound {
            names.remove_container(&key);
        }
        return Err(failure);
    }
    Ok(())
}

/// Returns the address that this node has allocated to a container's interface.
async fn own_address(addresses: &AllocatorAdapter, key: &AttachmentKey) -> Result<IpAddr, Failure> {
    match addresses.lookup(key.clone()).await {
        Ok(Some(allocation)) => Ok(allocation.address),
        Ok(None) => Err(Failure::new(FailureCode::NotFound, "the container has no address of this node")),
        Err(error) => Err(internal(error)),
    }
}

fn invalid(error: &NameError) -> Failure {
    Failure::new(FailureCode::Invalid, error.to_string())
}

/// Waits for a change. Never returns without a receiver, or without a sender.
async fn changed<T>(receiver: Option<&mut watch::Receiver<T>>) {
    if let Some(receiver) = receiver
        && receiver.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}
