//! Counts test packets before and after the chains of other programs, in a temporary table.
//!
//! ```text
//!   test packet ──> early ──> the chains of other programs ──> late ──> the next hook, or dropped after the last
//! ```
//! If only `early` of a hook counts a packet, a chain of that hook has dropped it. No test packet reaches a pod or a socket.
//!
//! When a base chain is deleted, the kernel drops the packets in all queues of netfilter. So while the first packets
//! of containers can wait in one, a finished table only loses its rules, and [`remove_finished_tables`] deletes it later.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_kernel::Netlink;
use weave_kernel::nftables::{count_of, list};
use weave_nftables::packet_path::Stage;
pub(crate) use weave_nftables::packet_path::{CHECK_TABLE, DOCTOR_TABLE, PROBE_TABLE};
use weave_nftables::{
    Batch, Chain, Element, Field, IpFamily, Rule, Table, TableFamily, kind, octets, packet_path,
};

use super::elements::HOLD_TABLE;
use super::foreign::FilterHook;
use super::temporary_tables;

/// The protocol of forwarded test packets: a number for experiments (RFC 3692).
pub(crate) const PROTOCOL: u8 = 253;
/// The content of all test packets.
pub(crate) const PAYLOAD: &[u8; 12] = b"weave probe.";
/// The early and the late counter of each hook, for each test.
const COUNTERS: [[[&str; 2]; 3]; 3] = [
    [["early0a", "late0a"], ["early0b", "late0b"], ["early0c", "late0c"]],
    [["early1a", "late1a"], ["early1b", "late1b"], ["early1c", "late1c"]],
    [["early2a", "late2a"], ["early2b", "late2b"], ["early2c", "late2c"]],
];
const PREROUTING: CountedHook = CountedHook {
    hook: FilterHook::Prerouting,
    stages: [packet_path::PROBE_ARRIVING, packet_path::PROBE_ARRIVED],
};
const INPUT: CountedHook =
    CountedHook { hook: FilterHook::Input, stages: [packet_path::PROBE_INPUT, packet_path::PROBE_DELIVERED] };
const FORWARD: CountedHook = CountedHook {
    hook: FilterHook::Forward,
    stages: [packet_path::PROBE_FORWARD, packet_path::PROBE_FORWARDED],
};
const POSTROUTING: CountedHook = CountedHook {
    hook: FilterHook::Postrouting,
    stages: [packet_path::PROBE_LEAVING, packet_path::PROBE_LEFT],
};
/// Longest time to wait for a packet that does not leave the machine.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(500);
/// Time between two reads of the counters.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A hook, with the chains before and after those of other programs.
struct CountedHook {
    hook: FilterHook,
    stages: [Stage; 2],
}

/// What has happened to the packets of a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// No hook has dropped one, and at least one has passed the last hook.
    Passed,
    /// At least one was dropped in this hook.
    Dropped(FilterHook),
    /// No hook has dropped one, but none has reached the last hook.
    Lost,
}

/// The way of a test's packets, with the matches for them. These must still apply after NAT.
pub(crate) enum HookTest {
    ToPod(Rule),
    /// It ends before the hook `postrouting`, where the result would depend on a real output device.
    ToOutside(Rule),
    Input(Rule),
}

impl HookTest {
    const fn hooks(&self) -> &'static [CountedHook] {
        match self {
            Self::ToPod(_) => &[PREROUTING, FORWARD, POSTROUTING],
            Self::ToOutside(_) => &[PREROUTING, FORWARD],
            Self::Input(_) => &[INPUT],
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
    /// The hooks of each test.
    hooks: [&'static [CountedHook]; TESTS],
    /// The values that the counters had before the tests. Those of a table that was not deleted go on counting.
    earlier: BTreeMap<&'static str, u64>,
}

impl<const TESTS: usize> HookCounters<TESTS> {
    /// Creates the table. Replaces one that a killed process has left.
    pub(crate) fn new(name: &'static str, tests: [HookTest; TESTS]) -> io::Result<Self> {
        const { assert!(0 < TESTS && TESTS <= COUNTERS.len()) };

        let hooks = tests.each_ref().map(HookTest::hooks);
        let mut counters = Vec::new();
        let mut chains: BTreeMap<&str, Chain> = BTreeMap::new();
        for (test, names) in tests.iter().zip(COUNTERS) {
            let (HookTest::ToPod(packets) | HookTest::ToOutside(packets) | HookTest::Input(packets)) = test;
            let stages = test.hooks().iter().flat_map(|hook| &hook.stages);
            let mut stages = stages.zip(names.into_iter().flatten()).peekable();
            while let Some((stage, counter)) = stages.next() {
                let rule = packets.clone().count(counter);
                let chain = chains.entry(stage.name).or_insert_with(|| stage.chain(Vec::new()));
                chain.rules.push(if stages.peek().is_some() { rule } else { rule.drop() });
                counters.push(counter);
            }
        }

        let chains = chains.into_values().collect();
        let table = Table { table_family: TableFamily::Inet, name, counters, sets: Vec::new(), chains };
        let netfilter = Netlink::open_netfilter().map_err(io::Error::other)?;
        let mut batch = Batch::new();
        clear_table(&netfilter, &mut batch, name);
        temporary_tables::create(&mut batch, name);
        batch.extend_table(&table, |_| std::iter::empty::<&Element>());
        netfilter.transaction(&batch.finish())?;

        let mut created = Self { netfilter, name, hooks, earlier: BTreeMap::new() };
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
        let deadline = Instant::now() + TIMEOUT;
        while !self.has_arrival(TESTS - 1)? && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.verdicts()
    }

    /// Returns whether a packet of the test with this index has reached its first hook.
    pub(crate) fn has_arrival(&self, test: usize) -> io::Result<bool> {
        let [[early, _], ..] = COUNTERS[test];
        Ok(self.count(early)? > 0)
    }

    /// Returns the verdict of each test on the packets that have arrived.
    pub(crate) fn verdicts(&self) -> io::Result<[Verdict; TESTS]> {
        let mut verdicts = [Verdict::Lost; TESTS];
        for (test, verdict) in verdicts.iter_mut().enumerate() {
            *verdict = self.verdict(test)?;
            if *verdict != Verdict::Passed {
                // A packet may be between two counters.
                std::thread::sleep(POLL_INTERVAL);
                *verdict = self.verdict(test)?;
            }
        }
        Ok(verdicts)
    }

    fn verdict(&self, test: usize) -> io::Result<Verdict> {
        for (counted, [early, late]) in self.hooks[test].iter().zip(COUNTERS[test]) {
            let arrived = self.count(early)?;
            if arrived == 0 {
                return Ok(Verdict::Lost);
            }
            if self.count(late)? < arrived {
                // The counters of a table that a flush has deleted read as zero.
                return Ok(if self.count(early)? > 0 {
                    Verdict::Dropped(counted.hook)
                } else {
                    Verdict::Lost
                });
            }
        }
        Ok(Verdict::Passed)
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
