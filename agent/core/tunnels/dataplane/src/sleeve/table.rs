//! Tables that the packet threads use to send, receive and relay records. They are immutable and replaced as
//! a whole.
//!
//! `engine_state.rs` builds them. A peer's *slot* is its index in `Table::peers`. A session's *index* is the
//! number by which its receiver identifies it. An *epoch* is one generation of a session's keys.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use weave_exit_routes::forwarding::{Forwarding, NextHop};
use weave_proto::PeerName;
use weave_sessions::address::RemoteAddress;
use weave_sessions::ports::PerPort;
use weave_sleeve::keys::QueueKey;
use weave_sleeve::prefix_table::PrefixTable;
use weave_sleeve::relay::RELAY_LEN;
use weave_sleeve::replay::ReplayWindow;
use weave_sleeve::segment::TunPacket;
use weave_sleeve::session::{OpenEpoch, SealEpoch};

use super::counters::Counters;
use super::endpoint::Endpoint;

/// The tables of all packet threads.
#[derive(Default)]
pub(super) struct Table {
    /// Maps the addresses of pods to their peer, as an index into `peers`.
    pub(super) ranges: PrefixTable<u32>,
    /// Sorted by the peers' names.
    pub(super) peers: Vec<PeerSlot>,
    /// The name of each entry of `peers`.
    pub(super) names: Vec<PeerName>,
    /// The routes through other nodes. They change with each new pod, which must not wait for a new table.
    pub(super) forwarding: Option<watch::Receiver<Forwarding>>,
    /// Sorted by index.
    pub(super) sessions: Vec<ReceiveSession>,
    /// Where to forward relay frames to, sorted by the name of their receiver.
    pub(super) relay_routes: Vec<(PeerName, RelayRoute)>,
}

/// A peer as the destination of packets.
pub(super) struct PeerSlot {
    /// `None` if the peer lacks its session, keys or transport. Its packets are dropped and counted, unless
    /// they wait.
    pub(super) route: Option<Arc<SendRoute>>,
    /// The peer's name, if its packets wait for a route.
    pub(super) on_demand: Option<PeerName>,
    pub(super) count: Arc<Counters>,
}

/// The next hop of relay frames to a peer.
pub(super) struct RelayRoute {
    /// The peer itself, or another relay.
    pub(super) next: PeerName,
    /// The next hop's index of its session with this node.
    pub(super) receiver: u32,
    pub(super) endpoint: Endpoint,
    pub(super) status: Arc<SharedSessionState>,
}

/// The endpoint and the keys for packets to a peer.
pub(super) struct SendRoute {
    pub(super) endpoint: Endpoint,
    /// Maximum length of a datagram in bytes.
    pub(super) datagram_len: usize,
    /// The relay header in front of each record, one per queue. Empty for a direct path.
    pub(super) relay_headers: Vec<[u8; RELAY_LEN]>,
    pub(super) send_keys: Arc<SealEpoch>,
    pub(super) status: Arc<SharedSessionState>,
}

/// The keys to decrypt the records of a session.
pub(super) struct ReceiveSession {
    /// The session index in received records.
    pub(super) index: u32,
    pub(super) peer: PeerName,
    /// The peer's index in [`Table::peers`], for comparison with the owner of a source address. `None` if
    /// the peer is not there. It then owns no address.
    pub(super) slot: Option<u32>,
    /// The present addresses of the peer.
    pub(super) remote: PerPort<RemoteAddress>,
    pub(super) epochs: Vec<Arc<ReceiveKeys>>,
    pub(super) status: Arc<SharedSessionState>,
}

/// The keys and replay windows of one epoch.
pub(super) struct ReceiveKeys {
    pub(super) epoch: u64,
    pub(super) queues: Vec<ReceiveQueue>,
}

/// The key and the replay window of one queue. The window is locked once per batch. Normally no other thread
/// waits for it, because all records of a queue arrive at one thread. If they do not, the lock still prevents
/// replays.
pub(super) struct ReceiveQueue {
    pub(super) key: QueueKey,
    pub(super) window: Mutex<ReplayWindow>,
}

/// The state of a session that the threads update without a new table.
#[derive(Default)]
pub(super) struct SharedSessionState {
    /// The low byte of the newest epoch in which a record was decrypted. Sent records confirm it.
    pub(super) opened_epoch: AtomicU8,
    /// The low byte of the newest epoch that the peer has confirmed.
    pub(super) confirmed_epoch: AtomicU8,
    /// Whether the peer has confirmed any epoch.
    pub(super) ever_confirmed: AtomicBool,
    /// Number of authentic records received.
    pub(super) received: AtomicU64,
    /// Number of relay frames forwarded to the peer.
    pub(super) relayed: AtomicU64,
    /// The peer's counters, which all its sessions share.
    pub(super) count: Arc<Counters>,
}

impl ReceiveKeys {
    pub(super) fn new(epoch: OpenEpoch) -> Self {
        let queue = |key| ReceiveQueue { key, window: Mutex::default() };
        Self { epoch: epoch.epoch, queues: epoch.keys.into_iter().map(queue).collect() }
    }
}

impl Table {
    /// Returns the peer that owns a packet's destination, or else the exit node of its route.
    #[inline]
    pub(super) fn receiver(&self, packet: &TunPacket<'_>) -> Option<&PeerSlot> {
        let destination = packet.inner.destination(packet.bytes);
        match self.ranges.lookup(destination) {
            Some(slot) => self.peers.get(slot as usize),
            None => self.exit(packet.inner.source(packet.bytes), destination),
        }
    }

    fn exit(&self, source: IpAddr, destination: IpAddr) -> Option<&PeerSlot> {
        let forwarding = self.forwarding.as_ref()?.borrow();
        let (_, NextHop::Exit(exit)) = forwarding.lookup(source, destination)? else { return None };
        self.peers.get(self.names.binary_search(&exit).ok()?)
    }

    /// Returns whether the peer in `slot` is an exit node that may send a reply from `source`.
    pub(super) fn accepts_reply(&self, slot: u32, source: IpAddr) -> bool {
        let peer = self.names.get(slot as usize).zip(self.forwarding.as_ref());
        peer.is_some_and(|(&peer, forwarding)| forwarding.borrow().accepts_reply(peer, source))
    }

    pub(super) fn session(&self, index: u32) -> Option<&ReceiveSession> {
        let at = self.sessions.binary_search_by_key(&index, |session| session.index).ok()?;
        self.sessions.get(at)
    }

    pub(super) fn relay_route(&self, to: PeerName) -> Option<&RelayRoute> {
        let at = self.relay_routes.binary_search_by_key(&to, |(name, _)| *name).ok()?;
        self.relay_routes.get(at).map(|(_, route)| route)
    }
}

impl ReceiveSession {
    #[expect(clippy::cast_possible_truncation, reason = "records contain the low byte only")]
    pub(super) fn keys(&self, epoch: u8) -> Option<&ReceiveKeys> {
        self.epochs.iter().find(|keys| keys.epoch as u8 == epoch).map(AsRef::as_ref)
    }
}
