//! Builds the status from the state of the control plane, the node's network and the data plane.
//!
//! There are three levels of detail, each more costly than the one before: this node alone
//! ([`Collector::collect_local`]), with its connections ([`Collector::collect_brief`]), and with all peers of
//! the mesh ([`Collector::add_peers`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use weave_control_plane::ControlPlane;
use weave_dataplane::driver::DataplaneStats;
use weave_members::MembersView;
use weave_os::time::unix_time;
use weave_proto::local::status::{
    AbsentPeer, EncryptionStatus, IpamStatus, MethodStatus, NodeStatus, ReceivedTraffic, RouterStatus, Status,
};
use weave_proto::{Names, PeerName};
use weave_status::last_seen::LastSeen;
use weave_status::membership;
use weave_status::traffic::TrafficTotal;
use weave_topology::LinkLists;

/// The part of the status that never changes while the agent runs.
#[derive(Debug, Clone)]
pub struct StaticStatus {
    /// The devices and ports that the texts of problems name.
    pub names: &'static Names,
    /// The UDP port of the control plane.
    pub port: u16,
    /// The TCP port on which the agent accepts links.
    pub tcp_port: Option<u16>,
    pub discovery: bool,
    pub conn_limit: Option<u32>,
    /// What is encrypted, and who can join.
    pub encryption: EncryptionStatus,
    /// Warnings about the agent's options.
    pub warnings: Vec<String>,
}

/// The sources of the status other than the control plane, and the values that carry over between updates.
pub(super) struct Collector {
    /// The first status. Each update takes the peer's name, the version, the start time and the member list
    /// from it.
    base: Status,
    fixed: StaticStatus,
    node: watch::Receiver<NodeStatus>,
    /// `None` until the data plane has reported.
    stats: Option<DataplaneStats>,
    /// The owners of addresses that no Kubernetes Node names.
    deleted_nodes: BTreeSet<PeerName>,
    /// The links of each peer, as last read from the topology.
    links: LinkLists,
    last_seen: LastSeen,
    vxlan_total: TrafficTotal,
    tunnel_total: TrafficTotal,
}

impl Collector {
    pub(super) fn new(base: Status, fixed: StaticStatus, node: watch::Receiver<NodeStatus>) -> Self {
        Self {
            base,
            fixed,
            node,
            stats: None,
            deleted_nodes: BTreeSet::new(),
            links: LinkLists::default(),
            last_seen: LastSeen::default(),
            vxlan_total: TrafficTotal::default(),
            tunnel_total: TrafficTotal::default(),
        }
    }

    pub(super) fn option_warnings(&self) -> &[String] {
        &self.fixed.warnings
    }

    pub(super) const fn node(&self) -> &watch::Receiver<NodeStatus> {
        &self.node
    }

    pub(super) const fn links(&self) -> &LinkLists {
        &self.links
    }

    pub(super) const fn mark_links_changed(&mut self) {
        self.links.mark_changed();
    }

    pub(super) fn set_last_seen(&mut self, last_seen: LastSeen) {
        self.last_seen = last_seen;
    }

    pub(super) fn set_stats(&mut self, stats: DataplaneStats) {
        self.stats = Some(stats);
    }

    pub(super) fn set_deleted_nodes(&mut self, peers: BTreeSet<PeerName>) {
        self.deleted_nodes = peers;
    }

    pub(super) fn set_members(&mut self, view: &MembersView) {
        self.base.membership = membership::status(view).map(Arc::new);
    }

    /// Returns the status without the control plane's part and the problems. Marks the node's state as seen.
    pub(super) fn collect_local(&mut self, control_plane: &ControlPlane, now: Instant) -> Status {
        let mut node = self.node.borrow_and_update().clone();
        node.pods = count_pods(control_plane);

        let mut ipam = control_plane.ipam_status(now);
        for share in &mut ipam.shares {
            share.node_deleted = !share.reachable && self.deleted_nodes.contains(&share.peer);
        }
        let received = self.update_traffic_totals(&node);
        let tunnels = self.stats.as_ref().map(|stats| stats.tunnels.clone());
        Status { ipam: Some(ipam), received, node, tunnels, ..self.base.clone() }
    }

    /// Returns the status without the peers, the targets and the problems. Updates the times at which the
    /// owners of addresses were last seen.
    pub(super) fn collect_brief(&mut self, control_plane: &ControlPlane, now: Instant) -> Status {
        let router_status = self.router_status(control_plane, now);
        let mut status = self.collect_local(control_plane, now);
        status.router = router_status;
        if let Some(ipam) = &status.ipam {
            self.last_seen.update(&ipam.shares, unix_time());
            status.router.absent_peers = self.absent_peers(control_plane, ipam);
        }
        status
    }

    /// Adds the targets and the peers, without their links, to a brief status.
    pub(super) fn add_peers(&mut self, status: &mut Status, control_plane: &ControlPlane, now: Instant) {
        status.router.targets = control_plane.targets();
        status.router.peers = control_plane.peers(status.node.mtu, now);
        for peer in &mut status.router.peers {
            self.add_session(peer.name, peer.method.as_mut());
        }
    }

    /// Reads the next portion of the mesh's links, and gives each peer in the status its list.
    pub(super) fn add_links(&mut self, status: &mut Status, control_plane: &ControlPlane) {
        self.links.update(&mut status.router.peers, |peer| control_plane.topology().links_of(peer));
    }

    /// Like [`Self::add_links`], for a status that no further update follows.
    pub(super) fn catch_up_links(&mut self, status: &mut Status, control_plane: &ControlPlane) {
        self.links.catch_up(&mut status.router.peers, |peer| control_plane.topology().links_of(peer));
    }

    /// Returns the control plane's status without peers and targets.
    fn router_status(&self, control_plane: &ControlPlane, now: Instant) -> RouterStatus {
        let mut connections = control_plane.connections(self.node.borrow().mtu, now);
        for connection in &mut connections {
            if let Some(peer) = connection.peer {
                self.add_session(peer, connection.method.as_mut());
            }
        }

        RouterStatus {
            port: self.fixed.port,
            tcp_port: self.fixed.tcp_port,
            nat: control_plane.nat(),
            discovery: self.fixed.discovery,
            conn_limit: self.fixed.conn_limit,
            encryption: self.fixed.encryption,
            plaintext_peers: control_plane.plaintext_peers(),
            targets: Vec::new(),
            peers: Vec::new(),
            absent_peers: Vec::new(),
            terminations: control_plane.terminations(),
            refused: control_plane.refused(),
            connections,
        }
    }

    /// Returns the unreachable owners of addresses.
    fn absent_peers(&self, control_plane: &ControlPlane, ipam: &IpamStatus) -> Vec<AbsentPeer> {
        let mut absent = Vec::new();
        for share in ipam.shares.iter().filter(|share| !share.reachable) {
            let saved = control_plane.topology().known_peer(share.peer);
            absent.push(AbsentPeer {
                name: share.peer,
                overlay: saved.and_then(|peer| peer.overlay),
                underlay: saved.and_then(|peer| peer.underlay).map(|address| address.ip()),
                last_seen: self.last_seen.of(share.peer),
            });
        }
        absent
    }

    /// Adds the state of the encrypted session to the status of a peer's path.
    fn add_session(&self, peer: PeerName, method: Option<&mut MethodStatus>) {
        if let Some(stats) = &self.stats
            && let Some(method) = method
        {
            method.session = stats.sessions.get(&peer).copied();
        }
    }

    /// Adds the newest counters to the totals of received traffic. Returns the totals by their name in the
    /// status.
    fn update_traffic_totals(&mut self, node: &NodeStatus) -> BTreeMap<String, ReceivedTraffic> {
        let mut totals = BTreeMap::from([("vxlan".to_owned(), self.vxlan_total.update(&node.vxlan_peers))]);
        if let Some(stats) = &self.stats {
            totals.insert("tunnel".to_owned(), self.tunnel_total.update(&stats.tunnels.peers));
        }
        totals
    }
}

/// Returns the number of containers that are attached to this node. A container can have several addresses.
fn count_pods(control_plane: &ControlPlane) -> u64 {
    let attached = control_plane.ipam().allocations().filter(|allocation| allocation.port.is_some());
    let containers: BTreeSet<_> = attached.map(|allocation| &allocation.key.container).collect();
    containers.len() as u64
}
