//! The flow cache: lets most packets of a busy flow skip the bridge, the routes and netfilter. A *flow* is
//! one direction of a TCP or UDP connection.
//!
//! ```text
//!   port or a tunnel ── repeat ─┬─ no lease: guard, bridge, NAT, policies, routes, other firewalls ── witness ─┬─ port or a tunnel
//!                               └─ lease: the changes that the witness has seen ───────────────────────────────┘
//! ```
//! The cache decides nothing, and knows neither policies nor peers. Its BPF programs, `repeat` and `witness`
//! above, are in `bpf/cache.c`. The *ordinary way* is the upper line: a packet's way through the kernel
//! without the cache.
//!
//! 1. `repeat` counts the packets of each flow, and reports a busy one.
//! 2. The agent gives the flow a *permit* for ten seconds, with the translation that connection tracking has
//!    for it ([`admission`]).
//! 3. The next packet takes the ordinary way. If it reaches `witness` as expected, the flow has a *lease* for
//!    100 ms.
//! 4. `repeat` changes and forwards packets like that one, unless they are larger. It puts those for a pod
//!    directly into the pod. After the lease, step 3 follows again.
//!
//! So each change of the ordinary way applies within 100 ms, whoever makes it. The programs end with the
//! agent's process. docs/adr/0023 has the reasons. The outer headers of VXLAN have leases of their own, which
//! also serve short connections ([`shortcut`]).
//!
//! The crate also loads the agent's only other program, which serves encrypted tunnels ([`steering`]).

mod admission;
mod devices;
mod error;
mod ipsec;
mod layout;
mod notifications;
mod permits;
mod programs;
mod published;
mod shortcut;
mod steering;
mod uplink;
mod worker;

use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use aya::EbpfLoader;
use rustix::event::{PollFd, PollFlags};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::sync::{oneshot, watch};
use weave_kernel::tun::Steering;
use weave_proto::local::status::{CacheState, FlowCacheStatus, PeerTraffic, ShortcutStatus};
use weave_proto::{Names, PeerName};

use self::devices::has_busy_pod;
use self::error::{Error, Result, describe};
use self::programs::Programs;
use self::published::Published;
use self::shortcut::Shortcut;
use self::worker::{TICK, Worker, poll_for};

/// A flow can be busy only after its pod has sent or received this many packets. `bpf/busy.h` has the same
/// constant.
const BUSY_PACKETS: u64 = 64;

/// After this time, a flow or a peer must be busy again, and still meet the requirements.
const PERMIT_LIFETIME: Duration = Duration::from_secs(10);

/// How long a node without a busy pod waits before it loads the programs. That takes about 50 ms of processor
/// time and the kernel's lock for devices. A new node needs both to join the mesh and to attach its first
/// pods.
const LOAD_DELAY: Duration = Duration::from_secs(60);

/// What the cache's thread needs to start.
#[derive(Debug)]
pub struct CacheSettings {
    /// The names of the bridge and its ports, and the UDP port for VXLAN.
    pub names: &'static Names,
    /// The TUN device that gets the program for encrypted tunnels. `None` if no device needs it.
    pub steering: Option<Steering>,
    /// Whether the outer headers of VXLAN are cached, too.
    pub has_shortcut: bool,
}

/// The handle of the cache's thread. The cache ends when it is dropped.
#[derive(Debug)]
pub struct CacheThread {
    /// Closing the pipe stops the thread.
    stop_writer: PipeWriter,
    /// The channel closes when the thread has ended.
    ended: oneshot::Receiver<()>,
}

impl CacheThread {
    /// Returns when all flows take the ordinary way, and connection tracking is corrected.
    pub async fn stop(self) {
        drop(self.stop_writer);
        // Nothing is ever sent, so the result is the error of a closed channel.
        drop(self.ended.await);
    }
}

/// The status and the counters of the cache.
#[derive(Debug)]
pub struct FlowCache {
    published: watch::Sender<Published>,
    changes: watch::Receiver<Published>,
}

impl FlowCache {
    /// Returns a cache that the operator has switched off.
    pub fn off() -> Self {
        let (published, changes) = watch::channel(Published::default());
        Self { published, changes }
    }

    /// Starts the thread in the network namespace of the caller. It loads the programs when a pod has
    /// traffic, or after a minute. If the kernel refuses them, the status says why.
    pub fn start(settings: CacheSettings) -> io::Result<(Self, CacheThread)> {
        let cache = Self::off();
        let (stop_pipe, stop_writer) = io::pipe()?;
        let (running, ended) = oneshot::channel();
        let published = cache.published.clone();
        published.send_modify(|Published { status, .. }| {
            status.state = CacheState::On;
            if settings.has_shortcut {
                status.shortcut = Some(ShortcutStatus::default());
            }
        });
        std::thread::Builder::new().name("weave-flows".to_owned()).spawn(move || {
            if let Err(error) = run(settings, &published, &stop_pipe) {
                let reason = describe(&error);
                tracing::info!(reason, "all packets take the ordinary way, without the flow cache");
                published.send_modify(|published| published.set_unavailable(reason));
            }
            drop(running);
        })?;
        Ok((cache, CacheThread { stop_writer, ended }))
    }

    /// Returns the status. Its counters are up to a second old.
    pub fn status(&self) -> FlowCacheStatus {
        self.changes.borrow().status.clone()
    }

    /// Returns a warning if encrypted tunnels lack their program.
    pub fn steering_warning(&self) -> Option<String> {
        self.changes.borrow().steering_warning.clone()
    }

    /// Waits until the status has changed in more than its counters. Cancel-safe.
    pub async fn changed(&mut self) {
        // `self` has a sender, so the channel stays open.
        let _ = self.changes.changed().await;
    }

    /// Adds the cached packets to those that the firewall has counted. Forgets the peers that are not listed.
    pub fn add_received_and_prune(&self, peers: &mut BTreeMap<PeerName, PeerTraffic>) {
        self.published.send_if_modified(|published| {
            published.received.retain(|peer, cached| {
                let Some(sum) = peers.get_mut(peer) else { return false };
                sum.received_packets += cached.packets;
                sum.received_bytes += cached.bytes;
                true
            });
            // The status has not changed, so no receiver is woken.
            false
        });
    }
}

/// Returns whether the agent has the right to load programs. False if its capabilities are unreadable.
pub fn is_permitted() -> bool {
    let sufficient = CapabilitySet::BPF | CapabilitySet::SYS_ADMIN;
    capabilities(None).is_ok_and(|own| own.effective.intersects(sufficient))
}

/// Runs the cache until the other end of `stop_pipe` is closed.
fn run(settings: CacheSettings, published: &watch::Sender<Published>, stop_pipe: &PipeReader) -> Result<()> {
    let CacheSettings { names, steering, has_shortcut } = settings;
    if !is_permitted() {
        return Err(Error::NotPermitted);
    }
    if wait_until_needed(names, stop_pipe)?.is_break() {
        return Ok(());
    }
    let programs = load(steering, published);
    // The loader has read the descriptions of all types of the kernel (BTF), even if it has failed.
    // They are freed now, but the allocator would keep their memory.
    weave_kernel::sys::release_free_memory();
    let programs = programs?;
    let shortcut = if has_shortcut { Some(Shortcut::new(names.vxlan_port)) } else { None };
    Worker::new(names, programs, shortcut, published)?.run(stop_pipe)
}

/// Waits until a pod is busy, or for [`LOAD_DELAY`]. Returns `Break` if the other end of `stop_pipe` is
/// closed first.
fn wait_until_needed(names: &Names, stop_pipe: &PipeReader) -> Result<ControlFlow<()>> {
    let load_at = Instant::now() + LOAD_DELAY;
    while Instant::now() < load_at {
        if has_busy_pod(names).map_err(Error::ListDevices)? {
            break;
        }
        let mut awaited = [PollFd::new(stop_pipe, PollFlags::IN)];
        let ready_files = poll_for(&mut awaited, TICK).map_err(Error::Poll)?;
        if ready_files > 0 {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Loads all programs, and returns those of the cache.
fn load(steering: Option<Steering>, published: &watch::Sender<Published>) -> Result<Programs> {
    let mut loader = EbpfLoader::new();
    loader.btf(None);
    if let Some(steering) = steering
        && let Err(error) = steering::attach(&mut loader, &steering)
    {
        let warning = format!(
            "requests in encrypted tunnels wait behind streams, because the kernel refuses a BPF program: {}",
            describe(&error)
        );
        published.send_modify(|published| published.steering_warning = Some(warning));
    }
    Programs::load(&mut loader)
}
