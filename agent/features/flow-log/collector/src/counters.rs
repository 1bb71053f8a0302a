//! Reads new connections from the kernel's counters: in each round, and before an address changes its holder.
//!
//! A [`Sighting`] is what one counter has gained since the last reading, the [`Baseline`]. The flow log's task
//! collects the sightings every few seconds, in a *round*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, watch};
use weave_control_plane::NodeSnapshot;
use weave_flow_log::{Baseline, Departure, Loss, Sighting, SightingKey, Verdict};
use weave_kernel::nftables::{for_each_element_list, list};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::flow_counters::{CROWDED_KEYS, CounterSet, FlowCounter, MAX_SHARES};
use weave_nftables::uapi::NFTA_TABLE_HANDLE;
use weave_nftables::{Batch, IpFamily, SetId, TableFamily, kind};
use weave_node::firewall::elements::{POLICY_TABLE, TABLE};
use weave_policy::DomainName;
use weave_policy_engine::PolicyHandle;

use super::clock::now_ms;

/// With this many sightings, further readings wait for the next round.
const MAX_UNNAMED: usize = 16_384;
/// The time that is allowed for one reading, during which the counters age.
const MAX_READING_TIME: Duration = Duration::from_secs(1);

pub(super) type SharedCounters = Arc<Mutex<CounterReader>>;

#[derive(Debug)]
pub(super) struct CounterReader {
    /// The counters at the last reading. `None` until the saved log is loaded.
    baseline: Option<Baseline>,
    findings: Findings,
    policies: PolicyHandle,
    snapshots: watch::Receiver<Option<NodeSnapshot>>,
    /// Stays open between successful readings. After a change of the rules, closing it would wait about 10 ms
    /// for the kernel.
    netfilter: Option<Netlink>,
    /// When the last reading began.
    last_read: Option<Instant>,
    /// The firewall's table, and that of the network policies.
    tables: [CountingTable; 2],
}

/// A table of nftables that counts connections.
#[derive(Debug)]
struct CountingTable {
    name: &'static str,
    /// What happens to the connections that it counts.
    verdict: Verdict,
    /// The table that the last reading has found. `None` if that had no counters.
    last_instance: Option<TableInstance>,
    /// The table of the last run, until the first reading.
    inherited: Option<InheritedTable>,
}

/// Tells a table from an earlier one with the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
enum TableInstance {
    Missing,
    /// The kernel's `NFTA_TABLE_HANDLE`.
    Handle(Vec<u8>),
}

impl TableInstance {
    fn read(netfilter: &Netlink, table: &str) -> Result<Self, KernelError> {
        let listed = list(netfilter, kind::TABLE, TableFamily::Inet, &[table])?;
        let handle = listed.first().and_then(|table| table.value(NFTA_TABLE_HANDLE));
        Ok(handle.map_or(Self::Missing, |handle| Self::Handle(handle.to_vec())))
    }
}

/// A table as the agent has found it at its start. A new version or other options make the agent replace it.
#[derive(Debug)]
struct InheritedTable {
    instance: TableInstance,
    counters: Vec<FlowCounter>,
    read_at_ms: u64,
}

impl InheritedTable {
    fn read(table: &'static str) -> Result<Self, KernelError> {
        let netfilter = Netlink::open_netfilter()?;
        let mut counters = Vec::new();
        for set in CounterSet::OF_CONNECTIONS {
            for family in [IpFamily::V4, IpFamily::V6] {
                for_each_counter(&netfilter, table, set, family, |counter| counters.push(counter))?;
            }
        }
        Ok(Self { instance: TableInstance::read(&netfilter, table)?, counters, read_at_ms: now_ms() })
    }
}

/// What the readings since the last round have found.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Each has the names for which its source had got its destination. The policies forget these with the
    /// pod.
    pub(super) sightings: Vec<(Sighting, Vec<DomainName>)>,
    pub(super) losses: BTreeSet<Loss>,
    /// The pods with untracked packets, and the time of the last one.
    pub(super) untracked: BTreeMap<IpAddr, u64>,
    /// The times of the readings that other nodes have requested, in milliseconds.
    pub(super) handovers: BTreeMap<Departure, u64>,
}

impl Findings {
    fn push(&mut self, sighting: Sighting, policies: &PolicyHandle) {
        let SightingKey { source, destination, .. } = sighting.key;
        let domains = source.zip(destination).map(|(pod, address)| policies.domain_names(pod, address));
        self.sightings.push((sighting, domains.unwrap_or_default()));
    }
}

impl CounterReader {
    pub(super) fn new(policies: PolicyHandle, snapshots: watch::Receiver<Option<NodeSnapshot>>) -> Self {
        // After a failure, the first reading opens the socket again.
        let netfilter = Netlink::open_netfilter()
            .inspect_err(|error| tracing::debug!(%error, "cannot open the socket for the flow counters"))
            .ok();
        let tables =
            [CountingTable::new(TABLE, Verdict::Allowed), CountingTable::new(POLICY_TABLE, Verdict::Denied)];
        Self {
            baseline: None,
            findings: Findings::default(),
            policies,
            snapshots,
            netfilter,
            last_read: None,
            tables,
        }
    }

    pub(super) const fn baseline(&self) -> Option<&Baseline> {
        self.baseline.as_ref()
    }

    /// Lets the following readings count the connections since `baseline`.
    pub(super) fn start_from(&mut self, baseline: Baseline) {
        self.baseline = Some(baseline);
    }

    pub(super) fn take_findings(&mut self) -> Findings {
        std::mem::take(&mut self.findings)
    }

    pub(super) fn note_loss(&mut self, loss: Loss) {
        self.findings.losses.insert(loss);
    }

    /// Catches up for a holder that has left another node. A repeated request keeps the time of the first.
    pub(super) fn hand_over(&mut self, departure: Departure, requested: Instant) {
        self.catch_up(requested);
        self.findings.handovers.entry(departure).or_insert_with(now_ms);
    }

    /// Adds sightings that are not from this run's counters.
    pub(super) fn extend(&mut self, sightings: Vec<Sighting>) {
        for sighting in sightings {
            self.findings.push(sighting, &self.policies);
        }
    }

    /// Reads the counters between two rounds, unless a reading has begun after `requested`. So pods that end
    /// together share one.
    pub(super) fn catch_up(&mut self, requested: Instant) {
        let is_up_to_date = self.last_read.is_some_and(|begun| begun > requested);
        if is_up_to_date || self.findings.sightings.len() >= MAX_UNNAMED {
            return;
        }
        // The next round reports the cause if it lasts.
        if let Err(error) = self.read() {
            tracing::debug!(%error, "cannot read the flow counters between two rounds");
            self.note_loss(Loss::Counters);
        }
    }

    /// Adds the connections that the counters have gained to the findings. Does nothing until the control plane has
    /// published which IP families the node has.
    pub(super) fn read(&mut self) -> Result<(), KernelError> {
        let Some(has_ipv6) = self.snapshots.borrow().as_ref().map(|snapshot| snapshot.ipv6.is_some()) else {
            return Ok(());
        };
        let netfilter = match self.netfilter.take() {
            Some(netfilter) => netfilter,
            None => Netlink::open_netfilter()?,
        };
        let families = IpFamily::enabled(has_ipv6);
        let pause = self.last_read.map_or(Duration::MAX, |last| last.elapsed());
        self.last_read = Some(Instant::now());

        if let Some(baseline) = &mut self.baseline {
            let mut tally = Tally { baseline, findings: &mut self.findings, policies: &self.policies };
            for table in &mut self.tables {
                table.read(&netfilter, families, &mut tally)?;
            }
            tally.baseline.end_reading();
        }
        for &family in families {
            self.read_recent_packets(&netfilter, family, pause)?;
        }
        self.netfilter = Some(netfilter);
        Ok(())
    }

    /// Reads the untracked packets and the late replies that have arrived during the `pause`.
    fn read_recent_packets(
        &mut self,
        netfilter: &Netlink,
        family: IpFamily,
        pause: Duration,
    ) -> Result<(), KernelError> {
        for_each_counter(netfilter, POLICY_TABLE, CounterSet::Untracked, family, |counter| {
            if let Some(source) = counter.source
                && let Some(time_ms) = time_if_new(&counter, pause)
            {
                self.findings.untracked.insert(source, time_ms);
            }
        })?;
        for_each_counter(netfilter, TABLE, CounterSet::LateReplies, family, |counter| {
            if let Some(time_ms) = time_if_new(&counter, pause) {
                self.findings.push(Sighting::late_reply(&counter, time_ms), &self.policies);
            }
        })
    }
}

/// Turns counters into findings during one reading.
struct Tally<'a> {
    baseline: &'a mut Baseline,
    findings: &'a mut Findings,
    policies: &'a PolicyHandle,
}

impl Tally<'_> {
    /// Adds the connections that a counter has gained since the baseline.
    fn add(&mut self, counter: &FlowCounter, verdict: Verdict, read_at_ms: u64) {
        if let Some(sighting) = self.baseline.update(counter, verdict, read_at_ms) {
            self.findings.push(sighting, self.policies);
        }
    }
}

impl CountingTable {
    fn new(name: &'static str, verdict: Verdict) -> Self {
        let inherited = match InheritedTable::read(name) {
            Ok(table) => Some(table),
            Err(error) => {
                tracing::debug!(table = name, %error, "cannot read the flow counters of the last run");
                None
            }
        };
        Self { name, verdict, last_instance: None, inherited }
    }

    fn read(
        &mut self,
        netfilter: &Netlink,
        families: &[IpFamily],
        tally: &mut Tally<'_>,
    ) -> Result<(), KernelError> {
        let instance = TableInstance::read(netfilter, self.name)?;
        self.handle_replacement(&instance, tally);

        let mut has_counters = false;
        for set in CounterSet::OF_CONNECTIONS {
            for &family in families {
                let mut counters = 0;
                for_each_counter(netfilter, self.name, set, family, |counter| {
                    counters += 1;
                    tally.add(&counter, self.verdict, now_ms());
                })?;
                if counters > 0 {
                    has_counters = true;
                    self.last_instance = Some(instance.clone());
                }

                if set == CounterSet::Keys && counters >= CROWDED_KEYS {
                    self.clear_keys(netfilter, family, tally)?;
                }
                let holds_shares = matches!(set, CounterSet::SourceExcess | CounterSet::DestinationExcess);
                if holds_shares && counters >= MAX_SHARES {
                    tally.findings.losses.insert(Loss::Overflow);
                }
            }
        }
        if !has_counters {
            self.last_instance = None;
        }
        Ok(())
    }

    /// Restarts the baseline if the `present` table has replaced an earlier one.
    fn handle_replacement(&mut self, present: &TableInstance, tally: &mut Tally<'_>) {
        let inherited = self.inherited.take();
        let replaced = self.last_instance.take_if(|last| *last != *present);

        // A table that the agent has replaced at its start is gone, but its counters were read before.
        if let Some(inherited) = inherited
            && inherited.instance != *present
        {
            for counter in &inherited.counters {
                tally.add(counter, self.verdict, inherited.read_at_ms);
            }
            tally.baseline.forget_table(self.verdict);
        }
        // A table that was replaced since the last reading has lost what it counted meanwhile.
        if replaced.is_some() {
            tally.baseline.forget_table(self.verdict);
            tally.findings.losses.insert(Loss::Counters);
        }
    }

    /// Empties a crowded set of keys, so that all pods can add keys again. The connections since the reading
    /// are lost.
    fn clear_keys(
        &self,
        netfilter: &Netlink,
        family: IpFamily,
        tally: &mut Tally<'_>,
    ) -> Result<(), KernelError> {
        clear_set(netfilter, self.name, &CounterSet::Keys.name(family))?;
        tally.baseline.forget_keys(family, self.verdict);
        tally.findings.losses.insert(Loss::Overflow);
        Ok(())
    }
}

/// Returns the time of a counter's last packet, if that was during the `pause` since the last reading.
fn time_if_new(counter: &FlowCounter, pause: Duration) -> Option<u64> {
    if counter.idle > pause.saturating_add(MAX_READING_TIME) {
        return None;
    }
    let idle_ms = counter.idle.as_millis().try_into().unwrap_or(u64::MAX);
    Some(now_ms().saturating_sub(idle_ms))
}

/// Returns whether the kernel has the table that counts allowed connections. One that cannot be read counts
/// as missing, because its counters are lost, too.
pub(super) fn has_table() -> bool {
    match Netlink::open_netfilter().and_then(|netfilter| TableInstance::read(&netfilter, TABLE)) {
        Ok(instance) => instance != TableInstance::Missing,
        Err(error) => {
            tracing::debug!(%error, "cannot look for the table of the flow counters");
            false
        }
    }
}

fn for_each_counter(
    netfilter: &Netlink,
    table: &str,
    set: CounterSet,
    family: IpFamily,
    mut found: impl FnMut(FlowCounter),
) -> Result<(), KernelError> {
    let id = SetId { table_family: TableFamily::Inet, table, set: &set.name(family) };
    for_each_element_list(netfilter, id, |list| set.decode_all(list, &mut found))
}

fn clear_set(netfilter: &Netlink, table: &str, set: &str) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    batch.clear_set(SetId { table_family: TableFamily::Inet, table, set });
    let cleared = netfilter.transaction(&batch.finish());
    cleared.map_err(|error| KernelError::Step { step: format!("empty the full set {set}"), error })
}
