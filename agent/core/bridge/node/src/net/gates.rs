//! The *gates*: two BPF programs that cut the node's pods off while its nftables tables are missing.
//!
//! `nft flush ruleset` deletes the tables, and a stopped agent cannot restore them. So the last chains ([`crate::firewall::tags`]) *tag* each packet
//! that all others have let pass, and a gate drops the packets without that tag. It decides nothing else.
//!
//! ```text
//!   pod ─▶ guard ─▶ tag ─▶ GATE at the bridge ─┬─▶ verdicts ─┬─▶ the node, other networks
//!                     tunnel, other networks ──┘             └─▶ tag ─▶ GATE on the route ─▶ a pod, a tunnel
//! ```
//! A filter of traffic control holds the first gate, and each route to pods of any node the second, so both outlast the agent. The node's
//! own packets need no tag, nor do the replies to its TCP connections.
//!
//! The tags return only after the table of the policies ([`PolicyNeed`]). An agent that knows no gates leaves the tags
//! alone, and removes the gates by its usual repairs: it replaces the routes, which differ from its own in their scope or metric, and deletes the route [`SWITCH`].
//!
//! docs/adr/0016-gates-outlive-a-flush.md has the reasons, and `bpf/gates.c` the programs.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd as _, OwnedFd};

use netlink_packet_core::{DefaultNla, Emitable as _, NLA_F_NESTED, Nla as _};
use netlink_packet_route::RouteNetlinkMessage::{GetTrafficFilter, NewQueueDiscipline, NewTrafficFilter};
use netlink_packet_route::route::{
    RouteAttribute, RouteLwEnCapType, RouteLwTunnelEncap, RouteMessage, RouteScope,
};
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};
use object::{Object as _, ObjectSection as _};
use rustix::io::Errno;
use tokio::sync::watch;
use weave_kernel::names::routed_devices;
use weave_kernel::sys::{BpfProgramType, load_bpf_program};
use weave_kernel::{ChangeRequest, KernelError, Netlink};
use weave_proto::{Cidr, Names};

use super::state::{Route, RouteKey};

/// The name of both programs in the kernel. Change it with the programs, so that an upgrade replaces them.
const NAME: &str = "weave_gate_1";

/// The route to the bridge without which the gate there lets everything pass. No packet uses it.
pub(super) const SWITCH: RouteKey =
    RouteKey { destination: Cidr::host(IpAddr::V4(Ipv4Addr::new(169, 254, 67, 82))), metric: 6784 };

/// The position of the filter among those of other programs.
const FILTER_PREFERENCE: u32 = 87;
/// The attributes of a route's program (linux/lwtunnel.h).
const LWT_BPF_OUT: u16 = 2;
const LWT_BPF_PROG_FD: u16 = 1;
const LWT_BPF_PROG_NAME: u16 = 2;

/// The object's headers are read in place, so it needs their alignment.
#[repr(C, align(8))]
struct Aligned<T: ?Sized>(T);
static OBJECT: &Aligned<[u8]> = &Aligned(*include_bytes!("../../bpf/gates.o"));

/// The loaded programs.
#[derive(Debug)]
pub(super) struct Gates {
    from_pods: OwnedFd,
    to_pods: OwnedFd,
}

/// Why the node has no gates.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoGates {
    #[error("the agent cannot load BPF programs ({0}): give it the capability BPF")]
    Programs(io::Error),
    #[error("{0}: the kernel needs the modules sch_ingress and cls_bpf")]
    Filter(KernelError),
    #[error("the kernel was built without CONFIG_LWTUNNEL_BPF")]
    Routes,
}

impl NoGates {
    /// Returns the warning for the status.
    pub(super) fn warning(&self) -> String {
        format!(
            "nothing restricts this node's pods while a reload of its firewall has deleted weave's rules, because {self}"
        )
    }
}

impl Gates {
    pub(super) fn load() -> Result<Self, NoGates> {
        let load = |kind, section| {
            let object = object::File::parse(&OBJECT.0).map_err(io::Error::other)?;
            let code = object
                .section_by_name(section)
                .ok_or(io::ErrorKind::NotFound)?
                .data()
                .map_err(io::Error::other)?;
            load_bpf_program(kind, NAME, code, c"Dual MIT/GPL")
        };
        Ok(Self {
            from_pods: load(BpfProgramType::Classifier, "from_pods").map_err(NoGates::Programs)?,
            to_pods: load(BpfProgramType::RouteOutput, "to_pods").map_err(NoGates::Programs)?,
        })
    }

    /// Gives the bridge with this index its gate, or replaces that of another version.
    pub(super) fn attach(&self, rtnetlink: &Netlink, bridge: u32) -> Result<(), KernelError> {
        let mut qdisc = TcMessage::with_index(bridge.cast_signed());
        qdisc.header.parent = TcHandle::CLSACT;
        qdisc.header.handle = TcHandle { minor: 0, ..TcHandle::CLSACT };
        qdisc.attributes.push(TcAttribute::Kind("clsact".to_owned()));
        match rtnetlink
            .apply(vec![ChangeRequest::create("add a qdisc to the bridge", NewQueueDiscipline(qdisc))])
        {
            Err(error) if error.errno() != Some(Errno::EXIST) => return Err(error),
            Ok(()) | Err(_) => {}
        }

        let mut filter = at_ingress(bridge);
        filter.header.handle = TcHandle { major: 0, minor: 1 };
        filter.header.info = FILTER_PREFERENCE << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
        let options = [
            TcFilterBpfOption::ProgFd(self.from_pods.as_raw_fd().cast_unsigned()),
            TcFilterBpfOption::ProgName(NAME.to_owned()),
            TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
        ];
        filter.attributes = vec![
            TcAttribute::Kind(TcFilterBpf::KIND.to_owned()),
            TcAttribute::Options(options.map(TcOption::Bpf).into()),
        ];
        rtnetlink.apply(vec![ChangeRequest::replace("add a filter to the bridge", NewTrafficFilter(filter))])
    }

    /// Adds the gate to a new route.
    pub(super) fn put_on(&self, key: RouteKey, route: &mut RouteMessage) {
        let descriptor = attribute(LWT_BPF_PROG_FD, &self.to_pods.as_raw_fd().to_ne_bytes());
        let program = DefaultNla::new(LWT_BPF_OUT | NLA_F_NESTED, [descriptor, name_attribute()].concat());
        // The routes to ranges have another metric than without gates. A pod's route differs in its scope instead, because it
        // must collide with another program's route to that address.
        if key.metric == 0 {
            route.header.scope = RouteScope::Universe;
        }
        route.attributes.extend([
            RouteAttribute::EncapType(RouteLwEnCapType::Bpf),
            RouteAttribute::Encap(vec![RouteLwTunnelEncap::Other(program)]),
        ]);
    }
}

/// Returns whether a route leads to pods, and so needs the gate. The program could not look up [`SWITCH`] if that had one.
pub(super) fn belongs_on(names: &Names, key: RouteKey, route: &Route) -> bool {
    key != SWITCH
        && route
            .device()
            .is_some_and(|device| routed_devices(names).contains(&device) || names.is_port(device))
}

/// Returns whether a route's attribute is today's gate.
pub(super) fn is_gate(encapsulation: &[RouteLwTunnelEncap]) -> bool {
    let [RouteLwTunnelEncap::Other(program)] = encapsulation else { return false };
    let mut listed = vec![0; program.value_len()];
    program.emit_value(&mut listed);
    listed == name_attribute()
}

/// Returns whether the bridge with this index has today's gate.
pub(super) fn is_at_bridge(rtnetlink: &Netlink, bridge: u32) -> Result<bool, KernelError> {
    let name = TcOption::Bpf(TcFilterBpfOption::ProgName(NAME.to_owned()));
    let is_named = |it: &TcAttribute| matches!(it, TcAttribute::Options(options) if options.contains(&name));
    let filters = rtnetlink.list_objects("the bridge's filters", GetTrafficFilter(at_ingress(bridge)))?;
    Ok(filters
        .iter()
        .any(|it| matches!(it, NewTrafficFilter(filter) if filter.attributes.iter().any(is_named))))
}

fn at_ingress(device: u32) -> TcMessage {
    let mut message = TcMessage::with_index(device.cast_signed());
    message.header.parent = TcHandle { minor: TcHandle::MIN_INGRESS, ..TcHandle::CLSACT };
    message
}

fn name_attribute() -> Vec<u8> {
    attribute(LWT_BPF_PROG_NAME, &[NAME.as_bytes(), &[0]].concat())
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let attribute = DefaultNla::new(kind, value.to_vec());
    let mut encoded = vec![0; attribute.buffer_len()];
    attribute.emit(&mut encoded);
    encoded
}

/// Whether the pods need the table of the network policies. If so, closed gates open only while it exists. Its copies share
/// the value, which is false at first.
#[derive(Debug, Clone, Default)]
pub struct PolicyNeed(watch::Sender<bool>);

impl PolicyNeed {
    /// Sets the value. The table's owner also calls this when it has restored the table.
    pub fn set(&self, is_needed: bool) {
        self.0.send_replace(is_needed);
    }

    pub(super) fn watch(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }
}
