//! Simulates machines behind NAT or a firewall or without UDP, the late failure of their quiet links, and the bytes on their lines.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use rand::Rng;
use weave_paths::Method;
use weave_topology::{LinkId, PortState, Reason, Target, Watch};

use super::{DEAD_LINK_TIMEOUT, Event, Link, NodeIndex, PORT, World, addr, number};

/// The longest time until an idle quiet link by UDP is found dead.
pub const QUIET_LINK_TIMEOUT: Duration = Duration::from_secs(31);
/// The same after a message on it.
const USED_LINK_TIMEOUT: Duration = Duration::from_secs(5);
/// Each of these times is so much longer over TCP.
const TCP_DELAY: Duration = Duration::from_secs(12);
const PORT_TEST_TIME: Duration = Duration::from_millis(3500);
/// A router forgets a silent flow after this time.
const NAT_TIMEOUT: Duration = Duration::from_secs(30);

/// The Ethernet frames of a QUIC packet and its acknowledgement in bytes, without content.
const EXCHANGE_BYTES: u64 = 170;
/// The same over TCP, which acknowledges both packets itself.
const TCP_EXCHANGE_BYTES: u64 = 400;
/// An unanswered dial sends five full packets.
pub(super) const DIAL_BYTES: u64 = 5 * 1242;
pub(super) const PUNCH_BYTES: u64 = 42;
const KEEP_ALIVES_PER_DAY: u64 = 2 * 96_000;
const QUIET_KEEP_ALIVES_PER_DAY: u64 = 3_600;

/// How a machine is connected to the internet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It has a public address in each family.
    Public,
    /// Its NAT forwards all ports.
    ForwardedPorts,
    /// Its NAT accepts packets from the machines to which it has recently sent one.
    Nat,
    /// It can dial only machines with open ports, and cannot be dialled.
    RandomPorts,
    /// As `RandomPorts`, but only by TCP.
    TcpOnly,
    /// It has only IPv6. Its firewall accepts the same packets as a `Nat`.
    Firewall,
    /// As `Nat` for IPv4, and as `Firewall` for IPv6.
    DualStack,
}

impl Access {
    pub(super) const fn has_ipv6_firewall(self) -> bool {
        matches!(self, Self::Firewall | Self::DualStack)
    }
}

/// Returns the address at which others see a machine.
pub(super) fn public_addr(node: NodeIndex, is_ipv6: bool) -> SocketAddr {
    if is_ipv6 { ipv6_addr(number(node)) } else { addr(node) }
}

fn ipv6_addr(number: [u8; 2]) -> SocketAddr {
    (Ipv6Addr::new(0x2001, 0xdb8, u16::from_be_bytes(number), 0, 0, 0, 0, 1), PORT).into()
}

/// Returns the IPv6 target of the machine with this IPv4 target.
pub(super) fn ipv6_target(target: &Target) -> Option<Target> {
    let SocketAddr::V4(ipv4) = target.literal(PORT)? else { return None };
    let [_, _, high, low] = ipv4.ip().octets();
    ipv6_addr([high, low]).to_string().parse().ok()
}

impl World {
    /// Returns the address of a machine before its NAT.
    pub(super) fn local_addr(&self, node: NodeIndex, is_ipv6: bool) -> SocketAddr {
        if is_ipv6 || (self.access)(node) == Access::Public {
            return public_addr(node, is_ipv6);
        }
        let [high, low] = number(node);
        (Ipv4Addr::new(192, 168, high, low), PORT).into()
    }

    /// Sends UDP packets, which open the sender's NAT.
    pub(super) fn send_udp(&mut self, from: NodeIndex, to: SocketAddr, bytes: u64) {
        self.machines[from].line_bytes += bytes;
        if matches!((self.access)(from), Access::Nat | Access::Firewall | Access::DualStack) {
            self.nat_flows.insert((from, to), self.now());
        }
    }

    /// Returns whether the routers of both machines let a dial by IPv4 pass.
    pub(super) fn can_dial(&self, from: NodeIndex, to: NodeIndex, is_tcp: bool) -> bool {
        match ((self.access)(from), (self.access)(to)) {
            (Access::Firewall, _) | (_, Access::Firewall) => false,
            (access, Access::Public | Access::ForwardedPorts) => is_tcp || access != Access::TcpOnly,
            (Access::RandomPorts | Access::TcpOnly, _) | (_, Access::RandomPorts | Access::TcpOnly) => false,
            (_, Access::Nat | Access::DualStack) => self.has_flow(to, addr(from)),
        }
    }

    pub(super) fn can_dial_ipv6(&self, from: NodeIndex, to: NodeIndex) -> bool {
        let [dialer, listener] = [from, to].map(self.access);
        let is_expected = listener.has_ipv6_firewall() && self.has_flow(to, public_addr(from, true));
        (dialer == Access::Public || dialer.has_ipv6_firewall())
            && (listener == Access::Public || is_expected)
    }

    fn has_flow(&self, from: NodeIndex, to: SocketAddr) -> bool {
        self.nat_flows.get(&(from, to)).is_some_and(|&last| self.now() < last + NAT_TIMEOUT)
    }

    /// Returns whether the routers of both machines let the packets of a method pass. Only a link keeps a NAT open.
    pub(super) fn routers_pass(&self, from: NodeIndex, to: NodeIndex, method: Method) -> bool {
        let ends = [from, to].map(self.access);
        let is_usable =
            method == Method::Quic || (method == Method::Sleeve && !ends.contains(&Access::TcpOnly));
        ends == [Access::Public; 2] || (is_usable && self.are_linked(from, to))
    }

    pub(super) fn watch(&mut self, at: NodeIndex, link: LinkId, watch: Watch) {
        match watch {
            Watch::Quietly => drop(self.quiet_ends.insert(link)),
            Watch::Closely => {
                self.test_link(at, link);
                self.quiet_ends.remove(&link);
            }
            Watch::ProbeNow => self.test_link(at, link),
            Watch::TestPort => self.test_port(at, link),
        }
    }

    fn test_port(&mut self, at: NodeIndex, link: LinkId) {
        let id = self.machines[at].agent.as_ref().and_then(|agent| agent.links.get(&link));
        let Some(ends) = id.and_then(|id| self.links.get(id)).map(|link| link.ends) else { return };
        let (other, _) = ends[usize::from(ends[0].1 == link)];
        let is_open = matches!((self.access)(other), Access::Public | Access::ForwardedPorts);
        let state = if is_open { PortState::Open } else { PortState::Closed };
        self.network.schedule(PORT_TEST_TIME, Event::PortTested { link, at, state });
    }

    /// Lets the end of a quiet link notice soon if the link is dead.
    pub(super) fn test_link(&mut self, at: NodeIndex, link: LinkId) {
        let id = self.machines[at].agent.as_ref().and_then(|agent| agent.links.get(&link));
        if self.quiet_ends.contains(&link) && id.is_some_and(|id| !self.links.contains_key(id)) {
            self.notice_silence(at, link, USED_LINK_TIMEOUT);
        }
    }

    /// Ends a link without a message. A quiet end notices that at its next keep-alive.
    pub(super) fn time_out_link(&mut self, id: u64) {
        let Some(Link { ends, is_ipv6, .. }) = self.links.remove(&id) else { return };
        for [(at, link), (other, _)] in [ends, [ends[1], ends[0]]] {
            self.send_udp(at, public_addr(other, is_ipv6), 0);
            let after = if self.quiet_ends.contains(&link) {
                self.network.rng.random_range(DEAD_LINK_TIMEOUT..QUIET_LINK_TIMEOUT)
            } else {
                DEAD_LINK_TIMEOUT
            };
            self.notice_silence(at, link, after);
        }
    }

    fn notice_silence(&mut self, at: NodeIndex, link: LinkId, after: Duration) {
        let delay = if (self.access)(at) == Access::TcpOnly { TCP_DELAY } else { Duration::ZERO };
        self.network
            .schedule(after + delay, Event::Dead { link, at, reason: Reason::from("no answer for 3 s") });
    }

    fn exchange_bytes(&self, at: NodeIndex) -> u64 {
        if (self.access)(at) == Access::TcpOnly { TCP_EXCHANGE_BYTES } else { EXCHANGE_BYTES }
    }

    /// Counts packets with this content and their answers on a machine's line.
    pub(super) fn count_exchange(&mut self, at: NodeIndex, content: u64) {
        self.machines[at].line_bytes += content + self.exchange_bytes(at) * (1 + content / 1200);
    }

    /// Lets time pass. Returns the bytes per day on the busiest line of a machine that is not public.
    pub fn measure_sites(&mut self, time: Duration) -> u64 {
        self.machines.iter_mut().for_each(|machine| machine.line_bytes = 0);
        self.run_with_probes(time);
        let keep_alives = |link| {
            if self.quiet_ends.contains(link) { QUIET_KEEP_ALIVES_PER_DAY } else { KEEP_ALIVES_PER_DAY }
        };
        let per_day = |node: NodeIndex| {
            let machine = &self.machines[node];
            let links = machine.agent.iter().flat_map(|agent| agent.links.keys());
            machine.line_bytes * 86_400 / time.as_secs()
                + links.map(keep_alives).sum::<u64>() * self.exchange_bytes(node)
        };
        self.nodes().filter(|&node| (self.access)(node) != Access::Public).map(per_day).max().unwrap_or(0)
    }
}
