//! A link that delays some packets, so that later ones overtake them. It can also delay all packets and lose some.
//!
//! ```text
//!   node           underlay namespace
//!   eth0 ══ pN <── two threads ──> lateN ══ lateN-br ── br0
//! ```
//! Each thread forwards the frames of one direction. Its socket also receives the frames that the other thread sends. It
//! ignores them: the source MAC address shows a frame's direction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::host::{Host, UPLINK};
use crate::lab::{BRIDGE, Lab};
use crate::raw_link::RawLink;
use crate::rng::SeededRng;

/// How long a thread may take to notice that it must end.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// More than the length of any frame without offloads, jumbo frames included.
const MAX_FRAME_LEN: usize = 10_000;

/// Which packets are delayed, and how long.
#[derive(Debug, Clone, Copy)]
pub struct Reordering {
    /// The share of delayed packets.
    pub percent: u64,
    /// The longest delay. The shortest is a tenth of it.
    pub delay: Duration,
}

/// A link that reorders packets. When it is dropped, the node has no uplink any more.
#[derive(Debug)]
pub struct ReorderingLink {
    stop: Arc<AtomicBool>,
    overtaken: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl ReorderingLink {
    /// Replaces a node's link to the underlay, and disables offloads on its uplink.
    pub fn insert(lab: &Lab, host: &Host, reordering: Reordering) -> Result<Self> {
        Self::with_delays(lab, host, move |rng| {
            let permille = if rng.below(100) < reordering.percent { 100 + rng.below(901) } else { 0 };
            Some(reordering.delay * u32::try_from(permille).unwrap_or_default() / 1000)
        })
    }

    /// As [`Self::insert`]. `delay` returns the delay of the next packet, or `None` if that is lost.
    pub fn with_delays(
        lab: &Lab,
        host: &Host,
        delay: impl Fn(&mut SeededRng) -> Option<Duration> + Copy + Send + 'static,
    ) -> Result<Self> {
        let (node, underlay) = (host.ns()?, lab.underlay());
        let index = host.address().octets()[3];
        let (port, near, far) = (format!("p{index}"), format!("late{index}"), format!("late{index}-br"));
        underlay.ip_batch(&format!(
            "link add {near} type veth peer name {far}\nlink set {port} nomaster\n\
             link set {far} master {BRIDGE} up\nlink set {near} up\n"
        ))?;
        underlay.wait_for_links()?;
        for (namespace, link) in [(&*node, UPLINK), (underlay, far.as_str())] {
            namespace.run(&format!("ethtool -K {link} tx off tso off gso off tx-udp-segmentation off"))?;
        }
        let mac = node.mac(UPLINK)?;
        let (stop, overtaken) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let threads = [(&port, &near, true), (&near, &port, false)].map(|(from, to, outbound)| {
            let mut forwarder = Forwarder {
                from: RawLink::listen(underlay, from)?,
                to: RawLink::open(underlay, to)?,
                rng: SeededRng::from_settings(lab.settings(), u64::from(outbound)),
                overtaken: Arc::clone(&overtaken),
            };
            let stop = Arc::clone(&stop);
            let is_forwarded = move |frame: &[u8]| (frame.get(6..12) == Some(&mac[..])) == outbound;
            underlay.spawn(move || forwarder.run(is_forwarded, delay, &stop))
        });
        Ok(Self { stop, overtaken, threads: threads.into_iter().collect::<Result<_>>()? })
    }

    /// Returns how many packets have been overtaken.
    pub fn overtaken(&self) -> u64 {
        self.overtaken.load(Ordering::Relaxed)
    }
}

impl Drop for ReorderingLink {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Forwards the frames of one direction.
struct Forwarder {
    from: RawLink,
    to: RawLink,
    rng: SeededRng,
    overtaken: Arc<AtomicU64>,
}

impl Forwarder {
    fn run(
        &mut self,
        is_forwarded: impl Fn(&[u8]) -> bool,
        delay: impl Fn(&mut SeededRng) -> Option<Duration>,
        stop: &AtomicBool,
    ) -> Result<()> {
        let mut buffer = vec![0; MAX_FRAME_LEN];
        // Delayed frames by the time when they are due. A number distinguishes those of the same time.
        let mut delayed: BTreeMap<(Instant, u64), Vec<u8>> = BTreeMap::new();
        let mut number = 0_u64;
        while !stop.load(Ordering::Relaxed) {
            let now = Instant::now();
            while let Some(first) = delayed.first_entry().filter(|first| first.key().0 <= now) {
                self.to.send(&first.remove()).context("sending a delayed frame")?;
            }
            let next = delayed.first_key_value().map(|((due, _), _)| due.saturating_duration_since(now));
            let timeout = next.map_or(POLL_INTERVAL, |next| next.min(POLL_INTERVAL));
            let Some(frame) = self.from.receive(timeout, &mut buffer)? else { continue };
            if !is_forwarded(frame) {
                continue;
            }
            let Some(delay) = delay(&mut self.rng) else { continue };
            if delay > Duration::ZERO {
                delayed.insert((Instant::now() + delay, number), frame.to_vec());
                number += 1;
            } else {
                self.overtaken.fetch_add(delayed.len() as u64, Ordering::Relaxed);
                self.to.send(frame).context("sending a frame")?;
            }
        }
        Ok(())
    }
}
