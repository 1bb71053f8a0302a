//! Connects the DNS names and the multicast groups of this node to the mesh's directory, and answers the operator about them.
//!
//! It also has the tasks that keep the DNS server and multicast informed: `follow` passes on parts of the router's snapshots, and
//! `ping_lost_nodes` finds nodes that still run while their agent is unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use weave_cni_server::AddressAllocator as _;
use weave_diagnose::check::ping::{Pinger, SMALL, TestPacket};
use weave_dns::{
    Domain, NameError, NameRegistry, Network, NodeNames, Server, ServiceRegistry, is_announcement, node_names,
};
use weave_event_loop::{EventLoopHandle, Input};
use weave_node::multicast::{Members, Remote, Remotes};
use weave_os::task::TaskGroup;
use weave_proto::PeerName;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::directory::{
    DnsRequest, DnsStatus, GroupStatus, MemberNode, NameSelection, NameStatus,
};
use weave_proto::peer::directory::{Directory, Entries, ListedPeer, NameEntry};
use weave_router::{NodeSnapshot, Router};
use weave_settings::table::MULTICAST;
use weave_status::complete_status;
use weave_status::peers::locked_membership;

use crate::attachment::adapters::AllocatorAdapter;

/// The pause between two rounds of pings. Names outlast several rounds without a reply.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The most nodes that are pinged at once. Each needs a socket.
const MAX_PINGS: usize = 64;
/// The shortest and the longest interval between two readings of the nodes' names. A new nickname causes no snapshot.
const MIN_NODES_INTERVAL: Duration = Duration::from_millis(500);
const MAX_NODES_INTERVAL: Duration = Duration::from_secs(10);
/// A reading takes time for each node. So both intervals grow by their own length for each so many nodes.
const NODES_PER_INTERVAL: usize = 500;

/// The parts of the agent that have names and groups. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DirectoryAdapter {
    pub directory: watch::Receiver<Directory>,
    /// `None` if DNS is off.
    pub dns: Option<DnsParts>,
    /// `None` if multicast is off.
    pub members: Option<watch::Receiver<Option<Members>>>,
}

#[derive(Debug, Clone)]
pub struct DnsParts {
    pub domain: Domain,
    pub names: NameRegistry,
    pub services: ServiceRegistry,
    pub server: Arc<Server>,
}

impl DirectoryAdapter {
    /// Sends the entries of this node to the event loop, whenever they change. Returns when the event loop has ended.
    pub async fn publish(mut self, inputs: mpsc::Sender<Input>) {
        let mut name_changes = self.dns.as_ref().map(|dns| dns.names.subscribe());
        let mut service_changes = self.dns.as_ref().map(|dns| dns.services.subscribe());
        loop {
            let mut names = Vec::new();
            if let Some(dns) = &self.dns {
                names = dns.names.entries();
                dns.services.announce_in(&mut names);
            }
            // The outer `None` means that multicast is off, and the inner one that the kernel's groups are not read yet. Wait for
            // them, because entries without the groups would interrupt their traffic.
            let members = self.members.as_mut().map(|members| members.borrow_and_update().clone());
            let awaits_groups = matches!(members, Some(None));
            let groups = members.flatten().map(|members| members.into_keys().collect());
            if !awaits_groups && inputs.send(Input::Entries(Entries { names, groups })).await.is_err() {
                return;
            }
            tokio::select! {
                () = changed(name_changes.as_mut()) => {}
                () = changed(service_changes.as_mut()) => {}
                () = changed(self.members.as_mut()) => {}
            }
        }
    }

    pub async fn dns(&self, request: DnsRequest, addresses: &AllocatorAdapter) -> Result<DnsStatus, Failure> {
        let mut status = DnsStatus::default();
        let Some(DnsParts { domain, names, server, .. }) = &self.dns else {
            if matches!(request, DnsRequest::Add(_) | DnsRequest::Remove(_)) {
                let message = "this agent has no DNS: it runs in Kubernetes, or with --no-dns";
                return Err(Failure::new(FailureCode::Refused, message));
            }
            return Ok(status);
        };
        (status.domain, status.address) = (Some(domain.to_string()), server.address());
        match request {
            DnsRequest::Settings => return Ok(status),
            DnsRequest::List => return Ok(DnsStatus { names: all_names(server), ..status }),
            DnsRequest::Add(selection) => add_names(names, selection, addresses).await?,
            DnsRequest::Remove(selection) => {
                status.unchanged = !names.remove(&selection).map_err(|error| invalid(&error))?
            }
        }
        names.save().await.map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))?;
        Ok(status)
    }

    pub async fn groups(&self, addresses: &AllocatorAdapter) -> Result<Vec<GroupStatus>, Failure> {
        let Some(members) = &self.members else {
            let is_locked = locked_membership(&addresses.status.borrow()).is_some();
            let remedy = MULTICAST.advice_for_all("true", is_locked);
            let message = format!("multicast is off on this node: {remedy}");
            return Err(Failure::new(FailureCode::Refused, message));
        };
        let status = complete_status(&addresses.status).await;
        // A member is shown by the name of its pod, or else by its address, or else by its port.
        let pod = |port: &String| {
            let mut allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
            match allocations.find(|it| it.host_interface.as_ref() == Some(port)) {
                Some(allocation) => allocation.pod.clone().unwrap_or_else(|| allocation.address.to_string()),
                None => port.clone(),
            }
        };
        let nicknames: BTreeMap<_, _> =
            status.router.peers.iter().map(|peer| (peer.name, &peer.nickname)).collect();
        let mut groups = BTreeMap::new();
        let empty = |group| GroupStatus { group, pods: Vec::new(), nodes: Vec::new() };
        for (&group, ports) in members.borrow().iter().flatten() {
            let pods: BTreeSet<_> = ports.iter().map(pod).collect();
            groups.insert(group, GroupStatus { pods: pods.into_iter().collect(), ..empty(group) });
        }
        for (&peer, listed) in self.directory.borrow().iter().filter(|(peer, _)| **peer != status.name) {
            for &group in listed.listing.entries.groups.iter().flatten() {
                let nickname = nicknames.get(&peer).map(|&nickname| nickname.clone());
                groups.entry(group).or_insert_with(|| empty(group)).nodes.push(MemberNode { peer, nickname });
            }
        }
        Ok(groups.into_values().collect())
    }
}

fn all_names(server: &Server) -> Vec<NameStatus> {
    let mut all = Vec::new();
    for ListedPeer { listing, .. } in server.live_peers() {
        let names = listing.entries.names.iter().filter(|entry| !is_announcement(entry));
        for NameEntry { name, address, container } in names.cloned() {
            let container = if container.is_empty() { None } else { Some(container) };
            all.push(NameStatus { name, address, container, peer: listing.owner });
        }
    }
    all.sort_unstable();
    all
}

/// Pings the nodes of unreachable peers whose names the DNS server still serves, and reports each reply to that server. A
/// node's kernel replies even without an agent, so a reply shows that its containers can be reached. Returns when the event
/// loop has ended.
pub async fn ping_lost_nodes(
    server: Arc<Server>,
    mut directory: watch::Receiver<Directory>,
    snapshots: watch::Receiver<Option<NodeSnapshot>>,
) {
    let is_lost =
        |peer: &ListedPeer| peer.unreachable_since.is_some() && !peer.listing.entries.names.is_empty();
    loop {
        let lost: Vec<_> =
            server.live_peers().into_iter().filter(is_lost).map(|it| it.listing.owner).collect();
        if lost.is_empty() && directory.changed().await.is_err() {
            return;
        }
        let mut pings = TaskGroup::new("ping for DNS names");
        for peer in lost {
            if pings.len() >= MAX_PINGS {
                pings.next().await;
            }
            let Some(pinger) = open_pinger(&snapshots, peer) else { continue };
            let server = Arc::clone(&server);
            pings.spawn(async move {
                if pinger.ping(&TestPacket::random(), 0, SMALL).await {
                    server.handle_ping_reply(peer);
                }
            });
        }
        while pings.next().await.is_some() {}
        tokio::time::sleep(PING_INTERVAL).await;
    }
}

/// Returns a pinger for a peer's node. `None` if no ping can reach it.
fn open_pinger(snapshots: &watch::Receiver<Option<NodeSnapshot>>, peer: PeerName) -> Option<Pinger> {
    let snapshot = snapshots.borrow();
    let NodeSnapshot { address, table, .. } = snapshot.as_ref()?;
    // An encrypted path needs the agent.
    let route = table.route(peer).filter(|route| !route.path.is_encrypted())?;
    Pinger::open((*address)?, route.overlay).ok()
}

/// Adds DNS names. If the selection has a container but no addresses, the names resolve to the container's own addresses.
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
        // The allocation does not say whether the container has IPv6. It has if one of its names already has that address.
        let twin = addresses.status.borrow().node.ipv6_twin(address);
        if let Some(twin) = twin
            && names.addresses_of(&key).contains(&twin)
        {
            selection.addresses.push(twin);
        }
    }
    names.add(&selection).map_err(|error| invalid(&error))?;
    // The container may have ended meanwhile.
    own_address(addresses, &key).await.map(drop).inspect_err(|_| names.remove_container(&key))
}

/// Returns the address that this node has allocated to a container's interface.
async fn own_address(addresses: &AllocatorAdapter, key: &AttachmentKey) -> Result<IpAddr, Failure> {
    match addresses.lookup(key.clone()).await {
        Ok(Some(allocation)) => Ok(allocation.address),
        Ok(None) => Err(Failure::new(FailureCode::NotFound, "the container has no address of this node")),
        Err(error) => Err(Failure::new(FailureCode::Internal, error.to_string())),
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

/// Sends what `derive` returns for each snapshot, if it has changed. Returns when the event loop has ended.
pub async fn follow<T: PartialEq>(
    mut snapshots: watch::Receiver<Option<NodeSnapshot>>,
    derive: fn(&NodeSnapshot) -> T,
    sender: watch::Sender<T>,
) {
    snapshots.mark_changed();
    while snapshots.changed().await.is_ok() {
        if let Some(new) = snapshots.borrow_and_update().as_ref().map(derive) {
            sender.send_if_modified(|value| {
                let old = std::mem::replace(value, new);
                old != *value
            });
        }
    }
}

/// Keeps the DNS names of the nodes up to date. Returns when the event loop has ended.
pub async fn follow_node_names(
    event_loop: EventLoopHandle,
    mut snapshots: watch::Receiver<Option<NodeSnapshot>>,
    names: watch::Sender<NodeNames>,
) {
    while let Ok(nicknames) = event_loop.read(Router::nicknames_by_address).await {
        let mut nodes = node_names(&nicknames);
        if let Some(range) = snapshots.borrow().as_ref().and_then(|snapshot| snapshot.ipv6) {
            for (address, name) in nodes.clone() {
                nodes.extend(range.address(address).map(|twin| (twin.into(), name)));
            }
        }
        names.send_replace(nodes);
        let factor = 1 + (nicknames.len() / NODES_PER_INTERVAL) as u32;
        tokio::time::sleep(MIN_NODES_INTERVAL * factor).await;
        let _ = tokio::time::timeout(MAX_NODES_INTERVAL * factor, snapshots.changed()).await;
    }
}

/// Returns the addresses that the DNS server needs.
pub fn dns_network(snapshot: &NodeSnapshot) -> Network {
    let ranges = [snapshot.universe].into_iter().chain(snapshot.ipv6.map(Into::into)).collect();
    Network { address: snapshot.address, clients: snapshot.own_ranges.clone(), ranges }
}

/// Returns the addresses at which multicast can reach each peer.
pub fn multicast_remotes(snapshot: &NodeSnapshot) -> Option<Remotes> {
    let remote = |route: &weave_paths::PeerRoute| {
        let underlay = route.underlay.filter(|address| address.is_ipv4() && !route.path.is_encrypted());
        (route.peer, Remote { underlay, overlay: route.overlay, mtu: route.mtu })
    };
    snapshot.address.map(|_| snapshot.table.routes.iter().map(remote).collect())
}
