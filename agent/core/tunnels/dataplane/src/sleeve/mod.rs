//! The sleeve engine: threads that encrypt packets from the device `weave-tun`, and decrypt records from
//! peers.
//!
//! ```text
//!            ┌ outbound ─▶ read ─ route lookup ─ segment, encrypt ─ send with GSO ──▶ ┐
//! weave-tun ─┤                                                                        ├─ UDP 6785
//!            └ inbound  ◀─ write ─ coalesce ─ decrypt ─ replay check ─ receive run ◀─ ┘
//! ```
//!
//! The *driver* (`crate::driver`) owns the engine. A *run* is a buffer with several received datagrams of one
//! sender (UDP GRO).
//!
//! **Threads.** Each queue of the device has one operating system thread, because waking an async task costs
//! more than handling a packet. The thread serves both directions in turn. One thread per direction needed a
//! sixth more processor time, because each TCP acknowledgement woke the second one (docs/adr/0019).
//!
//! More queues use more processors. The kernel keeps a flow on one queue of the device. The queue byte of a
//! record selects the thread with the same number on the other node. So no flow is reordered.
//! `weave_flow_cache` may reserve the first queue, the *express queue*, for flows with small packets. A
//! thread sleeps in `poll` on the device, the socket, and an event file that is written to stop the engine.
//!
//! **Tables.** The threads read an immutable table, which is replaced as a whole. So they need no lock, only
//! one atomic load per packet to see whether there is a new table. They report rare events through
//! [`Shared`]: a peer's new address, a new or confirmed epoch, a probe. A sleeping thread holds no table,
//! because that would keep erased keys in memory.
//!
//! **Sessions.** The driver opens a session with a secret ([`Engine::open_session`]), and selects the session
//! to send with to each peer ([`Engine::set_peers`]). Records of all open sessions are decrypted. So a new
//! session interrupts nothing. [`weave_sleeve::session`] changes the keys; the driver calls
//! [`Engine::on_tick`] regularly for that.
//!
//! **Sessions on demand.** Packets to some peers wait if there is no session ([`waiting`]). The engine
//! reports that, and sends them as soon as the driver selects a session.
//!
//! **Roaming.** UDP records are sent to the source address of the peer's newest authentic UDP record on the
//! same port.
//!
//! **Ports.** Where UDP 6785 is blocked, records share the port of the links with QUIC
//! ([`weave_sessions::ports`]).
//!
//! **Transports.** Records travel over UDP, over a QUIC connection, or in relay frames through another node.
//! The driver selects the transport to each peer ([`PeerConfig`]). Records are accepted from any transport.
//! Relay frames for other peers are forwarded without decryption, entire runs in place.
//!
//! The crate `weave-sleeve` has the packet formats and the cryptography. This module has the files, threads
//! and tables.

mod backlog;
mod counters;
mod device_writer;
mod endpoint;
mod engine_state;
mod inbound;
mod outbound;
mod quic;
mod quic_connection;
mod record_receiver;
mod session_state;
mod shared;
mod socket;
mod table;
mod waiting;
mod worker;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Instant;

use arc_swap::ArcSwap;
use rustix::event::EventfdFlags;
use weave_kernel::tun::Tun;
use weave_os::task::{self, Task};
use weave_proto::PeerName;
use weave_sessions::ports::PortChoice;
use weave_sessions::sessions::{SessionCounts, SessionSettings};

use self::engine_state::{EngineState, ProbeRequest};
use self::record_receiver::RecordReceiver;
use self::shared::{Shared, Worker};
use self::socket::Socket;
use self::table::Table;

pub use self::counters::{Counters, CountersSnapshot};
pub use self::endpoint::{Egress, NextHop, RecordSource, SendVia};
pub use self::engine_state::PeerConfig;
pub use self::quic::{MAX_UDP_PAYLOAD, configure_transport};
pub use self::quic_connection::QuicConnection;
pub use self::shared::{Event, EventSink};

/// The names of the packet threads begin with this.
pub const THREAD_PREFIX: &str = "sleeve-";

/// An error while the engine starts.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The port is in use or not allowed.
    #[error("bind UDP {listen}: {source}")]
    Bind {
        /// The address.
        listen: SocketAddr,
        /// The kernel's error.
        source: io::Error,
    },
    /// The device has no queue, or an event file or a thread could not be created.
    #[error("start the sleeve threads: {0}")]
    Start(#[source] io::Error),
}

/// The running engine. Dropping it stops the threads and waits for them. The device persists.
pub struct Engine {
    shared: Arc<Shared>,
    /// One per queue of the device.
    workers: Vec<Worker>,
    /// The driver and the QUIC connections use the files of the first queue.
    first_worker: Worker,
    threads: Vec<JoinHandle<()>>,
}

impl Engine {
    /// Starts the engine of the node `name`, with one thread per queue of the device.
    ///
    /// # Errors
    /// Returns an error if the device has no queue, the address cannot be bound, or a thread cannot start.
    pub fn start(
        name: PeerName,
        tun: Tun,
        listen: SocketAddr,
        events: EventSink,
    ) -> Result<Self, EngineError> {
        // A record names its queue in one byte.
        let queues = u8::try_from(tun.queues.len()).unwrap_or(u8::MAX);
        let sockets =
            Socket::bind_group(listen, queues).map_err(|source| EngineError::Bind { listen, source })?;
        let wake = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map_err(|error| EngineError::Start(error.into()))?;

        let shared = Arc::new(Shared {
            name,
            table: Arc::new(ArcSwap::from_pointee(Table::default())),
            state: Mutex::new(EngineState::new(name)),
            waiting: Mutex::default(),
            count: Counters::default(),
            old_range: std::sync::OnceLock::new(),
            wake,
            stopping: AtomicBool::new(false),
            events,
            #[cfg(test)]
            allocated: Default::default(),
        });

        let mut workers = Vec::new();
        for (queue, (file, socket)) in tun.queues.into_iter().zip(sockets).enumerate() {
            let tun = Arc::new(file);
            let socket = Arc::new(socket);
            workers.push(Worker { queue, tun, socket, shared: Arc::clone(&shared) });
        }
        let Some(first_worker) = workers.first().cloned() else {
            return Err(EngineError::Start(io::Error::other("the device has no queue")));
        };

        // If a thread cannot start, dropping the engine stops the earlier ones.
        let mut engine = Self { shared, workers: workers.clone(), first_worker, threads: Vec::new() };
        for worker in workers {
            let builder = std::thread::Builder::new().name(format!("{THREAD_PREFIX}{}", worker.queue));
            let thread = builder.spawn(move || worker::run(&worker)).map_err(EngineError::Start)?;
            engine.threads.push(thread);
        }
        Ok(engine)
    }

    /// Also exchanges the records of later sessions at `listen`, where the socket of the links must be bound
    /// already.
    ///
    /// # Errors
    /// Returns an error if the port cannot be shared. The engine must then be dropped, because it may receive
    /// QUIC's packets.
    pub fn share_link_port(&self, listen: SocketAddr) -> Result<(), EngineError> {
        let queues = self.workers.len() as u32;
        for Worker { socket, .. } in &self.workers {
            socket.share_link_port(listen, queues).map_err(|source| EngineError::Bind { listen, source })?;
        }
        self.shared.state().link_port = Some(listen.port());
        Ok(())
    }

    /// Sets the port at which the link of a session reaches the peer.
    pub fn set_remote_link_port(&self, session: u32, port: u16) {
        self.shared.change(|state| state.set_remote_link_port(session, port));
    }

    /// Calls `update`, and sends the session's packets on the port that is selected afterwards. Returns the
    /// result of `update`, or `None` if the session is not open.
    pub fn update_port_choice<T>(
        &self,
        session: u32,
        update: impl FnOnce(&mut PortChoice) -> T,
    ) -> Option<T> {
        self.shared.change(|state| state.update_port_choice(session, update))
    }

    /// Accepts source addresses in `range` from all peers, for a migration from another network. Only the
    /// first call counts.
    pub fn accept_sources(&self, range: weave_proto::Cidr) {
        self.shared.old_range.get_or_init(|| range);
    }

    /// Sends packets for other networks to the exit nodes of their routes, and accepts the replies. Must precede
    /// [`Self::set_peers`].
    pub fn follow_routes(
        &self,
        forwarding: tokio::sync::watch::Receiver<weave_exit_routes::forwarding::Forwarding>,
    ) {
        self.shared.state().forwarding = Some(forwarding);
    }

    /// Replaces the peers, with their pods' addresses and the sessions to send with. Sends the packets that
    /// have waited for these.
    pub fn set_peers(&self, peers: Vec<PeerConfig>) {
        let mut state = self.shared.state();
        state.set_peers(peers);
        let Some(table) = state.take_table() else { return };
        let worker = &self.first_worker;

        // Send the waiting packets before the threads get the table, so that newer packets do not overtake
        // them.
        let mut waiting = self.shared.waiting();
        let encapsulator = &mut state.encapsulator;
        waiting.release(
            |frame| outbound::send_now(frame, &table, worker.queue, &worker.socket, encapsulator),
            Instant::now(),
        );
        self.shared.table.store(Arc::new(table));
    }

    /// Opens a session with the secret that both peers have `exported` from their TLS connection. Its records
    /// are decrypted from now on. [`Engine::set_peers`] selects it for sending.
    pub fn open_session(&self, settings: SessionSettings, exported: &[u8], now: Instant) {
        let remote = self.first_worker.socket.mapped(settings.remote.to_socket_addr()).into();
        self.shared.change(|state| state.open_session(SessionSettings { remote, ..settings }, exported, now));
    }

    /// Closes a session and drops its keys.
    pub fn close_session(&self, index: u32) {
        self.shared.change(|state| state.close_session(index));
    }

    /// Changes the keys that are due, and drops packets that have waited too long. It must be called once per
    /// second, because only this function checks how often a key was used.
    pub fn on_tick(&self, now: Instant) {
        self.shared.waiting().drop_expired(now);
        self.shared.change(|state| state.on_tick(now));
    }

    /// Sends a probe with `content` in a session, in a datagram that is padded to `len` bytes. Returns false
    /// if it was not sent, for example without the session or the transport, or beyond the known path MTU.
    pub fn probe(&self, session: u32, egress: &Egress, content: &[u8], len: usize) -> bool {
        let socket = &self.first_worker.socket;
        self.shared.state().probe(ProbeRequest { session, egress, content, len }, socket)
    }

    /// Sends probes of `len` bytes each by UDP, as one batch. So they use GSO as the packets of a stream do.
    pub(crate) fn probe_in_batch(&self, session: u32, contents: &[impl AsRef<[u8]>], len: usize) {
        let socket = &self.first_worker.socket;
        self.shared.state().probe_in_batch(session, contents, len, socket);
    }

    /// Sets whether the kernel and the NIC split batches into datagrams.
    pub(crate) fn set_gso(&self, uses_gso: bool) {
        for worker in &self.workers {
            worker.socket.set_gso(uses_gso);
        }
    }

    /// Uses a QUIC connection with `peer` as a transport. The returned task receives records until it is
    /// dropped or the connection ends. Needs a tokio runtime.
    pub fn attach_quic(
        &self,
        peer: PeerName,
        connection: quinn::Connection,
        protocol: weave_links::Protocol,
    ) -> (QuicConnection, Task) {
        let receiver = RecordReceiver::new(&self.first_worker);
        let quic = QuicConnection::new(peer, connection, protocol);
        let running = quic::run(quic.clone(), protocol, Arc::clone(&self.shared), receiver);
        (quic, task::spawn("QUIC transport", running))
    }

    /// Returns the counters of a session. `None` if it is not open.
    pub fn session_counts(&self, session: u32) -> Option<SessionCounts> {
        self.shared.state().session_counts(session)
    }

    /// Returns the totals since the engine was started.
    pub fn counters(&self) -> CountersSnapshot {
        self.shared.count.snapshot() + self.shared.state().counters.total()
    }

    /// Returns each peer's part of [`Self::counters`].
    pub fn peer_counters(&self) -> BTreeMap<PeerName, CountersSnapshot> {
        self.shared.state().counters.by_peer().collect()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        // The event file is never read, so it wakes every thread that polls.
        if let Err(error) = rustix::io::write(&self.shared.wake, &1_u64.to_ne_bytes()) {
            tracing::error!(%error, "cannot wake the sleeve threads");
        }
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a sleeve thread has panicked");
            }
        }
    }
}

#[cfg(test)]
mod tests;
