//! Probes whether firewalls of other programs drop forwarded packets of pods.
//!
//! ```text
//!   raw socket ─ weaveprobe ══ vethweprobe ─ weave ─ forward hook (early … others … ) ─ postrouting (late) ─ dropped
//! ```
//! A temporary veth pair takes the place of a pod. One end is a port of the bridge, with the usual elements in the
//! guard's sets. A raw socket sends a packet from the other end. Its source is an unused address of the node's range.
//! Its destination is an address for documentation, with a temporary route back to the same end. A separate nftables
//! table counts the packet before all other chains of the forward hook (`early`), and counts and drops it after the
//! hook (`late`). If only `early` counts it, another program's chain has dropped it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use etherparse::{IpNumber, Ipv4Header, Ipv6Header};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto};
use weave_kernel::names::Mac;
use weave_kernel::nftables::count_of;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::{
    BaseHook, Batch, Chain, Element, Field, Hook, IpFamily, Rule, Table, TableFamily, octets,
};
use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, Names};

use super::error::NetError;
use super::kernel::Kernel;
use super::observe;
use super::state::{Route, RouteKey};
use super::step::{DeviceChange, Step};
use crate::firewall::elements::device;

/// The name of the veth end from which the packet is sent. The other end is the port of the bridge.
pub(super) const SENDING_END: &str = "weaveprobe";
/// The MAC address of [`SENDING_END`]. No peer and no pod has this first byte.
pub(super) const MAC: Mac = Mac([0x06, b'p', b'r', b'o', b'b', b'e']);
/// The nftables table that counts the packet.
const TABLE: &str = "weave_probe";
/// The priority of its chains: before those of other programs.
const PRIORITY: i32 = -500;
/// The protocol number for experiments (RFC 3692).
const PROTOCOL: u8 = 253;
/// The packet's destination: an address for documentation (RFC 5737).
const DESTINATION: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 253);
/// The destination of the IPv6 packet (RFC 3849).
const DESTINATION6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 253);
/// Longest time to wait for the packet, which does not leave the machine.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Time between two reads of the counters.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The packet was forwarded.
    Forwarded,
    /// The packet was dropped in the forward hook.
    Dropped,
    /// The packet did not reach the forward hook, so the probe says nothing.
    Lost,
}

/// Sends a probe from an address in `own` that is not in `used`, or from its IPv6 twin.
pub(super) fn probe_forwarding(
    kernel: &mut Kernel,
    family: IpFamily,
    own: &[Cidr],
    used: &BTreeSet<IpAddr>,
) -> Result<Verdict, NetError> {
    let Some(source) = unused_address(own, used) else { return Ok(Verdict::Lost) };
    let pod = stand_in_pod(kernel.options.names, source.into());
    let source = match family {
        IpFamily::V4 => pod.address,
        IpFamily::V6 => {
            kernel.options.ipv6.and_then(|range| range.address(source)).ok_or(NetError::NotReady)?.into()
        }
    };
    let bridge = observe::device_by_name(&kernel.route, kernel.options.names.bridge)?;
    let gateway = bridge.and_then(|bridge| bridge.mac).ok_or(NetError::NotReady)?;
    let verdict = send_and_count(kernel, &pod, gateway, source);
    clean_up(kernel, &pod, gateway);
    verdict
}

/// Returns the pod that the temporary veth pair stands for.
pub(super) fn stand_in_pod(names: &Names, address: IpAddr) -> PodPort {
    let host_interface = names.probe_port.to_owned();
    PodPort { host_interface, mac: MAC.0, address, netns: String::new(), pod: None }
}

/// Returns the last unused address of the first range.
fn unused_address(own: &[Cidr], used: &BTreeSet<IpAddr>) -> Option<Ipv4Addr> {
    let range = own.first()?;
    let (IpAddr::V4(first), IpAddr::V4(last)) = (range.first(), range.last()) else { return None };
    (first..=last).rev().find(|&address| !used.contains(&address.into()))
}

fn send_and_count(
    kernel: &mut Kernel,
    pod: &PodPort,
    gateway: Mac,
    source: IpAddr,
) -> Result<Verdict, NetError> {
    let destination = if source.is_ipv4() { DESTINATION.into() } else { DESTINATION6.into() };
    kernel
        .netfilter
        .transaction(&table(kernel.options.names, destination))
        .map_err(|error| KernelError::Step { step: format!("add the table {TABLE}"), error })?;
    kernel.create_veth(kernel.options.names.probe_port, SENDING_END)?;
    kernel.add_pod_elements(std::slice::from_ref(pod), gateway)?;
    kernel.configure_ports(std::slice::from_ref(pod), None).into_iter().collect::<Result<Vec<()>, _>>()?;
    let steps = [
        Step::AdjustDevice {
            name: SENDING_END,
            change: DeviceChange { mac: Some(MAC), ..DeviceChange::default() },
        },
        Step::AddRoute { key: RouteKey::host(destination), route: Route::on_device(SENDING_END, None) },
        Step::PutNeighbour { device: SENDING_END.to_owned(), address: destination, mac: gateway },
    ];
    steps.iter().try_for_each(|step| kernel.execute_step(step))?;
    send(source).map_err(|error| KernelError::Step { step: format!("send a probe from {source}"), error })?;
    Ok(wait_for_verdict(&kernel.netfilter)?)
}

fn wait_for_verdict(netfilter: &Netlink) -> Result<Verdict, KernelError> {
    let has_passed = |counter| count_of(netfilter, TABLE, counter).map(|packets| packets > 0);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if has_passed("late")? {
            return Ok(Verdict::Forwarded);
        }
        if has_passed("early")? {
            // The kernel may have been processing the packet between the two hooks. Read `late` once more.
            return Ok(if has_passed("late")? { Verdict::Forwarded } else { Verdict::Dropped });
        }
        if Instant::now() >= deadline {
            return Ok(Verdict::Lost);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Adds the matches for the probe's packet to a rule.
///
/// This must not be a closure. rustc lets two calls of a closure share one `Rule::new()`, which the first call frees
/// (rust-lang/rust#155241).
fn match_probe(rule: Rule, destination: IpAddr) -> Rule {
    let family = IpFamily::of(destination);
    rule.ip(family).equals(Field::PROTOCOL, [PROTOCOL]).equals(family.destination(), octets(destination))
}

/// Returns the transaction that creates the table.
fn table(names: &Names, destination: IpAddr) -> Vec<Vec<u8>> {
    let chain = |name, hook, rule| Chain {
        name: Cow::Borrowed(name),
        hook: Some(BaseHook::filter(hook, PRIORITY)),
        rules: vec![rule],
    };
    let from_bridge = Rule::new().equals(Field::INPUT_NAME, device(names.bridge));
    let late = match_probe(from_bridge, destination).count("late").drop();
    let table = Table {
        table_family: TableFamily::Inet,
        name: TABLE,
        counters: vec!["early", "late"],
        sets: Vec::new(),
        chains: vec![
            chain("output", Hook::Output, match_probe(Rule::new(), destination).untrack()),
            chain("forward", Hook::Forward, match_probe(Rule::new(), destination).count("early")),
            chain("postrouting", Hook::Postrouting, late),
        ],
    };
    let mut batch = Batch::new();
    batch.replace_table(&table, |_| std::iter::empty::<&Element>());
    batch.finish()
}

/// Sends the packet. The kernel fills in the length, the checksum and the identification of an IPv4 header.
fn send(source: IpAddr) -> std::io::Result<()> {
    /// The packet is forwarded once.
    const TTL: u8 = 2;
    const PAYLOAD: &[u8; 12] = b"weave probe.";
    let (header, domain, destination) = match source {
        IpAddr::V4(source) => {
            let header = Ipv4Header {
                time_to_live: TTL,
                protocol: IpNumber(PROTOCOL),
                source: source.octets(),
                destination: DESTINATION.octets(),
                ..Ipv4Header::default()
            };
            (header.to_bytes().to_vec(), AddressFamily::INET, DESTINATION.into())
        }
        IpAddr::V6(source) => {
            let header = Ipv6Header {
                payload_length: PAYLOAD.len().try_into().unwrap_or_default(),
                hop_limit: TTL,
                next_header: IpNumber(PROTOCOL),
                source: source.octets(),
                destination: DESTINATION6.octets(),
                ..Ipv6Header::default()
            };
            (header.to_bytes().to_vec(), AddressFamily::INET6, DESTINATION6.into())
        }
    };
    let socket = rustix::net::socket(domain, SocketType::RAW, Some(ipproto::RAW))?;
    let packet = [&header[..], PAYLOAD].concat();
    rustix::net::sendto(&socket, &packet, SendFlags::empty(), &SocketAddr::new(destination, 0))?;
    Ok(())
}

/// Removes everything that the probe has created.
fn clean_up(kernel: &mut Kernel, pod: &PodPort, gateway: Mac) {
    let mut table_removal = Batch::new();
    table_removal.clear_table(TableFamily::Inet, TABLE);
    let table_error = |error| KernelError::Step { step: format!("remove the table {TABLE}"), error };
    let removals = [
        kernel.remove_pods(std::slice::from_ref(pod), gateway),
        kernel.delete_device(kernel.options.names.probe_port),
        kernel.netfilter.transaction(&table_removal.finish()).map_err(table_error),
    ];
    for error in removals.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "cannot clean up after a forwarding probe");
    }
}
