//! Probes whether firewalls of other programs drop the packets that pods of this node send.
//!
//! ```text
//!   packet socket ─ weaveprobe ══ vethweprobe ─ weave ─┬─ prerouting, forward, postrouting: to a pod, to other nodes, to another network
//!                                                      └─ input hook: to the agent's DNS server
//! ```
//! A temporary veth pair takes the place of a pod. One end is a port of the bridge, with the usual elements
//! in the sets of the anti-spoofing filter. The packets are sent from the other end, and their source is an
//! unused address of the node's ranges. An address for documentation, with a temporary route, stands for other
//! networks. [`HookCounters`] counts and drops the packets.
//!
//! IPv6 packets also pass the bridge on their way to a pod. So in that family, the bridge sends a frame to the stand-in.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use etherparse::{IpNumber, PacketBuilder};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};
use weave_kernel::names::Mac;
use weave_kernel::{KernelError, sys};
use weave_nftables::flow_counters::TEST_MAC;
use weave_nftables::{Field, IpFamily, Layer, Rule, octets};
use weave_proto::Names;
use weave_proto::local::cni::PodPort;

use super::error::NetError;
use super::kernel::Kernel;
use super::observe;
use super::state::{Route, RouteKey};
use super::step::Step;
use crate::firewall::elements::{IPV4, IPV6};
use crate::firewall::foreign::FilterHook;
use crate::firewall::hook_counters::{
    HookCounters, HookTest, PAYLOAD, POLL_INTERVAL, PROBE_TABLE, PROTOCOL, TIMEOUT, Verdict, outside_address,
    packets_to,
};
use crate::spec::NodeSpec;

/// The name of the veth end from which the packet is sent. The other end is the port of the bridge.
pub(super) const SENDING_END: &str = "weaveprobe";
/// The source of the frames from [`SENDING_END`]. No peer and no pod has this first byte.
pub(super) const MAC: Mac = Mac(TEST_MAC);
/// The source of a frame. Unlike that of a packet, NAT does not change it.
const FRAME_SOURCE: Field = Field::payload(Layer::Link, 6, 6);
/// Time after which the packets are sent again. The kernel starts a new port a moment after its creation.
const RESEND_INTERVAL: Duration = Duration::from_millis(50);
/// A packet is forwarded once.
const TTL: u8 = 2;
const CLIENT_PORT: u16 = 50_000;
const DNS_PORT: u16 = 53;

/// What has happened to the test packets, by their kind of destination.
#[derive(Debug, Clone, Copy)]
pub(super) struct Verdicts {
    pub(super) dns: Verdict,
    pub(super) between_pods: Verdict,
    pub(super) to_outside: Verdict,
    /// Whether the hook `prerouting` drops packets only because the route back does not lead to the bridge.
    pub(super) fails_reverse_path: bool,
}

/// The addresses of the test packets of one family.
struct Addresses {
    source: IpAddr,
    node: IpAddr,
    /// Addresses with the same routes as pods of this node and of others.
    pods: Vec<IpAddr>,
    outside: IpAddr,
}

impl Addresses {
    /// `source` is the IPv4 address of the stand-in pod. Returns `None` if it or the node has no address of
    /// the family.
    fn new(spec: &NodeSpec, source: IpAddr, family: IpFamily) -> Option<Self> {
        let source = in_family(spec, source, family)?;
        let node = in_family(spec, spec.address?, family)?;
        let mut pods: Vec<_> =
            spec.peers.iter().filter_map(|peer| in_family(spec, peer.overlay, family)).collect();
        // An invalid peer can have announced an address of another family.
        pods.retain(|&pod| IpFamily::of(pod) == family);
        // The stand-in pod also serves as the destination on this node.
        pods.push(source);
        Some(Self { source, node, pods, outside: outside_address(family) })
    }

    /// Returns the destinations in the order of sending.
    fn destinations(&self) -> impl Iterator<Item = IpAddr> {
        [self.node].into_iter().chain(self.pods.iter().copied()).chain([self.outside])
    }
}

/// Returns an IPv4 address of the overlay, or the IPv6 address that is derived from it.
fn in_family(spec: &NodeSpec, address: IpAddr, family: IpFamily) -> Option<IpAddr> {
    match family {
        IpFamily::V4 => Some(address),
        IpFamily::V6 => spec.options.ipv6?.address(address).map(IpAddr::V6),
    }
}

/// Sends the test packets of one family. One is addressed to each peer of the spec.
///
/// # Errors
/// Returns [`NetError::NotReady`] while the node has no address, no unused one, or no bridge.
pub(super) fn probe(kernel: &mut Kernel, spec: &NodeSpec, family: IpFamily) -> Result<Verdicts, NetError> {
    let address = unused_address(spec).ok_or(NetError::NotReady)?;
    let pod = stand_in_pod(kernel.options.names, address.into());
    let addresses = Addresses::new(spec, pod.address, family).ok_or(NetError::NotReady)?;
    let bridge = observe::device_by_name(&kernel.rtnetlink, kernel.options.names.bridge)?;
    let gateway = bridge.and_then(|bridge| bridge.mac).ok_or(NetError::NotReady)?;

    let verdicts = connect_and_send(kernel, &pod, gateway, &addresses);

    log_cleanup_error(kernel.remove_pods(&[pod], gateway));
    log_cleanup_error(kernel.delete_device(kernel.options.names.probe_port));
    Ok(verdicts?)
}

fn log_cleanup_error(result: Result<(), KernelError>) {
    if let Err(error) = result {
        tracing::debug!(%error, "cannot clean up after a forwarding probe");
    }
}

/// Returns the pod that the temporary veth pair stands for. It has no network namespace of its own.
pub(super) fn stand_in_pod(names: &Names, address: IpAddr) -> PodPort {
    let host_interface = names.probe_port.to_owned();
    PodPort { host_interface, mac: MAC.0, address, netns: String::new(), pod: None }
}

/// Returns an address of the node's ranges that a pod could have, but none has.
pub(super) fn unused_address(spec: &NodeSpec) -> Option<Ipv4Addr> {
    let mut used: BTreeSet<_> = spec.pods.iter().map(|pod| pod.address).chain(spec.address).collect();
    used.extend(&spec.extra_addresses);
    used.extend([spec.mesh_range.first(), spec.mesh_range.last()]);
    spec.own_ranges.iter().find_map(|range| {
        let (IpAddr::V4(first), IpAddr::V4(last)) = (range.first(), range.last()) else { return None };
        (first..=last).rev().find(|&address| !used.contains(&address.into()))
    })
}

/// Creates the veth pair and the route to other networks, and sends the packets. The caller removes these
/// objects.
fn connect_and_send(
    kernel: &mut Kernel,
    pod: &PodPort,
    gateway: Mac,
    addresses: &Addresses,
) -> Result<Verdicts, KernelError> {
    let pods = std::slice::from_ref(pod);
    kernel.create_veth(kernel.options.names.probe_port, SENDING_END)?;
    kernel.add_pod_elements(pods, gateway)?;
    for result in kernel.configure_ports(pods, None) {
        result?;
    }
    kernel.execute_step(&Step::AddRoute {
        key: RouteKey::host(addresses.outside),
        route: Route::on_device(SENDING_END, None),
    })?;

    let failed = |error| KernelError::Step { step: format!("send a probe from {}", addresses.source), error };
    let mut verdicts = send_and_count(addresses, gateway).map_err(failed)?;
    let dropped_before_routing = Verdict::Dropped(FilterHook::Prerouting);
    if addresses.source.is_ipv4() && verdicts.between_pods == dropped_before_routing {
        // Without the pod's own route, the route back leads to the bridge, which satisfies a strict check.
        kernel.execute_step(&Step::DeleteRoute {
            key: RouteKey::host(pod.address),
            route: Route::on_device(&pod.host_interface, None),
        })?;
        let second = send_and_count(addresses, gateway).map_err(failed)?;
        verdicts.fails_reverse_path = ![dropped_before_routing, Verdict::Lost].contains(&second.between_pods);
    }
    if addresses.source.is_ipv6()
        && verdicts.between_pods == Verdict::Passed
        && !does_bridge_deliver(kernel.options.names, addresses, gateway).map_err(failed)?
    {
        verdicts.between_pods = Verdict::Lost;
    }
    Ok(verdicts)
}

fn send_and_count(addresses: &Addresses, gateway: Mac) -> io::Result<Verdicts> {
    let counters = HookCounters::new(PROBE_TABLE, hook_tests(addresses))?;
    let socket = sys::sending_packet_socket(sys::device_index(SENDING_END)?)?;
    let send = || {
        for destination in addresses.destinations() {
            let frame = test_frame(addresses, destination, gateway)?;
            rustix::net::send(&socket, &frame, SendFlags::empty())?;
        }
        Ok(())
    };
    send_until(send, || Ok(counters.has_arrival(1)? && counters.has_arrival(2)?))?;

    let [dns, between_pods, to_outside] = counters.verdicts()?;
    Ok(Verdicts { dns, between_pods, to_outside, fails_reverse_path: false })
}

/// Returns whether an IPv6 packet that the bridge sends reaches the stand-in pod.
fn does_bridge_deliver(names: &Names, addresses: &Addresses, gateway: Mac) -> io::Result<bool> {
    let receiver = sys::packet_socket(sys::device_index(SENDING_END)?, u16::from_be_bytes(IPV6))?;
    let sender = sys::sending_packet_socket(sys::device_index(names.bridge)?)?;
    let mut frame = test_frame(addresses, addresses.source, gateway)?;
    // Swap the MAC addresses.
    frame[..2 * MAC.0.len()].rotate_left(MAC.0.len());

    let send = || match rustix::net::send(&sender, &frame, SendFlags::empty()) {
        // A filter of the device has dropped the frame.
        Ok(_) | Err(Errno::NOBUFS) => Ok(()),
        Err(error) => Err(error.into()),
    };
    let mut buffer = vec![0; frame.len()];
    send_until(send, || {
        loop {
            match rustix::net::recv(receiver.get_ref(), &mut buffer[..], RecvFlags::DONTWAIT) {
                Ok(_) if buffer.ends_with(PAYLOAD) => return Ok(true),
                Ok(_) => {}
                Err(Errno::AGAIN) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
    })
}

/// Sends packets until they have arrived, for at most [`TIMEOUT`]. Returns whether they have.
fn send_until(
    send: impl Fn() -> io::Result<()>,
    mut have_arrived: impl FnMut() -> io::Result<bool>,
) -> io::Result<bool> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        send()?;
        let resend_at = Instant::now() + RESEND_INTERVAL;
        while Instant::now() < resend_at {
            if have_arrived()? {
                return Ok(true);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    have_arrived()
}

/// Returns the tests in the order of the fields of [`Verdicts`].
fn hook_tests(addresses: &Addresses) -> [HookTest; 3] {
    let &Addresses { source, node, outside, .. } = addresses;
    let family = IpFamily::of(source);
    let forwarded = Rule::new().ip(family).equals(Field::PROTOCOL, [PROTOCOL]).equals(FRAME_SOURCE, MAC.0);
    [
        HookTest::Input(packets_to(node, IpNumber::UDP.0).equals(family.source(), octets(source))),
        HookTest::ToPod(forwarded.clone().differs(family.destination(), octets(outside))),
        HookTest::ToOutside(forwarded.equals(family.destination(), octets(outside))),
    ]
}

/// Returns the frame for one destination. The packet to the node goes to its DNS port.
fn test_frame(addresses: &Addresses, destination: IpAddr, gateway: Mac) -> io::Result<Vec<u8>> {
    let (kind, header) = match (addresses.source, destination) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (IPV4, PacketBuilder::ipv4(from.octets(), to.octets(), TTL)),
        (IpAddr::V6(from), IpAddr::V6(to)) => (IPV6, PacketBuilder::ipv6(from.octets(), to.octets(), TTL)),
        _ => return Err(io::Error::new(io::ErrorKind::InvalidInput, "the addresses differ in their family")),
    };
    let mut frame = [&gateway.0[..], &MAC.0, &kind].concat();
    let written = if destination == addresses.node {
        header.udp(CLIENT_PORT, DNS_PORT).write(&mut frame, PAYLOAD)
    } else {
        header.write(&mut frame, IpNumber(PROTOCOL), PAYLOAD)
    };
    written.map_err(io::Error::other)?;
    Ok(frame)
}
