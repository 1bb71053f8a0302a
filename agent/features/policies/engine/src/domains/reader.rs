//! The thread that reads the DNS packets which the kernel holds for it. Before it releases an answer, it
//! *opens* the addresses in it: the policy table then lets the pod connect to them.
//!
//! The kernel holds packets only while *heartbeats* arrive. The thread sends them itself, between two
//! packets. So whatever makes it stand still also makes DNS bypass it.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use weave_kernel::queue::{HeldPacket, PacketQueue, QueueEvent};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::Hook;
use weave_os::sync::lock;
use weave_policy::DnsAnswer;
use weave_policy::nftables::{DNS_QUEUE, HEARTBEAT_ADDRESS, HEARTBEAT_LIFETIME, queue_probe};
use weave_state_files::data_dir::DataFile;

use super::clock::uptime;
use super::journal::Journal;
use super::lookups::Lookups;
use super::shared::Shared;

/// The thread may wait this long for a packet just before a heartbeat is due, so the longest gap is twice
/// this time.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const _: () = assert!(2 * HEARTBEAT_INTERVAL.as_millis() < HEARTBEAT_LIFETIME.as_millis());
/// The pause after a failed read, so that a lasting error does not occupy a core.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// What the status says if the journal cannot be written.
const JOURNAL_FAILED: &str = "a restart would close addresses";

/// Why the thread could not start.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartError {
    #[error(transparent)]
    Netfilter(#[from] KernelError),
    #[error(
        "the kernel needs the modules nft_compat and xt_NFQUEUE (on RHEL 10 and its relatives, install the package \
         kernel-modules-extra of the running kernel): {0}"
    )]
    QueueRule(io::Error),
    #[error(
        "the kernel lacks the module nfnetlink_queue, or another program reads the queue {queue}: {0}",
        queue = DNS_QUEUE
    )]
    BindQueue(io::Error),
    #[error("cannot use 127.0.0.1: {0}")]
    Loopback(io::Error),
    #[error(transparent)]
    Thread(io::Error),
}

/// The running thread. Dropping it releases the held packets, and ends the thread.
pub(super) struct Reader {
    sockets: Arc<Sockets>,
    thread: Option<JoinHandle<()>>,
}

struct Sockets {
    queue: PacketQueue,
    heartbeats: UdpSocket,
    is_closed: AtomicBool,
}

impl Reader {
    /// Becomes the reader of the kernel's queue, and starts the thread.
    pub(super) fn start(shared: Shared, journal_file: &DataFile, min_ttl: u32) -> Result<Self, StartError> {
        let sockets = Arc::new(Sockets::open()?);
        let journal = Journal::new(journal_file);
        let worker =
            Worker { sockets: Arc::clone(&sockets), shared, journal, lookups: Lookups::default(), min_ttl };
        let thread = std::thread::Builder::new()
            .name("dns-reader".to_owned())
            .spawn(|| worker.run())
            .map_err(StartError::Thread)?;
        Ok(Self { sockets, thread: Some(thread) })
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.sockets.is_closed.store(true, Ordering::Release);
        if let Err(error) = self.sockets.queue.close() {
            // The thread still ends at its next timeout.
            tracing::debug!(%error, "cannot close the queue of DNS packets");
        }
        let Some(thread) = self.thread.take() else { return };
        if thread.join().is_err() {
            tracing::error!("the thread that reads DNS packets has panicked");
        }
    }
}

impl Sockets {
    fn open() -> Result<Self, StartError> {
        // The kernel must accept a rule with a queue. Otherwise it would refuse all policies.
        Netlink::open_netfilter()?.transaction(&queue_probe()).map_err(StartError::QueueRule)?;
        let queue = PacketQueue::bind(DNS_QUEUE, HEARTBEAT_INTERVAL).map_err(StartError::BindQueue)?;
        let heartbeats = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).map_err(StartError::Loopback)?;
        Ok(Self { queue, heartbeats, is_closed: AtomicBool::new(false) })
    }

    fn send_heartbeat(&self) {
        match self.heartbeats.send_to(&[], HEARTBEAT_ADDRESS) {
            Ok(_) => {}
            // The policy table notes the heartbeat and drops it, which the kernel reports as EPERM.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            Err(error) => tracing::debug!(%error, "cannot send the heartbeat of the DNS reader"),
        }
    }
}

/// The thread's state.
struct Worker {
    sockets: Arc<Sockets>,
    shared: Shared,
    journal: Journal,
    lookups: Lookups,
    min_ttl: u32,
}

impl Worker {
    fn run(mut self) {
        let mut buffer = vec![0; PacketQueue::BUFFER_LEN];
        let mut next_heartbeat = Instant::now();
        loop {
            if next_heartbeat <= Instant::now() {
                next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
                self.sockets.send_heartbeat();
                self.clean_up();
            }
            match self.sockets.queue.receive(&mut buffer) {
                Ok(QueueEvent::Packet(packet)) => self.handle(&packet),
                Ok(_) | Err(_) if self.sockets.is_closed.load(Ordering::Acquire) => return,
                Ok(QueueEvent::TimedOut | QueueEvent::Closed) => {}
                Ok(QueueEvent::Refused(error)) => {
                    tracing::debug!(%error, "the kernel has refused to release a DNS packet");
                }
                Err(error) => {
                    self.shared.note_error("the agent has missed DNS packets", &error);
                    // ENOBUFS means that the socket was full, so a pause would miss more packets.
                    if Errno::from_io_error(&error) != Some(Errno::NOBUFS) {
                        std::thread::sleep(ERROR_PAUSE);
                    }
                }
            }
        }
    }

    fn handle(&mut self, packet: &HeldPacket) {
        // The policy table queues questions before routing, and answers at a later hook.
        let is_from_pod = packet.hook == Hook::Prerouting as u8;
        if is_from_pod {
            self.lookups.handle_from_pod(&packet.bytes);
        } else {
            for answer in self.lookups.handle_to_pod(&packet.bytes) {
                self.learn(&answer);
            }
        }
        if let Err(error) = self.sockets.queue.release_up_to(packet.id) {
            self.shared.note_error("cannot release a DNS packet", &error);
        }
    }

    /// Stores the addresses of an answer on the disk, and lets the pod connect to them.
    fn learn(&mut self, answer: &DnsAnswer) {
        let learned = lock(&self.shared.resolutions).learn(answer, self.min_ttl, uptime());
        if learned.is_empty() {
            return;
        }
        if let Err(error) = self.journal.append(&learned) {
            self.shared.note_error(JOURNAL_FAILED, &error);
        }
        if let Err(error) = self.shared.add_openings(learned) {
            self.shared.note_error("cannot open resolved addresses", &error);
        }
    }

    /// Forgets the lookups of pods that are gone, and shortens the journal.
    fn clean_up(&mut self) {
        let resolutions = lock(&self.shared.resolutions);
        self.lookups.retain_pods(|pod| resolutions.has_rules_for(pod));
        if self.journal.needs_rewrite(resolutions.count()) {
            let all: Vec<_> = resolutions.all().collect();
            drop(resolutions);
            if let Err(error) = self.journal.rewrite(&all) {
                self.shared.note_error(JOURNAL_FAILED, &error);
            }
        }
    }
}
