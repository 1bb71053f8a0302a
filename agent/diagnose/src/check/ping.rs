//! Pings the overlay address of another node with packets that can be recognised on the wire.
//!
//! ```text
//!    0         20       28                     40            44                                        size
//!    +---------+--------+----------------------+-------------+------------------------------------------+
//!    | IPv4    | ICMP   | run, 12 random bytes | test number | filler: 4 random bytes, again and again  |
//!    +---------+--------+----------------------+-------------+------------------------------------------+
//! ```
//!
//! The *run* identifies one `weave check`, and the test number one peer in it. Each packet ends with the 4
//! bytes of the filler. So an unencrypted copy ends with them too, whatever headers a tunnel has added.
//! [`super::wire`] looks for them.
//!
//! The kernel of the other node replies, so this works without an agent there. With IPv6, the headers are 20
//! bytes longer.
//!
//! Each IPv4 ping has a new flow hash, from which VXLAN derives its source port. So the pings spread over the
//! links of a bond or an ECMP route, as the flows of pods do. The replies keep to one link, so the other node's
//! pings test that direction.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type, IpNumber, Ipv4Header};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, sockopt};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, timeout_at};
use weave_kernel::sys;
use weave_nftables::flow_counters::TEST_TTL;
use weave_os::random::random_bytes;

use super::loss::{LossSample, Series, SeriesPlan};
use super::schedule::REPLY_TIMEOUT;

/// Size of a small test packet in bytes.
pub const SMALL: u32 = 92;

/// How often a packet is sent until it counts as lost.
const ATTEMPTS: u16 = 3;

/// How long a series waits for replies that later ones have overtaken.
const REORDER_TIMEOUT: Duration = Duration::from_millis(100);

/// Time between two pairs of a large and a small ping.
const PAIR_INTERVAL: Duration = Duration::from_millis(50);
/// The sequence number of the first pair. It is above those of a series, whose late replies are no controls.
const FIRST_PAIR: u16 = 0x8000;
/// So many replies to the small pings of such pairs, and none to a large one, show that the size matters.
/// Random loss does that in less than one of 30 million tests.
const MIN_CONTROLS: u32 = 25;

/// Length of the IPv4 and ICMP headers in bytes.
const HEADERS: usize = 28;
/// Length of the IPv6 and ICMPv6 headers in bytes.
const HEADERS6: usize = 48;

/// Length of the filler in bytes. A socket filter compares one 32-bit word.
const FILLER_LEN: usize = 4;

/// The length of the *run*: the random bytes that identify all packets of one check.
const RUN_LEN: usize = 12;

/// The content of all test packets of one check.
#[derive(Debug, Clone, Copy)]
pub struct TestPacket {
    run: [u8; RUN_LEN],
    filler: [u8; FILLER_LEN],
}

impl TestPacket {
    pub fn random() -> Self {
        Self { run: random_bytes(), filler: random_bytes() }
    }

    /// Returns the last four bytes of each packet, as the number that a socket filter reads there.
    pub(super) const fn last_word(&self) -> u32 {
        u32::from_be_bytes(self.filler)
    }

    const fn id(&self) -> u16 {
        u16::from_be_bytes([self.run[0], self.run[1]])
    }

    /// Returns the payload behind the ICMP header. The whole packet has `size` bytes, and `headers` of them
    /// are headers.
    fn payload(&self, number: usize, size: u32, headers: usize) -> Vec<u8> {
        let len = usize::try_from(size).unwrap_or(usize::MAX).saturating_sub(headers);
        let number = u32::try_from(number).unwrap_or(u32::MAX);
        let mut payload = [&self.run[..], &number.to_be_bytes()].concat();

        // The packet must end with a whole filler, so a partial one comes first.
        let room = len.saturating_sub(payload.len());
        payload.extend_from_slice(&self.filler[FILLER_LEN - room % FILLER_LEN..]);
        for _ in 0..room / FILLER_LEN {
            payload.extend_from_slice(&self.filler);
        }
        payload
    }

    /// Returns the number of the test if `frame` contains the beginning of a test packet of this check.
    pub(super) fn find_number(&self, frame: &[u8]) -> Option<usize> {
        let at = frame.windows(RUN_LEN).position(|bytes| bytes == self.run)?;
        let number = frame.get(at + RUN_LEN..)?.first_chunk()?;
        usize::try_from(u32::from_be_bytes(*number)).ok()
    }
}

/// A socket for pings to one address.
pub struct Pinger {
    socket: AsyncFd<OwnedFd>,
    version: IcmpVersion,
    from: IpAddr,
    to: SocketAddr,
}

impl Pinger {
    /// Opens the socket. Needs a tokio runtime.
    pub fn open(from: impl Into<IpAddr>, to: impl Into<IpAddr>) -> io::Result<Self> {
        let from = SocketAddr::new(from.into(), 0);
        let to = SocketAddr::new(to.into(), 0);
        let version = if to.is_ipv6() { IcmpVersion::V6 } else { IcmpVersion::V4 };
        let (family, protocol) = match version {
            IcmpVersion::V4 => (AddressFamily::INET, ipproto::ICMP),
            IcmpVersion::V6 => (AddressFamily::INET6, ipproto::ICMPV6),
        };

        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(family, SocketType::RAW, flags, Some(protocol))?;
        rustix::net::bind(&socket, &from)?;
        // The socket then receives only packets from there.
        rustix::net::connect(&socket, &to)?;

        let (level, option) = match version {
            IcmpVersion::V4 => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER),
            IcmpVersion::V6 => (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER),
        };
        // Forbids fragments, and ignores what the kernel remembers about the path. Both families have the
        // same value.
        sys::set_option(socket.as_fd(), level, option, libc::IP_PMTUDISC_PROBE)?;
        // The flow log leaves out packets with the TTL of tests.
        match version {
            // A raw socket gives its flow hash only to packets that bring their own IP header.
            IcmpVersion::V4 => sys::set_option(socket.as_fd(), libc::IPPROTO_IP, libc::IP_HDRINCL, 1)?,
            IcmpVersion::V6 => sockopt::set_ipv6_unicast_hops(&socket, Some(TEST_TTL))?,
        }
        Ok(Self { socket: sys::register_for_reading(socket)?, version, from: from.ip(), to })
    }

    /// Sends a packet of `size` bytes up to three times. Returns whether it was answered.
    pub async fn ping(&self, packet: &TestPacket, number: usize, size: u32) -> bool {
        let payload = packet.payload(number, size, self.version.headers_len());
        for attempt in 1..=ATTEMPTS {
            self.send(packet, attempt, &payload);
            let deadline = Instant::now() + REPLY_TIMEOUT / u32::from(ATTEMPTS);
            if self.next_reply(packet, &[&payload], deadline).await.is_some() {
                return true;
            }
        }
        false
    }

    /// Sends one series of pings.
    pub(super) async fn measure_loss(
        &self,
        packet: &TestPacket,
        number: usize,
        plan: SeriesPlan,
    ) -> LossSample {
        let SeriesPlan { size, count, timeout, pace } = plan;
        let payload = packet.payload(number, size, self.version.headers_len());
        let deadline = Instant::now() + timeout;
        let mut series = Series::default();
        while series.sample().pings < count.into() && Instant::now() < deadline {
            self.send(packet, series.next_ping(), &payload);
            let sent = Instant::now();
            while let Some(reply) = self.next_reply(packet, &[&payload], sent + series.interval(pace)).await {
                series.handle_reply(reply.sequence);
            }
        }

        let deadline = Instant::now() + REORDER_TIMEOUT;
        while series.sample().lost > 0
            && let Some(reply) = self.next_reply(packet, &[&payload], deadline).await
        {
            series.handle_reply(reply.sequence);
        }
        series.sample()
    }

    /// Returns whether the path loses all packets of `size` bytes while it carries small ones. Each large ping
    /// is followed by a small one as a control, because random loss hits both alike.
    pub(super) async fn loses_large_packets(&self, packet: &TestPacket, number: usize, size: u32) -> bool {
        let large = packet.payload(number, size, self.version.headers_len());
        let small = packet.payload(number, SMALL, self.version.headers_len());
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let mut controls = 0;
        let mut sequence = FIRST_PAIR;
        while controls < MIN_CONTROLS && Instant::now() < deadline {
            self.send(packet, sequence, &large);
            self.send(packet, sequence, &small);
            sequence += 1;
            let next_pair = Instant::now() + PAIR_INTERVAL;
            while let Some(reply) = self.next_reply(packet, &[&large, &small], next_pair).await {
                if reply.payload_len == large.len() {
                    return false;
                }
                controls += u32::from(reply.sequence >= FIRST_PAIR);
            }
        }
        controls >= MIN_CONTROLS
    }

    /// Sends an echo request. One that the kernel refuses, for example without a route, counts as lost.
    fn send(&self, packet: &TestPacket, sequence: u16, payload: &[u8]) {
        let request = self.version.echo_request(IcmpEchoHeader { id: packet.id(), seq: sequence }, payload);
        if let Err(error) = self.send_as_new_flow(&request) {
            tracing::debug!(%error, len = request.len(), "cannot send a ping");
        }
    }

    fn send_as_new_flow(&self, request: &[u8]) -> io::Result<()> {
        let mut packet = Vec::new();
        if let (IpAddr::V4(from), IpAddr::V4(to)) = (self.from, self.to.ip()) {
            let len = u16::try_from(request.len()).map_err(io::Error::other)?;
            let header = Ipv4Header::new(len, TEST_TTL, IpNumber::ICMP, from.octets(), to.octets());
            Ipv4Header { dont_fragment: true, ..header.map_err(io::Error::other)? }.write(&mut packet)?;
            // Each `connect` gives the socket a random flow hash.
            rustix::net::connect(&self.socket, &self.to)?;
        }
        packet.extend_from_slice(request);
        rustix::net::send(&self.socket, &packet, SendFlags::DONTWAIT)?;
        Ok(())
    }

    /// Waits for an echo reply with one of these payloads. Returns `None` at the deadline.
    async fn next_reply(&self, packet: &TestPacket, payloads: &[&[u8]], deadline: Instant) -> Option<Reply> {
        let longest = payloads.iter().map(|payload| payload.len()).max()?;
        let mut received = vec![0; Ipv4Header::MAX_LEN + Icmpv4Header::MIN_LEN + longest];
        loop {
            let read = self.socket.async_io(Interest::READABLE, |socket| {
                Ok(rustix::net::recv(socket, received.as_mut_slice(), RecvFlags::DONTWAIT)?.0)
            });
            match timeout_at(deadline, read).await.ok()? {
                Ok(len) => {
                    if let Some((echo, payload)) = self.version.parse_echo_reply(&received[..len])
                        && echo.id == packet.id()
                        && payloads.contains(&payload)
                    {
                        return Some(Reply { sequence: echo.seq, payload_len: payload.len() });
                    }
                }
                // The socket also reports ICMP errors about earlier packets, so the reply may still come.
                Err(error) => tracing::debug!(%error, "cannot receive the reply to a ping"),
            }
        }
    }
}

/// An echo reply to a test packet.
struct Reply {
    sequence: u16,
    payload_len: usize,
}

/// ICMP for IPv4 (RFC 792), or ICMPv6 (RFC 4443).
#[derive(Clone, Copy)]
enum IcmpVersion {
    V4,
    V6,
}

impl IcmpVersion {
    const fn headers_len(self) -> usize {
        match self {
            Self::V4 => HEADERS,
            Self::V6 => HEADERS6,
        }
    }

    /// Returns an echo request without its IP header.
    fn echo_request(self, echo: IcmpEchoHeader, payload: &[u8]) -> Vec<u8> {
        let mut request = match self {
            Self::V4 => {
                Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), payload).to_bytes().to_vec()
            }
            // The kernel computes the checksum.
            Self::V6 => Icmpv6Header::new(Icmpv6Type::EchoRequest(echo)).to_bytes().to_vec(),
        };
        request.extend_from_slice(payload);
        request
    }

    /// Returns the header and the payload if a raw socket has received an echo reply.
    fn parse_echo_reply(self, received: &[u8]) -> Option<(IcmpEchoHeader, &[u8])> {
        match self {
            Self::V4 => {
                let (_, message) = Ipv4Header::from_slice(received).ok()?;
                let (header, payload) = Icmpv4Header::from_slice(message).ok()?;
                let Icmpv4Type::EchoReply(echo) = header.icmp_type else { return None };
                Some((echo, payload))
            }
            // A raw socket for IPv6 receives no IP header.
            Self::V6 => {
                let (header, payload) = Icmpv6Header::from_slice(received).ok()?;
                let Icmpv6Type::EchoReply(echo) = header.icmp_type else { return None };
                Some((echo, payload))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_of_any_size_end_with_the_filler_and_contain_the_number() {
        let packet = TestPacket { run: *b"random bytes", filler: *b"abcd" };
        for size in [SMALL, 1449, 1450, 1451, 8950] {
            let payload = packet.payload(7, size, HEADERS);
            assert_eq!(payload.len() + HEADERS, usize::try_from(size).unwrap());
            assert!(payload.ends_with(b"abcdabcdabcdabcd"), "{size}");
            assert_eq!(packet.find_number(&[b"headers", &payload[..]].concat()), Some(7));
            assert_eq!(packet.find_number(&payload[1..]), None);
        }
    }
}
