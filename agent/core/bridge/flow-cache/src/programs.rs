//! Loads the flow cache's BPF programs into the kernel, and attaches them to devices.
//!
//! A flow with a *lease* is forwarded directly for 100 ms, without the firewall and the routes. `lib.rs`
//! shows the steps.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use aya::maps::{Array, HashMap, MapData, MapError, RingBuf};
use aya::programs::tc::{SchedClassifierLink, TcAttachOptions};
use aya::programs::{LinkOrder, ProgramError, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader, include_bytes_aligned};
use weave_kernel::sys::TcxHook;
use weave_proto::PeerName;

use crate::devices::Device;
use crate::error::{Error, LoadError, Result, describe};
use crate::layout::{Entry, Flow, Node, PeerEntry, Report};

/// How long a program stays on a device after it was last needed.
const PROGRAM_LIFETIME: Duration = Duration::from_secs(60);

/// The flags of a map operation. Without any, an update adds or replaces the entry (`BPF_ANY`).
const NO_FLAGS: u64 = 0;
/// The programs' global data is an array with one element, the [`Node`].
const NODE_KEY: u32 = 0;

/// The programs of `bpf/cache.c`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Program {
    /// Counts the arriving packets of each flow, and forwards those with a lease.
    Repeat,
    /// Gives a flow its lease when a packet leaves as expected. On `weave-vx`, it also adds the outer headers
    /// that have a lease.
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
        let mut object = object.map_err(Error::MapsRefused)?;
        for program in Program::ALL {
            let loaded = classifier(&mut object, program)?.load().map_err(LoadError::from);
            loaded.map_err(|source| Error::ProgramRefused { name: program.name(), source })?;
        }
        let mut map = |name| object.take_map(name).ok_or(Error::MissingMap(name));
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

    /// Returns `None` if the flow has no entry.
    pub(crate) fn entry(&self, flow: Flow) -> Result<Option<Entry>> {
        if_present(self.flows.get(&flow, NO_FLAGS))
    }

    /// Adds or replaces a flow's entry.
    pub(crate) fn insert(&mut self, flow: Flow, entry: Entry) -> Result<()> {
        // The count rises first. While it is 0, the programs do not look for the entry of a closing
        // connection.
        let is_new = self.entry(flow)?.is_none();
        if is_new {
            self.adjust_port_count(flow, 1)?;
        }
        let inserted = self.flows.insert(flow, entry, NO_FLAGS).map_err(Error::AddFlow);
        if is_new && inserted.is_err() {
            let restored = self.adjust_port_count(flow, -1);
            if let Err(error) = restored {
                tracing::debug!(error = describe(&error), "cannot restore the count of a port group");
            }
        }
        inserted
    }

    pub(crate) fn remove(&mut self, flow: Flow) -> Result<()> {
        self.flows.remove(&flow).map_err(Error::RemoveFlow)?;
        self.adjust_port_count(flow, -1)
    }

    fn adjust_port_count(&mut self, flow: Flow, change: i32) -> Result<()> {
        let group = flow.port_group();
        let entries = self.ports.get(&group, NO_FLAGS)?.saturating_add_signed(change);
        self.ports.set(group, entries, NO_FLAGS).map_err(Error::CountFlow)
    }

    /// Returns `None` if the peer has no entry.
    pub(crate) fn peer_entry(&self, peer: PeerName) -> Result<Option<PeerEntry>> {
        if_present(self.peers.get(&peer.mac(), NO_FLAGS))
    }

    pub(crate) fn insert_peer(&mut self, peer: PeerName, entry: &PeerEntry) -> Result<()> {
        self.peers.insert(peer.mac(), entry, NO_FLAGS).map_err(Error::AddPeer)
    }

    pub(crate) fn remove_peer(&mut self, peer: PeerName) -> Result<()> {
        self.peers.remove(&peer.mac()).map_err(Error::RemovePeer)
    }

    /// Changes what the programs know about the node.
    pub(crate) fn update_node(&mut self, change: impl FnOnce(&mut Node)) -> Result<()> {
        let mut node = self.node.get(&NODE_KEY, NO_FLAGS)?;
        change(&mut node);
        self.node.set(NODE_KEY, node, NO_FLAGS).map_err(Error::Configure)
    }

    /// Returns whether TCX runs programs on a device that are not these.
    pub(crate) fn has_others_on(&self, device: &Device) -> Result<bool> {
        let all = device.program_count(TcxHook::Ingress)? + device.program_count(TcxHook::Egress)?;
        let own = self.attached.keys().filter(|(index, _)| *index == device.index).count();
        Ok(all as usize > own)
    }

    /// Attaches a program after the device's other programs, or notes that it is still needed. Attaching
    /// takes the kernel some milliseconds, in which no pod can be attached. So only busy pods get programs.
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
            Err(_) if !device.exists()? => {}
            Err(source) => return Err(Error::Attach { device: device.name.clone(), source }),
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

/// Turns the error for a missing key into `None`.
fn if_present<T>(lookup: Result<T, MapError>) -> Result<Option<T>> {
    match lookup {
        Ok(value) => Ok(Some(value)),
        Err(MapError::KeyNotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn classifier(object: &mut Ebpf, program: Program) -> Result<&mut SchedClassifier> {
    let name = program.name();
    Ok(object.program_mut(name).ok_or(Error::MissingProgram(name))?.try_into()?)
}

/// Returns an error unless the kernel has TCX, whose attachments end with the process. The older way, a tc
/// filter, would outlast the agent, and take the place that the CNI plugin `bandwidth` needs.
fn check_support() -> Result<()> {
    let found = SchedClassifier::query_tcx("lo", TcAttachType::Ingress);
    // Only a failure of the first system call means that TCX is missing, and aya identifies that call by its
    // name. Later calls fail if the device has programs that the agent may not inspect.
    let is_missing =
        matches!(found, Err(ProgramError::SyscallError(error)) if error.call == "bpf_prog_query");
    if is_missing { Err(Error::NoTcx) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use weave_lab::TempNetns;

    use super::*;

    #[test]
    #[ignore = "needs root: make test"]
    fn another_program_for_leaving_packets_is_noticed() {
        TempNetns::new().inside(|| {
            let device = Device::named("lo").unwrap().unwrap();
            let [mut own, mut other] = [(); 2].map(|()| Programs::load(EbpfLoader::new().btf(None)).unwrap());
            own.attach(Program::Witness, &device, Instant::now()).unwrap();
            assert!(!own.has_others_on(&device).unwrap());
            other.attach(Program::Repeat, &device, Instant::now()).unwrap();
            assert!(own.has_others_on(&device).unwrap());
            assert!(device.has_one_egress_program().unwrap());
            other.attach(Program::Witness, &device, Instant::now()).unwrap();
            assert!(!device.has_one_egress_program().unwrap());
        });
    }
}
