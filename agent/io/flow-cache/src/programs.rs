//! Loads the flow cache's BPF programs into the kernel, and attaches them to devices.
//!
//! A flow with a *lease* is forwarded directly for 100 ms, without the firewall and the routes. `lib.rs` shows the steps.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use aya::maps::{Array, HashMap, MapData, RingBuf};
use aya::programs::tc::{SchedClassifierLink, TcAttachOptions};
use aya::programs::{LinkOrder, ProgramError, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader, include_bytes_aligned};
use weave_kernel::sys::{self, TcxHook};
use weave_proto::PeerName;

use crate::devices::Device;
use crate::layout::{Entry, Flow, Node, PeerEntry, Report};

/// How long a program stays on a device after it was last needed.
const PROGRAM_LIFETIME: Duration = Duration::from_secs(60);

/// The programs of `bpf/cache.c`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Program {
    /// Counts the arriving packets of each flow, and forwards those with a lease.
    Repeat,
    /// Gives a flow its lease when a packet leaves as expected. On `weave-vx`, it also adds the outer headers that have a lease.
    Witness,
    /// Runs on the bridge, and reports busy flows of the pods whose ports have no program yet.
    Notice,
    /// Runs on an uplink, and removes the outer headers that have a lease.
    Unwrap,
    /// Runs on an uplink, and gives the outer headers of a packet that `Witness` has seen their lease.
    Wrapped,
}

impl Program {
    const ALL: [Self; 5] = [Self::Repeat, Self::Witness, Self::Notice, Self::Unwrap, Self::Wrapped];

    const fn hook(self) -> TcAttachType {
        match self {
            Self::Repeat | Self::Notice | Self::Unwrap => TcAttachType::Ingress,
            Self::Witness | Self::Wrapped => TcAttachType::Egress,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Repeat => "weave_repeat",
            Self::Witness => "weave_witness",
            Self::Notice => "weave_notice",
            Self::Unwrap => "weave_unwrap",
            Self::Wrapped => "weave_wrapped",
        }
    }
}

/// A program on a device.
struct Attachment {
    /// Dropping it detaches the program.
    _link: SchedClassifierLink,
    last_needed: Instant,
}

/// The loaded programs and their maps.
pub(crate) struct Programs {
    object: Ebpf,
    flows: HashMap<MapData, Flow, Entry>,
    /// The number of entries by [`Flow::port_group`].
    ports: Array<MapData, u32>,
    /// The entries of busy peers, by the address of their VXLAN device.
    peers: HashMap<MapData, [u8; 6], PeerEntry>,
    node: Array<MapData, Node>,
    /// The busy flows and peers.
    pub(crate) reports: RingBuf<MapData>,
    /// The attached programs by the device's index.
    attached: BTreeMap<(u32, Program), Attachment>,
}

impl Programs {
    /// Loads the programs, and attaches none.
    pub(crate) fn load(loader: &mut EbpfLoader<'_>) -> Result<Self> {
        let object = loader.load(include_bytes_aligned!("../bpf/cache.o"));
        let mut object = object.context("the kernel or a seccomp profile refuses BPF maps")?;
        for program in Program::ALL {
            let loaded = classifier(&mut object, program)?.load().map_err(shorten);
            loaded.with_context(|| format!("the kernel refuses the program {}", program.name()))?;
        }
        let mut map = |name| object.take_map(name).with_context(|| format!("the map {name} is missing"));
        let flows = map("weave_flows")?.try_into()?;
        let reports = map("weave_reports")?.try_into()?;
        let ports = map("weave_ports")?.try_into()?;
        let peers = map("weave_peers")?.try_into()?;
        let node = map(".data.weave")?.try_into()?;
        check_support()?;
        Ok(Self { object, flows, ports, peers, node, reports, attached: BTreeMap::new() })
    }

    /// Returns `None` if no report waits, or the next one is invalid.
    pub(crate) fn next_report(&mut self) -> Option<Report> {
        Report::from_bytes(&self.reports.next()?)
    }

    /// Returns `None` if the flow has no entry, which is the only way in which this lookup fails.
    pub(crate) fn entry(&self, flow: Flow) -> Option<Entry> {
        self.flows.get(&flow, 0).ok()
    }

    /// Adds or replaces a flow's entry.
    pub(crate) fn insert(&mut self, flow: Flow, entry: Entry) -> Result<()> {
        if self.entry(flow).is_none() {
            self.count_ports(flow, 1)?;
        }
        self.flows.insert(flow, entry, 0).context("cannot add a flow")
    }

    pub(crate) fn remove(&mut self, flow: Flow) -> Result<()> {
        self.flows.remove(&flow).context("cannot remove a flow")?;
        self.count_ports(flow, -1)
    }

    fn count_ports(&mut self, flow: Flow, change: i32) -> Result<()> {
        let group = flow.port_group();
        let entries = self.ports.get(&group, 0)?.saturating_add_signed(change);
        self.ports.set(group, entries, 0).context("cannot count a flow")
    }

    /// Returns `None` if the peer has no entry, which is the only way in which this lookup fails.
    pub(crate) fn peer_entry(&self, peer: PeerName) -> Option<PeerEntry> {
        self.peers.get(&peer.mac(), 0).ok()
    }

    pub(crate) fn insert_peer(&mut self, peer: PeerName, entry: &PeerEntry) -> Result<()> {
        self.peers.insert(peer.mac(), entry, 0).context("cannot add a peer")
    }

    pub(crate) fn remove_peer(&mut self, peer: PeerName) -> Result<()> {
        self.peers.remove(&peer.mac()).context("cannot remove a peer")
    }

    /// Changes what the programs know about the node.
    pub(crate) fn update_node(&mut self, change: impl FnOnce(&mut Node)) -> Result<()> {
        let mut node = self.node.get(&0, 0)?;
        change(&mut node);
        self.node.set(0, node, 0).context("cannot configure the programs")
    }

    /// Returns whether TCX runs programs on a device that are not these.
    pub(crate) fn has_others_on(&self, device: &Device) -> Result<bool> {
        let count = |hook| {
            sys::tcx_programs(device.index, hook)
                .with_context(|| format!("cannot count the programs of {}", device.name))
        };
        let all = count(TcxHook::Ingress)? + count(TcxHook::Egress)?;
        let own = self.attached.keys().filter(|(index, _)| *index == device.index).count();
        Ok(all as usize > own)
    }

    /// Attaches a program after the device's other programs, or notes that it is still needed. Attaching takes the kernel some
    /// milliseconds, in which no pod can be attached. So only busy pods get programs.
    pub(crate) fn attach(&mut self, program: Program, device: &Device, now: Instant) -> Result<()> {
        if let Some(attachment) = self.attached.get_mut(&(device.index, program)) {
            attachment.last_needed = now;
            return Ok(());
        }
        if device.is_tun() {
            self.update_node(|node| node.tun = device.index)?;
        }
        let classifier = classifier(&mut self.object, program)?;
        let after_others = TcAttachOptions::TcxOrder(LinkOrder::last());
        match classifier.attach_with_options(&device.name, program.hook(), after_others) {
            Ok(id) => {
                let attachment = Attachment { _link: classifier.take_link(id)?, last_needed: now };
                self.attached.insert((device.index, program), attachment);
            }
            // The pod has ended in the meantime.
            Err(_) if !device.exists() => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot attach a program to {}", device.name));
            }
        }
        Ok(())
    }

    pub(crate) fn detach(&mut self, program: Program, device: u32) {
        self.attached.remove(&(device, program));
    }

    /// Detaches the programs that are no longer needed.
    pub(crate) fn detach_unused(&mut self, now: Instant) {
        self.attached.retain(|_, attachment| now < attachment.last_needed + PROGRAM_LIFETIME);
    }
}

/// Returns an error with only the verdict of the verifier. Its log lists each instruction before, and statistics afterwards.
pub(crate) fn shorten(error: ProgramError) -> anyhow::Error {
    let ProgramError::LoadError { io_error, verifier_log } = error else { return error.into() };
    let log = verifier_log.to_string();
    let is_statistics = |line: &&str| {
        ["processed ", "verification time", "stack depth"].iter().any(|it| line.starts_with(it))
    };
    match log.lines().rfind(|line| !is_statistics(line)) {
        Some(verdict) => anyhow!("{io_error}: {verdict}"),
        None => io_error.into(),
    }
}

fn classifier(object: &mut Ebpf, program: Program) -> Result<&mut SchedClassifier> {
    let found = object.program_mut(program.name());
    Ok(found.with_context(|| format!("the program {} is missing", program.name()))?.try_into()?)
}

/// Returns an error unless the kernel has TCX, whose attachments end with the process. The older way, a tc filter, would outlast
/// the agent, and take the place that the CNI plugin `bandwidth` needs.
fn check_support() -> Result<()> {
    let found = SchedClassifier::query_tcx("lo", TcAttachType::Ingress);
    // Only a failure of the first system call means that TCX is missing, and aya identifies that call by its name. Later calls
    // fail if the device has programs that the agent may not inspect.
    let is_missing =
        matches!(found, Err(ProgramError::SyscallError(error)) if error.call == "bpf_prog_query");
    ensure!(!is_missing, "the kernel lacks TCX, which Linux has since 6.6");
    Ok(())
}

#[cfg(test)]
mod tests {
    use weave_lab::TempNetns;

    use super::*;

    #[test]
    #[ignore = "needs root: make test"]
    fn another_program_for_leaving_packets_is_noticed() {
        TempNetns::new().inside(|| {
            let device = Device::named("lo").unwrap();
            let [mut own, mut other] = [(); 2].map(|()| Programs::load(EbpfLoader::new().btf(None)).unwrap());
            own.attach(Program::Witness, &device, Instant::now()).unwrap();
            assert!(!own.has_others_on(&device).unwrap());
            other.attach(Program::Repeat, &device, Instant::now()).unwrap();
            assert!(own.has_others_on(&device).unwrap());
            assert!(device.has_only_witness());
            other.attach(Program::Witness, &device, Instant::now()).unwrap();
            assert!(!device.has_only_witness());
        });
    }
}
