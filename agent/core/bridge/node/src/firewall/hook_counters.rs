//! Counts test packets before and after the chains of other programs, in a temporary table.
//!
//! ```text
//!   test packet ──> early ──> the chains of other programs ──> late ──> dropped
//! ```
//! If only `early` counts a packet, another program has dropped it. No test packet reaches a pod or a socket.
//!
//! When a base chain is deleted, the kernel drops the packets in all queues of netfilter. So while the first packets
//! of containers can wait in one, a finished table only loses its rules, and [`remove_finished_tables`] deletes it later.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_kernel::Netlink;
use weave_kernel::nftables::{count_of, list};
pub(crate) use weave_nftables::packet_path::{CHECK_TABLE, DOCTOR_TABLE, PROBE_TABLE};
use weave_nftables::{
    BaseHook, Batch, Chain, Element, Field, IpFamily, Rule, Table, TableFamily, kind, octets, packet_path,
};

use super::elements::HOLD_TABLE;
use super::temporary_tables;

/// The protocol of forwarded test packets: a number for experiments (RFC 3692).
pub(crate) const PROTOCOL: u8 = 253;
/// The content of all test packets.
pub(crate) const PAYLOAD: &[u8; 12] = b"weave probe.";
/// The counters of each test.
const COUNTERS: [CounterPair; 3] = [
    CounterPair { early: "early0", late: "late0" },
    CounterPair { early: "early1", late: "late1" },
    CounterPair { early: "early2", late: "late2" },
];
/// Longest time to wait for a packet that does not leave the machine.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Time between two reads of the counters.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The names of the counters before and after the other programs' chains. The chains that count have the same
/// names.
struct CounterPair {
    early: &'static str,
    late: &'static str,
}

/// What has happened to the packets of a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// All have passed the hook.
    Passed,
    /// At least one was dropped in the hook.
    Dropped,
    /// None has reached the hook, so the test says nothing.
    Lost,
}

/// The hook that a test examines, with the matches for its packets.
pub(crate) enum HookTest {
    Forward(Rule),
    Input(Rule),
}

impl HookTest {
    /// Returns the hooks of the chains before and after those of other programs.
    const fn hooks(&self) -> (BaseHook, BaseHook) {
        match self {
            Self::Forward(_) => (packet_path::PROBE_FORWARD.hook, packet_path::PROBE_FORWARDED.hook),
            Self::Input(_) => (packet_path::PROBE_INPUT.hook, packet_path::PROBE_DELIVERED.hook),
        }
    }
}

/// Matches the packets of a protocol to an address.
pub(crate) fn packets_to(destination: IpAddr, protocol: u8) -> Rule {
    let family = IpFamily::of(destination);
    Rule::new()
        .ip(family)
        .equals(Field::PROTOCOL, [protocol])
        .equals(family.destination(), octets(destination))
}

/// Returns the address that stands for other networks in test packets. It is one for documentation (RFC 5737, RFC 3849).
pub(crate) fn outside_address(family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => [192, 0, 2, 253].into(),
        IpFamily::V6 => [0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 253].into(),
    }
}

/// Deletes the tables that only lost their rules at the end of their tests, unless packets can still wait in a queue.
pub(crate) fn remove_finished_tables(netfilter: &Netlink) -> io::Result<()> {
    for name in [PROBE_TABLE, CHECK_TABLE, DOCTOR_TABLE] {
        let is_finished =
            has_object(netfilter, kind::TABLE, name)? && !has_object(netfilter, kind::RULE, name)?;
        if is_finished && !can_packets_wait(netfilter)? {
            let mut batch = Batch::new();
            batch.delete_table_if_exists(TableFamily::Inet, name);
            netfilter.transaction(&batch.finish())?;
        }
    }
    Ok(())
}

/// Appends the removal of a table, or only that of its rules if packets can wait in a queue.
fn clear_table(netfilter: &Netlink, batch: &mut Batch, name: &str) {
    // In case of doubt the rules go, and the table follows later.
    if can_packets_wait(netfilter).unwrap_or(true) {
        temporary_tables::create(batch, name);
        batch.flush_table(TableFamily::Inet, name);
    } else {
        batch.delete_table_if_exists(TableFamily::Inet, name);
    }
}

fn can_packets_wait(netfilter: &Netlink) -> io::Result<bool> {
    has_object(netfilter, kind::TABLE, HOLD_TABLE)
}

fn has_object(netfilter: &Netlink, kind: u16, table: &str) -> io::Result<bool> {
    let objects = list(netfilter, kind, TableFamily::Inet, &[table]).map_err(io::Error::other)?;
    Ok(!objects.is_empty())
}

/// The table, which is removed when this is dropped.
pub(crate) struct HookCounters<const TESTS: usize> {
    netfilter: Netlink,
    name: &'static str,
    /// The values that the counters had before the tests. Those of a table that was not deleted go on counting.
    earlier: BTreeMap<&'static str, u64>,
}

impl<const TESTS: usize> HookCounters<TESTS> {
    /// Creates the table. Replaces one that a killed process has left.
    pub(crate) fn new(name: &'static str, tests: [HookTest; TESTS]) -> io::Result<Self> {
        const { assert!(0 < TESTS && TESTS <= COUNTERS.len()) };

        let mut counters = Vec::new();
        let mut chains = Vec::new();
        for (test, CounterPair { early, late }) in tests.into_iter().zip(COUNTERS) {
            let (before, after) = test.hooks();
            let (HookTest::Forward(packets) | HookTest::Input(packets)) = test;
            counters.extend([early, late]);
            chains.push(Chain {
                name: early.into(),
                hook: Some(before),
                rules: vec![packets.clone().count(early)],
            });
            chains.push(Chain {
                name: late.into(),
                hook: Some(after),
                rules: vec![packets.count(late).drop()],
            });
        }

        let table = Table { table_family: TableFamily::Inet, name, counters, sets: Vec::new(), chains };
        let netfilter = Netlink::open_netfilter().map_err(io::Error::other)?;
        let mut batch = Batch::new();
        clear_table(&netfilter, &mut batch, name);
        temporary_tables::create(&mut batch, name);
        batch.extend_table(&table, |_| std::iter::empty::<&Element>());
        netfilter.transaction(&batch.finish())?;

        let mut created = Self { netfilter, name, earlier: BTreeMap::new() };
        for counter in table.counters {
            created.earlier.insert(counter, created.count(counter)?);
        }
        Ok(created)
    }

    fn count(&self, counter: &str) -> io::Result<u64> {
        let total = count_of(&self.netfilter, self.name, counter).map_err(io::Error::other)?;
        Ok(total.saturating_sub(self.earlier.get(counter).copied().unwrap_or(0)))
    }

    /// Waits up to [`TIMEOUT`] for a packet of the last test, and returns [`Self::verdicts`]. The caller must
    /// have sent the packets in the order of the tests.
    pub(crate) fn wait_for_verdicts(&self) -> io::Result<[Verdict; TESTS]> {
        let early = COUNTERS[TESTS - 1].early;
        let deadline = Instant::now() + TIMEOUT;
        while self.count(early)? == 0 && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.verdicts()
    }

    /// Returns the verdict of each test on the packets that have arrived.
    pub(crate) fn verdicts(&self) -> io::Result<[Verdict; TESTS]> {
        let mut verdicts = [Verdict::Lost; TESTS];
        for (verdict, counters) in verdicts.iter_mut().zip(COUNTERS) {
            *verdict = self.verdict(&counters)?;
        }
        Ok(verdicts)
    }

    fn verdict(&self, counters: &CounterPair) -> io::Result<Verdict> {
        let arrived = self.count(counters.early)?;
        if arrived == 0 {
            return Ok(Verdict::Lost);
        }
        let mut passed = self.count(counters.late)?;
        if passed < arrived {
            // A packet may be between the two counters.
            std::thread::sleep(POLL_INTERVAL);
            passed = self.count(counters.late)?;
        }
        Ok(if passed < arrived { Verdict::Dropped } else { Verdict::Passed })
    }
}

impl<const TESTS: usize> Drop for HookCounters<TESTS> {
    fn drop(&mut self) {
        let mut removal = Batch::new();
        clear_table(&self.netfilter, &mut removal, self.name);
        if let Err(error) = self.netfilter.transaction(&removal.finish()) {
            tracing::debug!(%error, table = self.name, "cannot remove a temporary table");
        }
    }
}
