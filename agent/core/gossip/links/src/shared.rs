//! The state that the tasks of all *links*, the control connections with other peers, share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::sync::{mpsc, watch};
use weave_proto::PeerKey;
use weave_proto::peer::Hello;
use weave_topology::{LinkId, Target};

use super::data::DataConfig;
use super::event::PeerEvent;
use super::link::LinkHandle;

/// State that [`super::PeerNet`], the connection manager and the tasks of the links share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) links: Mutex<BTreeMap<LinkId, Arc<LinkHandle>>>,
    pub(super) tcp_links: Mutex<BTreeMap<LinkId, TcpLink>>,
    /// The message with which this peer introduces itself on a new link.
    pub(super) hello: watch::Receiver<Hello>,
    pub(super) events: mpsc::Sender<PeerEvent>,
    /// `None` if this agent does not support connections for pods' packets.
    pub(super) data: Option<DataConfig>,
    /// The address of the endpoint.
    pub(super) listen: SocketAddr,
}

/// A link that this peer has dialled by TCP. The connection for pods' packets goes to the same target.
#[derive(Debug, Clone)]
pub(super) struct TcpLink {
    pub(super) target: Target,
    /// The other end of the TCP connection, which may be a proxy.
    pub(super) addr: SocketAddr,
    pub(super) key: PeerKey,
}

impl Shared {
    /// Passes an event to the event loop, and waits while its queue is full.
    pub(super) async fn send(&self, event: PeerEvent) {
        // Fails only if the event loop has ended.
        let _ = self.events.send(event).await;
    }
}
