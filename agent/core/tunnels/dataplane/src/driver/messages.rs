//! The commands that the event loop sends to the driver, and the events that it receives.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weave_control_plane::UnlinkedPeer;
use weave_paths::{ForwardingTable, Method, Probe, ProbeReply, TransportEvent};
use weave_proto::local::status::{SessionStatus, TunnelStatus};
use weave_proto::peer::{Features, MeshHandshake, Message};
use weave_proto::{PeerKey, PeerName};
use weave_sessions::LinkEnd;
use weave_topology::{Direction, LinkId};

/// A command to the driver.
#[derive(Debug)]
pub enum DriverCommand {
    /// A link with a peer is up.
    LinkUp {
        /// The link.
        link: LinkId,
        /// Which peer dialled the link.
        direction: Direction,
        /// The peer's address.
        addr: SocketAddr,
        /// Whether the link uses TCP. Its address then receives no UDP.
        is_tcp: bool,
        /// The peer at the other end.
        peer: PeerName,
        /// The peer's authenticated key.
        key: PeerKey,
        /// What the peer's agent supports.
        features: Features,
    },
    /// A link is down.
    LinkDown {
        /// The link.
        link: LinkId,
        /// Why it has ended.
        end: LinkEnd,
    },
    /// Replaces the list of peers without a link. Keys with them are negotiated through the mesh.
    UnlinkedPeers(Vec<UnlinkedPeer>),
    /// Closes the sessions with a peer at once, because another key may get its name.
    CloseSessions(PeerName),
    /// The data plane of a peer has sent a message through the mesh.
    Handshake {
        /// The sender. Not authenticated.
        from: PeerName,
        /// A step of the handshake.
        message: MeshHandshake,
    },
    /// The data plane of a neighbour has sent a message on their link.
    LinkHandshake {
        /// The link.
        link: LinkId,
        /// A step of the handshake.
        message: MeshHandshake,
    },
    /// Sends a probe.
    Probe(Probe),
    /// Replaces the forwarding table.
    Table(Arc<ForwardingTable>),
}

/// An event from the driver.
#[derive(Debug)]
pub enum DriverEvent {
    /// A message to send on a link.
    Link(LinkId, Message),
    /// A message to send to a peer through the mesh.
    Handshake(PeerName, MeshHandshake),
    /// A peer without a link sends its VXLAN packets from this address.
    VxlanSource(PeerName, IpAddr),
    /// Authentic records of a peer come from a new address.
    Roamed(PeerName, IpAddr),
    /// A transport to a peer is up or down. A transport is what carries records or VXLAN packets to the peer.
    Transport(TransportEvent),
    /// A peer has answered a probe.
    ProbeReply(ProbeReply),
    /// Pods have recently sent packets to these peers, or received packets from a remote or on-demand peer.
    Traffic(Vec<PeerName>),
    /// This peer has sent an urgent probe: packets from its pods to this node may be lost.
    UrgentProbe(PeerName),
    /// One of [`ForwardingTable::remote_peers`] has sent a probe or a key confirmation directly, by this
    /// method.
    Contact(PeerName, Method),
    /// This node has recently relayed packets to these peers.
    Relayed(Vec<PeerName>),
    /// New statistics.
    Stats(Box<DataplaneStats>),
}

/// The counters of the tunnels, and of the session that is used to send to each peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataplaneStats {
    /// The sum of all tunnels.
    pub tunnels: TunnelStatus,
    /// The session of each peer.
    pub sessions: BTreeMap<PeerName, SessionStatus>,
}
