//! The state and the events that the packet threads share with the driver, which owns the engine.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use arc_swap::ArcSwap;
use weave_kernel::tun::Queue;
use weave_os::sync::lock;
use weave_proto::PeerName;
use weave_sessions::ports::Port;

use super::counters::Counters;
use super::endpoint::RecordSource;
use super::engine_state::EngineState;
use super::quic_connection::QuicConnection;
use super::socket::Socket;
use super::table::{ReceiveSession, Table};
use super::waiting::WaitingPackets;

/// An event from the engine. Except for probes, events are rare.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A peer has sent a probe packet.
    Probe {
        /// The sender.
        peer: PeerName,
        /// This node's index of the session.
        session: u32,
        /// The transport and the address that it came from.
        from: RecordSource,
        /// The decrypted content, with padding.
        content: Box<[u8]>,
    },
    /// Packets to a peer wait for a session. Reported at most once per second and peer.
    Demand(PeerName),
    /// The address of a peer has changed. Records to the peer are sent to the new one.
    Roamed {
        /// The peer.
        peer: PeerName,
        /// The new address.
        to: SocketAddr,
    },
    /// The maximum length of a datagram on a QUIC connection is known or has changed. 0 if the peer accepts
    /// no datagrams.
    QuicMaxDatagram(usize),
    /// A QUIC connection has ended.
    QuicLost {
        /// The connection.
        quic: QuicConnection,
        /// The reason.
        reason: String,
    },
    /// The device was removed. The engine must be started again.
    DeviceLost,
}

/// Receives events. It is called from the packet threads, so it must not block.
pub type EventSink = Box<dyn Fn(Event) + Send + Sync>;

/// How a thread's turn has left the device or the socket that it reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// There is nothing more to read for now.
    Drained,
    /// More packets may wait.
    LimitReached,
}

/// The files and shared state of one queue's thread.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) queue: usize,
    pub(super) tun: Arc<Queue>,
    pub(super) socket: Arc<Socket>,
    pub(super) shared: Arc<Shared>,
}

/// The state that the threads and the engine's owner share.
pub(super) struct Shared {
    /// This node.
    pub(super) name: PeerName,
    pub(super) table: Arc<ArcSwap<Table>>,
    pub(super) state: Mutex<EngineState>,
    /// Locked after `state`, if both are.
    pub(super) waiting: Mutex<WaitingPackets>,
    /// Counts the events without a known peer, and the reads and writes of the device.
    pub(super) count: Counters,
    /// Source addresses that all peers may use: those of the network from which the cluster migrates.
    pub(super) old_range: std::sync::OnceLock<weave_proto::Cidr>,
    /// An eventfd that wakes all threads when the engine stops.
    pub(super) wake: OwnedFd,
    pub(super) stopping: AtomicBool,
    pub(super) events: EventSink,
    /// Number of allocations of a packet thread.
    #[cfg(test)]
    pub(super) allocated: std::sync::atomic::AtomicU64,
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, EngineState> {
        lock(&self.state)
    }

    pub(super) fn waiting(&self) -> MutexGuard<'_, WaitingPackets> {
        lock(&self.waiting)
    }

    /// Calls `change` and returns its result. Publishes a new table if the state has changed.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut EngineState) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        if let Some(table) = state.take_table() {
            self.table.store(Arc::new(table));
        }
        result
    }

    pub(super) fn emit(&self, event: Event) {
        (self.events)(event);
    }

    /// Notes that a record was decrypted with another *epoch*: a generation of the session's keys.
    #[cold]
    pub(super) fn on_opened(&self, session: u32, epoch: u8) {
        self.change(|state| state.handle_opened(session, epoch, Instant::now()));
    }

    /// Notes that the peer has received a record of this epoch.
    #[cold]
    pub(super) fn on_confirmed(&self, session: u32, epoch: u8) {
        self.change(|state| state.handle_confirmed(session, epoch));
    }

    /// Stores the peer's new address and reports it, unless another thread has done so.
    #[cold]
    pub(super) fn on_roamed(&self, session: &ReceiveSession, port: Port, to: SocketAddr) {
        let has_moved = self.change(|state| state.handle_source(session.index, port, to));
        if has_moved {
            self.emit(Event::Roamed { peer: session.peer, to });
        }
    }
}
