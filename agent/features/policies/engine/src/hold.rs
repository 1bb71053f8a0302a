//! Delays the first packets of a container until the rules for its labels are in the kernel.
//!
//! Docker and podman report the labels only after the container has started. The policies drop its packets
//! until then, and a resolver repeats a lost question only after seconds. So the table `inet weave_hold`
//! passes these packets to a queue of netfilter. A released packet still meets all policies. So does a packet
//! that is not held, whatever fails here.
//!
//! The table and the thread that reads the queue exist only while containers start.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use weave_kernel::Netlink;
use weave_kernel::nftables::{Drift, correct, drift, remove_table};
use weave_kernel::queue::{HeldPacket, PacketQueue, QueueEvent};
use weave_nftables::packet_path::{HOLD, HOLD_QUEUE, HOLD_TABLE};
use weave_nftables::{
    Batch, Element, FilledTable, IpFamily, KeyField, Rule, Set, Table, TableFamily, octets,
};
use weave_node::firewall::temporary_tables;
use weave_os::sync::lock;
use weave_reporting::notes::{Notes, ProblemKind};

/// The sets with the addresses whose packets wait.
const SETS: [(IpFamily, &str); 2] = [(IpFamily::V4, "sources"), (IpFamily::V6, "sources_ipv6")];
/// The most packets of one address that wait. This limits the memory that a container can occupy.
const MAX_PACKETS: usize = 256;
/// How often the thread checks whether packets are due.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the table stays after its last use. Its deletion drops the packets in all queues, such as the
/// first DNS answer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Where the source address is in the header of a packet.
const IPV4_SOURCE_AT: usize = 12;
const IPV6_SOURCE_AT: usize = 8;

/// Holds the packets from some addresses. Dropping it removes the table.
#[derive(Debug, Default)]
pub struct PacketHold(Arc<Mutex<Option<HoldTable>>>);

/// The table in the kernel, and the packets in its queue.
#[derive(Debug)]
struct HoldTable {
    netfilter: Netlink,
    sources: BTreeMap<IpAddr, HeldSource>,
    /// The addresses that the last write has put into the kernel's sets. Empty if it has failed.
    in_kernel: BTreeSet<IpAddr>,
    last_used: Instant,
}

#[derive(Debug, Default)]
struct HeldSource {
    /// The IDs of its packets, the oldest first.
    packets: Vec<u32>,
    release: Release,
}

/// When the packets of an address are released.
#[derive(Debug, Default)]
enum Release {
    /// The container's labels are not known yet.
    #[default]
    Pending,
    At(Instant),
}

impl HeldSource {
    fn is_due(&self, now: Instant) -> bool {
        matches!(self.release, Release::At(due) if due <= now)
    }
}

impl PacketHold {
    /// Holds the packets from these addresses. Releases those from all others after `delay`, and reports a
    /// failure of that in `notes`.
    ///
    /// # Errors
    /// Returns an error if the kernel cannot queue packets, or another program reads the queue. The next call
    /// tries again.
    pub fn set(&self, addresses: &BTreeSet<IpAddr>, delay: Duration, notes: &Notes) -> io::Result<()> {
        let mut table = lock(&self.0);
        if table.is_none() && !addresses.is_empty() {
            *table = Some(self.start(notes)?);
        }

        match table.as_mut() {
            Some(table) => table.set_sources(addresses, Instant::now() + delay),
            None => Ok(()),
        }
    }

    /// Creates the table, and starts the thread that reads its queue. The caller must hold the lock until it has
    /// stored the table, because the thread ends if there is none.
    fn start(&self, notes: &Notes) -> io::Result<HoldTable> {
        let queue = PacketQueue::bind(HOLD_QUEUE, POLL_INTERVAL)?;
        let table = HoldTable::create()?;
        let shared = Arc::clone(&self.0);
        let notes = notes.clone();
        std::thread::Builder::new()
            .name("packet-hold".to_owned())
            .spawn(move || read_queue(queue, &shared, &notes))?;
        Ok(table)
    }
}

impl Drop for PacketHold {
    fn drop(&mut self) {
        *lock(&self.0) = None;
    }
}

/// Reads and releases packets, until the table is idle or gone.
fn read_queue(queue: PacketQueue, shared: &Mutex<Option<HoldTable>>, notes: &Notes) {
    let mut buffer = vec![0; PacketQueue::BUFFER_LEN];
    loop {
        let packet = match queue.receive(&mut buffer) {
            Ok(QueueEvent::Packet(packet)) => Some(packet),
            Ok(QueueEvent::TimedOut | QueueEvent::Closed) => None,
            Ok(QueueEvent::Refused(error)) => {
                tracing::debug!(%error, "the kernel has refused to release a held packet");
                None
            }
            // The socket was full, so some packets have gone on to the policies without waiting.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOBUFS) => None,
            Err(error) => {
                report_lost_packets(notes, &error);
                // A lasting error returns at once, so the loop would occupy a core.
                std::thread::sleep(POLL_INTERVAL);
                None
            }
        };
        let mut slot = lock(shared);
        let Some(table) = slot.as_mut() else { return };
        if let Err(error) = table.handle(&queue, packet) {
            report_lost_packets(notes, &error);
        }

        if table.last_used.elapsed() > IDLE_TIMEOUT {
            *slot = None;
            // The next table can bind the queue as soon as the lock is free.
            drop(queue);
            return;
        }
    }
}

fn report_lost_packets(notes: &Notes, error: &io::Error) {
    let warning = format!(
        "a new container may have lost its first packets, which the agent could not release: {error}"
    );
    notes.set(ProblemKind::FirstPackets, Some(warning));
}

impl HoldTable {
    fn create() -> io::Result<Self> {
        let netfilter = Netlink::open_netfilter().map_err(io::Error::other)?;
        replace(&netfilter, &table(&BTreeSet::new()))?;
        Ok(Self {
            netfilter,
            sources: BTreeMap::new(),
            in_kernel: BTreeSet::new(),
            last_used: Instant::now(),
        })
    }

    /// Holds the packets from these addresses, and schedules the release of all others.
    fn set_sources(&mut self, addresses: &BTreeSet<IpAddr>, release_at: Instant) -> io::Result<()> {
        for source in self.sources.values_mut() {
            if let Release::Pending = source.release {
                source.release = Release::At(release_at);
            }
        }

        for &address in addresses {
            self.sources.entry(address).or_default().release = Release::Pending;
        }
        if addresses.is_subset(&self.in_kernel) { Ok(()) } else { self.write() }
    }

    /// Handles a new packet, if there is one, and releases those that are due.
    fn handle(&mut self, queue: &PacketQueue, packet: Option<HeldPacket>) -> io::Result<()> {
        let now = Instant::now();
        if !self.sources.is_empty() {
            self.last_used = now;
        }
        if let Some(packet) = packet {
            self.hold_or_release(queue, &packet)?;
        }
        self.release_due(queue, now)
    }

    /// Holds a packet if its source is held and has room for it.
    fn hold_or_release(&mut self, queue: &PacketQueue, packet: &HeldPacket) -> io::Result<()> {
        match source_address(&packet.bytes).and_then(|address| self.sources.get_mut(&address)) {
            Some(source) if source.packets.len() < MAX_PACKETS => source.packets.push(packet.id),
            Some(_) | None => queue.release_only(packet.id)?,
        }
        Ok(())
    }

    /// Releases the packets of the sources that are due, and removes these from the kernel's sets.
    /// Continues after an error, and returns the first.
    fn release_due(&mut self, queue: &PacketQueue, now: Instant) -> io::Result<()> {
        let count_before = self.sources.len();
        let mut result = Ok(());
        for (_, source) in self.sources.extract_if(.., |_, source| source.is_due(now)) {
            for id in source.packets {
                let released = queue.release_only(id);
                result = result.and(released);
            }
        }
        let written = if self.sources.len() < count_before { self.write() } else { Ok(()) };
        result.and(written)
    }

    fn write(&mut self) -> io::Result<()> {
        self.in_kernel.clear();
        let addresses = self.sources.keys().copied().collect();
        let table = table(&addresses);
        match drift(&self.netfilter, &table).map_err(io::Error::other)? {
            Drift::Skeleton => replace(&self.netfilter, &table)?,
            other @ (Drift::None | Drift::Elements(_)) => {
                correct(&self.netfilter, &table, other).map(drop).map_err(io::Error::other)?
            }
        }
        self.in_kernel = addresses;
        Ok(())
    }
}

impl Drop for HoldTable {
    fn drop(&mut self) {
        // A table that stays has no effect, because the kernel skips a queue without a reader.
        if let Err(error) = remove_table(&self.netfilter, TableFamily::Inet, HOLD_TABLE) {
            tracing::debug!(%error, table = HOLD_TABLE, "cannot remove a temporary table");
        }
    }
}

/// Creates the table as a temporary one of this process, in place of any other.
fn replace(netfilter: &Netlink, table: &FilledTable) -> io::Result<()> {
    let mut batch = Batch::new();
    batch.delete_table_if_exists(TableFamily::Inet, HOLD_TABLE);
    temporary_tables::create(&mut batch, HOLD_TABLE);
    batch.extend_table(&table.skeleton, |set| table.elements.get(set).into_iter().flatten());
    netfilter.transaction(&batch.finish())
}

/// Returns the table that queues the packets from these addresses.
fn table(addresses: &BTreeSet<IpAddr>) -> FilledTable {
    let mut sets = Vec::new();
    let mut rules = Vec::new();
    let mut elements = BTreeMap::new();
    for (family, set) in SETS {
        sets.push(Set::new(set, vec![KeyField::address(family)]));
        rules.push(Rule::new().ip(family).within([family.source()], set).queue(HOLD_QUEUE));
        let of_family = addresses.iter().filter(|&&address| IpFamily::of(address) == family);
        elements.insert(set.to_owned(), of_family.map(|&address| Element::new(octets(address))).collect());
    }

    let chains = vec![HOLD.chain(rules)];
    let skeleton =
        Table { table_family: TableFamily::Inet, name: HOLD_TABLE, counters: Vec::new(), sets, chains };
    FilledTable { skeleton, elements }
}

/// Returns the source address in a packet's header of IPv4 or IPv6.
fn source_address(packet: &[u8]) -> Option<IpAddr> {
    let version = packet.first()? >> 4;
    if version == 4 {
        let octets: [u8; 4] = *packet.get(IPV4_SOURCE_AT..)?.first_chunk()?;
        Some(octets.into())
    } else {
        let octets: [u8; 16] = *packet.get(IPV6_SOURCE_AT..)?.first_chunk()?;
        Some(octets.into())
    }
}
