//! Sends prepared packets between two pods through a Service. The kernels of the pods ignore them, so a test decides on each field.

use std::net::IpAddr;

use etherparse::{IpHeaders, Ipv4Header, Ipv6Header, NetSlice, PacketBuilder, SlicedPacket};
use etherparse::{Ipv4Extensions, Ipv6Extensions, TcpHeader, TransportSlice};
use weave_netns::rng::SeededRng;
use weave_netns::wait::deadline;

use super::*;

const CLIENT: usize = 0;
const SERVER: usize = 1;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
/// Connections from this port and above get a mark, so they are never cached.
const MARKED_PORT: u16 = 6000;
/// Counts the packets of the connections from port 5000 that take the ordinary way: the client's, then the server's.
const FLOW_COUNTERS: &str = "table inet flows {
    chain forward {
        type filter hook forward priority 10;
        udp sport 5000 counter
        udp dport 5000 counter
        tcp sport 5000 counter
        tcp dport 5000 counter
    }
}";

/// The fields of a packet that do not follow from its connection.
#[derive(Debug, Clone)]
struct Packet {
    sender: usize,
    flags: u8,
    /// The distance of the sequence number from the sender's next one.
    offset: i32,
    ttl: u8,
    /// DSCP and ECN.
    class: u8,
    data: Vec<u8>,
}

impl Packet {
    const fn new(sender: usize, flags: u8) -> Self {
        Self { sender, flags, offset: 0, ttl: 64, class: 0, data: Vec::new() }
    }

    /// Returns data, a repetition or an acknowledgement. Most have the DSCP of the packet before, as the cache requires.
    fn random(rng: &mut SeededRng) -> Self {
        let len = [0, 1, 1200, rng.below(1200)][rng.below(4) as usize];
        let dscp = if rng.below(32) == 0 { rng.below(64) } else { 0 };
        Self {
            offset: if rng.below(8) == 0 { -(len as i32) } else { 0 },
            ttl: 3 + rng.below(253) as u8,
            class: (dscp << 2 | rng.below(4)) as u8,
            data: rng.bytes(len as usize),
            ..Self::new(rng.below(2) as usize, ACK)
        }
    }
}

struct Connection {
    port: u16,
    /// The next sequence number of each end. `None` for UDP.
    next: Option<[u32; 2]>,
}

/// One of the two pods.
struct End {
    link: RawLink,
    mac: [u8; 6],
    gateway: [u8; 6],
    address: IpAddr,
}

struct Ends {
    ends: [End; 2],
    service: SocketAddr,
}

impl Ends {
    fn new(pair: &Pair) -> Result<Self> {
        let end = |pod: &Pod, host: &Host| -> Result<End> {
            pod.ns().nft(
                "table inet test { chain input { type filter hook input priority 0; meta l4proto { tcp, udp } drop; }; }",
            )?;
            host.ns()?
                .nft(&format!("insert rule inet other forward th sport >= {MARKED_PORT} ct mark set 1"))?;
            let (link, gateway) = (RawLink::listen(pod.ns(), "eth0")?, host.ns()?.mac("weave")?);
            Ok(End { link, mac: pod.mac()?, gateway, address: pod.ip() })
        };
        let service = add_service(&pair.hosts[0], 1, SocketAddr::new(pair.other.ip(), BACKEND_PORT), false)?;
        Ok(Self { ends: [end(&pair.one, &pair.hosts[0])?, end(&pair.other, &pair.hosts[1])?], service })
    }

    /// Opens a TCP connection with these first sequence numbers, or one of UDP.
    fn connect(&self, port: u16, next: Option<[u32; 2]>) -> Result<Connection> {
        let mut connection = Connection { port, next };
        for (sender, flags) in [(CLIENT, SYN), (SERVER, SYN | ACK), (CLIENT, ACK)] {
            self.exchange(&mut connection, &Packet::new(sender, flags))?;
        }
        Ok(connection)
    }

    fn send(&self, connection: &Connection, packet: &Packet) -> Result<()> {
        let (end, client) =
            (&self.ends[packet.sender], SocketAddr::new(self.ends[CLIENT].address, connection.port));
        let (from, to) = match packet.sender {
            CLIENT => (client, self.service),
            _ => (SocketAddr::new(end.address, BACKEND_PORT), client),
        };
        let ip = match (from.ip(), to.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let (dscp, ecn) = ((packet.class >> 2).try_into()?, (packet.class & 3).try_into()?);
                let (source, destination, time_to_live) = (from.octets(), to.octets(), packet.ttl);
                let header =
                    Ipv4Header { dscp, ecn, time_to_live, source, destination, ..Ipv4Header::default() };
                IpHeaders::Ipv4(header, Ipv4Extensions::default())
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let (source, destination, hop_limit) = (from.octets(), to.octets(), packet.ttl);
                let header = Ipv6Header {
                    traffic_class: packet.class,
                    hop_limit,
                    source,
                    destination,
                    ..Ipv6Header::default()
                };
                IpHeaders::Ipv6(header, Ipv6Extensions::default())
            }
            _ => anyhow::bail!("{from} and {to} have different families"),
        };
        let (builder, mut frame) = (PacketBuilder::ethernet2(end.mac, end.gateway).ip(ip), Vec::new());
        if let Some(next) = connection.next {
            let sequence = next[packet.sender].wrapping_add_signed(packet.offset);
            let mut tcp = TcpHeader::new(from.port(), to.port(), sequence, u16::MAX);
            [tcp.fin, tcp.syn, tcp.rst, tcp.ack] = [FIN, SYN, RST, ACK].map(|flag| packet.flags & flag != 0);
            tcp.acknowledgment_number = next[1 - packet.sender];
            builder.tcp_header(tcp).write_to_vec(&mut frame, &packet.data)?;
        } else {
            builder.udp(from.port(), to.port()).write_to_vec(&mut frame, &packet.data)?;
        }
        end.link.send(&frame)
    }

    /// Sends a packet, and returns the next one that arrives at the other end. See [`comparable`].
    fn exchange(&self, connection: &mut Connection, packet: &Packet) -> Result<Vec<u8>> {
        self.send(connection, packet)?;
        if let Some(next) = connection.next.as_mut().filter(|_| packet.offset == 0) {
            let len = packet.data.len() as u32 + u32::from(packet.flags & (SYN | FIN) != 0);
            next[packet.sender] = next[packet.sender].wrapping_add(len);
        }
        let (receiver, mut buffer) = (&self.ends[1 - packet.sender], [0; 2048]);
        loop {
            let frame = receiver.link.receive(deadline(), &mut buffer)?;
            let frame = frame.with_context(|| format!("port {} has lost {packet:?}", connection.port))?;
            if frame.starts_with(&receiver.mac)
                && let Some(arrived) = comparable(frame, connection.port)?
            {
                return Ok(arrived);
            }
        }
    }
}

/// Verifies the checksums of a frame. Returns it without the client's port and the checksum that covers it. `None` unless it is TCP or
/// UDP with this port.
fn comparable(frame: &[u8], port: u16) -> Result<Option<Vec<u8>>> {
    let sliced = SlicedPacket::from_ethernet(frame)?;
    let (len, checksum_at, expected) = match (&sliced.net, &sliced.transport) {
        (Some(NetSlice::Ipv4(ip)), Some(transport)) => {
            let ip = ip.header().to_header();
            ensure!(ip.header_checksum == ip.calc_header_checksum(), "{ip:?}");
            if let TransportSlice::Tcp(tcp) = transport {
                (tcp.slice().len(), 16, tcp.to_header().calc_checksum_ipv4(&ip, tcp.payload())?)
            } else if let TransportSlice::Udp(udp) = transport {
                (udp.slice().len(), 6, udp.to_header().calc_checksum_ipv4(&ip, udp.payload())?)
            } else {
                return Ok(None);
            }
        }
        (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Tcp(tcp))) => (
            tcp.slice().len(),
            16,
            tcp.to_header().calc_checksum_ipv6(&ip.header().to_header(), tcp.payload())?,
        ),
        (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Udp(udp))) => (
            udp.slice().len(),
            6,
            udp.to_header().calc_checksum_ipv6(&ip.header().to_header(), udp.payload())?,
        ),
        _ => return Ok(None),
    };
    let (start, mut frame) = (frame.len() - len, frame.to_vec());
    let Some(port_at) = [0, 2].into_iter().find(|at| frame[start + at..][..2] == port.to_be_bytes()) else {
        return Ok(None);
    };
    ensure!(frame[start + checksum_at..][..2] == expected.to_be_bytes(), "wrong checksum in {frame:?}");
    for at in [port_at, checksum_at] {
        frame[start + at..][..2].fill(0);
    }
    Ok(Some(frame))
}

fn ordinary_on_both(pair: &Pair) -> Result<u64> {
    pair.hosts.iter().map(|host| counter(host, "ordinary")).sum()
}

/// Returns the [`FLOW_COUNTERS`] of a node.
fn ordinary_by_flow(host: &Host) -> Result<[u64; 4]> {
    let listed: Value = serde_json::from_str(&host.ns()?.run("nft -j list chain inet flows forward")?)?;
    let rules = listed["nftables"].as_array().into_iter().flatten();
    let packets = rules.filter_map(|it| it["rule"]["expr"][1]["counter"]["packets"].as_u64());
    Vec::from_iter(packets).try_into().ok().with_context(|| listed.to_string())
}

in_both_families!(cached_and_ordinary_way_deliver_the_same_bytes);
fn cached_and_ordinary_way_deliver_the_same_bytes(family: Family) {
    family.run_in_lab(|lab| {
        let pair = pair(lab)?;
        let (ends, mut rng) = (Ends::new(&pair)?, SeededRng::from_settings(lab.settings(), 1));
        let twins = |next| anyhow::Ok([ends.connect(5000, next)?, ends.connect(MARKED_PORT, next)?]);
        // The client's sequence numbers wrap around.
        let mut protocols = [twins(None)?, twins(Some([u32::MAX - 200_000, rng.next() as u32]))?];
        pair.hosts.iter().try_for_each(|host| host.ns()?.nft(FLOW_COUNTERS).map(drop))?;
        let mut sent = [0_u64; 2];
        // Returns how many packets the cache has forwarded so far, for each node and each flow without a mark.
        let mut compare_more = || -> Result<Vec<u64>> {
            for _ in 0..SAMPLE {
                let packet = Packet::random(&mut rng);
                sent[packet.sender] += 1;
                let expiring =
                    (rng.below(16) == 0).then(|| Packet { ttl: 1 + rng.below(2) as u8, ..packet.clone() });
                for [cached, marked] in &mut protocols {
                    // If it arrived, it would be compared instead of the next one.
                    expiring.iter().try_for_each(|packet| ends.send(cached, packet))?;
                    let (one, other) = (ends.exchange(cached, &packet)?, ends.exchange(marked, &packet)?);
                    ensure!(one == other, "{packet:?} arrives as {one:?} instead of {other:?}");
                }
            }
            let mut cached = Vec::new();
            for host in &pair.hosts {
                let flows = ordinary_by_flow(host)?.into_iter().zip(sent.iter().cycle());
                cached.extend(flows.map(|(ordinary, sent)| sent.saturating_sub(ordinary)));
            }
            Ok(cached)
        };
        // The share of cached packets falls on a busy machine, so only their number counts. An error ends the wait.
        let is_done = |cached: &Result<Vec<u64>>| cached.iter().flatten().all(|cached| *cached >= 2 * SAMPLE);
        until("both nodes have cached enough packets of each flow", || Ok(compare_more()), is_done)?.map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn only_the_next_sequence_number_ends_a_cached_connection() {
    const FAR: i32 = 100_000_000;
    // The flags and offsets of the last packets, and whether they end the connection.
    const ENDINGS: [(&[(u8, i32)], bool); 8] = [
        (&[(RST, 1000)], false),
        (&[(RST, FAR)], false),
        (&[(RST, -FAR)], false),
        (&[(FIN | ACK, FAR)], false),
        (&[(RST, 0)], true),
        (&[(RST, 1000), (RST, 0)], true),
        (&[(RST, 0), (RST, 1000)], true),
        (&[(FIN | ACK, 0), (RST, 0)], true),
    ];
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let (ends, mut rng) = (Ends::new(&pair)?, SeededRng::from_settings(lab.settings(), 1));
        let cases = || ENDINGS.into_iter().zip([CLIENT, SERVER].into_iter().cycle()).zip(5000..MARKED_PORT);
        for (((packets, _), sender), port) in cases() {
            let mut connection = ends.connect(port, Some([rng.next() as u32, rng.next() as u32]))?;
            eventually("both nodes cache both flows", || {
                let before = ordinary_on_both(&pair)?;
                for end in [CLIENT, SERVER].repeat(SAMPLE as usize) {
                    ends.exchange(&mut connection, &Packet { data: vec![0; 1000], ..Packet::new(end, ACK) })?;
                }
                let ordinary = ordinary_on_both(&pair)? - before;
                ensure!(ordinary < SAMPLE, "{ordinary} packets take the ordinary way");
                Ok(())
            })?;
            for &(flags, offset) in packets {
                let packet = Packet { offset, ..Packet::new(sender, flags) };
                // The tracking may drop a reset with an earlier number.
                if offset < 0 {
                    ends.send(&connection, &packet)?;
                } else {
                    ends.exchange(&mut connection, &packet)?;
                }
            }
        }
        // That ends all permits.
        pair.hosts.iter().try_for_each(|host| host.stop_agent().map(drop))?;
        for (((packets, is_ended), sender), port) in cases() {
            for host in &pair.hosts {
                let timeout = tracking_timeout(host, port)?;
                let is_right = if is_ended { timeout <= 10 } else { timeout > 3600 };
                ensure!(
                    is_right,
                    "{} has the timeout {timeout} after {packets:?} of end {sender}",
                    host.name()
                );
            }
        }
        Ok(())
    });
}
