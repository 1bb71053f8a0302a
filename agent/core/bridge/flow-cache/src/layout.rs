//! The keys and values of the flow cache's BPF maps, as the programs declare them.
//!
//! A *flow* is one direction of a connection. While it has a *lease*, the programs forward its packets past
//! the firewall and the routes. The *shortcut* does the same for the outer headers of VXLAN
//! ([`crate::shortcut`]).
//!
//! `bpf/cache.c` asserts the place of each shared field when it is compiled, and a test compares its
//! assertions with these types.

#![expect(unsafe_code, reason = "the kernel copies keys and values as bytes")]

use std::net::IpAddr;

use aya::Pod;
use weave_kernel::conntrack::Tuple;
use weave_proto::PeerName;
use weave_proto::local::status::ReceivedTraffic;

/// The type of frames with IPv4 packets.
const IPV4: [u8; 2] = [8, 0];

/// The size of the map that counts the entries by their ports. Even a full cache leaves most groups empty.
const PORT_GROUPS: u16 = 16384;

/// The number of leases for outer headers that a peer has in each direction.
const OUTER_FLOWS: usize = 64;

/// What the programs know about the node.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct Node {
    /// The index of the TUN device, whose packets have no Ethernet header.
    pub(crate) tun: u32,
    /// The index of the VXLAN device. 0 if the operator has switched the shortcut off.
    pub(crate) vxlan: u32,
    pub(crate) vxlan_port: [u8; 2],
    /// 1 while packets may take the shortcut, and otherwise 0.
    is_open: u16,
    _zero: u32,
}

// SAFETY: the type has only integers, and no padding between or behind them.
unsafe impl Pod for Node {}

impl Node {
    pub(crate) const fn open_shortcut(&mut self) {
        self.is_open = 1;
    }

    pub(crate) const fn close_shortcut(&mut self) {
        self.is_open = 0;
    }
}

/// Addresses and ports in network byte order. An IPv4 address is followed by zeros.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C)]
struct Ends {
    source: [u8; 16],
    destination: [u8; 16],
    /// Source and destination.
    ports: [[u8; 2]; 2],
}

impl From<Tuple> for Ends {
    fn from(tuple: Tuple) -> Self {
        Self {
            source: padded_octets(tuple.source),
            destination: padded_octets(tuple.destination),
            ports: [tuple.source_port.to_be_bytes(), tuple.destination_port.to_be_bytes()],
        }
    }
}

/// Returns an address as the programs store it. Zeros follow an IPv4 address.
fn padded_octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    }
}

/// One direction of a connection, as its packets arrive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C)]
pub(crate) struct Flow {
    /// The index of the device by which the packets arrive.
    pub(crate) device: u32,
    /// Destination and source.
    macs: [[u8; 6]; 2],
    ether_type: [u8; 2],
    /// The IP protocol, which fits into one byte. The wider type leaves no padding in the key.
    protocol: u16,
    ends: Ends,
}

// SAFETY: the type has only integers, and no padding between them.
unsafe impl Pod for Flow {}

impl Flow {
    /// Returns the sender of a flow that arrives by VXLAN.
    pub(crate) fn peer(&self) -> PeerName {
        let [_destination, source] = self.macs;
        PeerName::from_bits(source)
    }

    /// Returns the flow's key in the map that counts the entries by their ports.
    pub(crate) fn port_group(&self) -> u32 {
        let [source, destination] = self.ends.ports.map(u16::from_be_bytes);
        u32::from((source ^ destination) % PORT_GROUPS)
    }

    pub(crate) fn tuple(&self) -> Tuple {
        let [source_port, destination_port] = self.ends.ports;
        Tuple {
            source: self.address(self.ends.source),
            destination: self.address(self.ends.destination),
            protocol: self.protocol as u8,
            source_port: u16::from_be_bytes(source_port),
            destination_port: u16::from_be_bytes(destination_port),
        }
    }

    /// Reverses [`padded_octets`].
    fn address(&self, octets: [u8; 16]) -> IpAddr {
        let [a, b, c, d, ..] = octets;
        if self.ether_type == IPV4 { IpAddr::from([a, b, c, d]) } else { IpAddr::from(octets) }
    }
}

/// What the programs have found to be busy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report {
    Flow(Flow),
    /// Many VXLAN packets come from this peer, or go to it.
    Peer(PeerName),
}

impl Report {
    /// Returns `None` if the bytes have the length of no report, or a MAC address that no peer can have.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        if let Ok(mac) = bytes.try_into() {
            return PeerName::from_mac(mac).map(Self::Peer);
        }
        let bytes: [u8; size_of::<Flow>()] = bytes.try_into().ok()?;
        // SAFETY: any bytes are a valid value of a `Pod`.
        let flow = unsafe { std::mem::transmute::<[u8; size_of::<Flow>()], Flow>(bytes) };
        Some(Self::Flow(flow))
    }
}

/// What the packets of a TCP flow have shown since its entry was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// There was no packet yet, or the flow is UDP.
    New = 0,
    /// The programs know the next sequence number.
    Open = 1,
    /// A FIN or a reset had another sequence number than the next one. It does not end the connection for
    /// its receiver.
    Stray = 2,
    /// A packet has closed the connection, or opened another one with these ends.
    Closed = 3,
    /// The connection is closed, and the last packet was a reset.
    Reset = 4,
}

impl State {
    const ALL: [Self; 5] = [Self::New, Self::Open, Self::Stray, Self::Closed, Self::Reset];

    /// Returns whether the programs still use the entry to forward packets.
    pub(crate) const fn is_cached(self) -> bool {
        matches!(self, Self::New | Self::Open)
    }
}

/// What the BPF programs know about a flow that they may cache. Only they use the fields with a leading
/// underscore.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct Entry {
    packets: u64,
    bytes: u64,
    /// The addresses and ports with which the packets leave, after NAT.
    translated: Ends,
    _next_sequence: u32,
    /// The index of the pod's port that cached packets bypass, on their way directly into the pod.
    /// 0 for none.
    skipped_port: u32,
    _lease: [u16; 21],
    state: u16,
}

// SAFETY: the type has only integers, and no padding between or behind them.
unsafe impl Pod for Entry {}

impl Entry {
    /// Creates the entry of a flow whose packets leave with these addresses and ports. The programs forward
    /// nothing by it until they have seen a packet leave that way.
    pub(crate) fn new(translated: Tuple, skipped_port: Option<u32>) -> Self {
        Self { translated: translated.into(), skipped_port: skipped_port.unwrap_or(0), ..Self::default() }
    }

    /// Returns the packets and bytes that the cache has forwarded.
    pub(crate) const fn traffic(&self) -> ReceivedTraffic {
        ReceivedTraffic { packets: self.packets, bytes: self.bytes }
    }

    /// Returns the state. A number that the programs never write counts as `Closed`, which ends the caching.
    pub(crate) fn state(&self) -> State {
        State::ALL.into_iter().find(|&state| state as u16 == self.state).unwrap_or(State::Closed)
    }
}

/// An outer flow to a peer.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
struct Sending {
    packets: u64,
    _lease: [u64; 11],
}

/// An outer flow from a peer.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
struct Receiving {
    packets: u64,
    _lease: [u64; 10],
}

/// What the BPF programs know about a peer whose packets may take the shortcut.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub(crate) struct PeerEntry {
    uplink: u32,
    sending_misses: u32,
    receiving_misses: u32,
    _padding: u32,
    sending: [Sending; OUTER_FLOWS],
    receiving: [Receiving; OUTER_FLOWS],
}

// SAFETY: the type has only integers, and no padding between or behind them.
unsafe impl Pod for PeerEntry {}

/// The packets that have taken the shortcut.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ShortcutCounts {
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

impl PeerEntry {
    /// Creates an entry without leases. The programs grant them only on the device with the index `uplink`.
    pub(crate) fn new(uplink: u32) -> Self {
        Self {
            uplink,
            sending_misses: 0,
            receiving_misses: 0,
            _padding: 0,
            sending: [Sending::default(); OUTER_FLOWS],
            receiving: [Receiving::default(); OUTER_FLOWS],
        }
    }

    pub(crate) fn counts(&self) -> ShortcutCounts {
        ShortcutCounts {
            sent: self.sending.iter().map(|flow| flow.packets).sum(),
            received: self.receiving.iter().map(|flow| flow.packets).sum(),
        }
    }

    /// Returns how many packets in a row should have begun a lease and did not, in the worse direction.
    pub(crate) fn misses(&self) -> u32 {
        self.sending_misses.max(self.receiving_misses)
    }
}

#[cfg(test)]
mod tests {
    use std::mem::offset_of;

    use weave_kernel::names::VXLAN_SOURCE_PORTS;

    use super::*;
    use crate::BUSY_PACKETS;
    use crate::admission::MAX_FLOWS;
    use crate::shortcut::MAX_PEERS;

    const SOURCES: [&str; 3] =
        [include_str!("../bpf/cache.c"), include_str!("../bpf/busy.h"), include_str!("../bpf/shortcut.h")];

    fn size_of_field<T, F>(_field_of: fn(&T) -> &F) -> usize {
        size_of::<F>()
    }

    /// Returns the line by which the C source asserts the place of a field.
    macro_rules! shared {
        ($type:ident.$field:ident, $in_c:literal) => {{
            let offset = offset_of!($type, $field);
            let size = size_of_field(|value: &$type| &value.$field);
            format!("SHARED({}, {offset}, {size});", $in_c)
        }};
    }

    #[test]
    fn layout_and_constants_equal_those_of_the_programs() {
        let states = State::ALL.map(|state| format!("{state:?} = {}", state as u16).to_uppercase());
        for line in [
            shared!(Ends.source, "ends, addresses.source"),
            shared!(Ends.destination, "ends, addresses.destination"),
            shared!(Ends.ports, "ends, ports"),
            shared!(Flow.device, "flow, device"),
            shared!(Flow.macs, "flow, macs"),
            shared!(Flow.ether_type, "flow, type"),
            shared!(Flow.protocol, "flow, protocol"),
            shared!(Flow.ends, "flow, ends"),
            shared!(Entry.packets, "entry, packets"),
            shared!(Entry.bytes, "entry, bytes"),
            shared!(Entry.translated, "entry, translated"),
            shared!(Entry.skipped_port, "entry, skipped_port"),
            shared!(Entry.state, "entry, state"),
            shared!(PeerEntry.uplink, "peer, uplink"),
            shared!(PeerEntry.sending_misses, "peer, sending_misses"),
            shared!(PeerEntry.receiving_misses, "peer, receiving_misses"),
            shared!(PeerEntry.sending, "peer, sending"),
            shared!(PeerEntry.receiving, "peer, receiving"),
            shared!(Sending.packets, "sending, packets"),
            shared!(Receiving.packets, "receiving, packets"),
            shared!(Node.tun, "node, tun"),
            shared!(Node.vxlan, "node, vxlan"),
            shared!(Node.vxlan_port, "node, vxlan_port"),
            shared!(Node.is_open, "node, is_open"),
            format!("sizeof(struct flow) == {} ", size_of::<Flow>()),
            format!("sizeof(struct entry) == {} ", size_of::<Entry>()),
            format!("sizeof(struct peer) == {},", size_of::<PeerEntry>()),
            format!("enum {{ {} }};", states.join(", ")),
            format!("#define BUSY_PACKETS {BUSY_PACKETS}\n"),
            format!("#define MAX_FLOWS {MAX_FLOWS}\n"),
            format!("#define PORT_GROUPS {PORT_GROUPS}\n"),
            format!("#define MAX_PEERS {MAX_PEERS}\n"),
            format!("#define FIRST_SOURCE_PORT {}\n", VXLAN_SOURCE_PORTS.start()),
            format!("#define LAST_SOURCE_PORT {}\n", VXLAN_SOURCE_PORTS.end()),
            format!("#define OUTER_FLOWS {OUTER_FLOWS}\n"),
        ] {
            assert!(SOURCES.iter().any(|source| source.contains(&line)), "the programs lack {line}");
        }
    }

    #[test]
    fn report_of_either_family_gives_its_tuple_and_peer() {
        for (ether_type, source, destination) in
            [(IPV4, "10.32.0.2", "10.96.0.1"), ([0x86, 0xdd], "fd00::a20:2", "fd00:96::1")]
        {
            let (source, destination) = (source.parse().unwrap(), destination.parse().unwrap());
            let tuple = Tuple { source, destination, protocol: 6, source_port: 0x1234, destination_port: 80 };
            let padded = |address| match address {
                IpAddr::V4(address) => [&address.octets()[..], &[0; 12]].concat(),
                IpAddr::V6(address) => address.octets().to_vec(),
            };
            let start =
                [&7u32.to_ne_bytes()[..], &[1; 6], &[2; 6], &ether_type, &6u16.to_ne_bytes()].concat();
            let report = [start, padded(source), padded(destination), vec![0x12, 0x34, 0, 80]].concat();
            let Some(Report::Flow(flow)) = Report::from_bytes(&report) else { panic!("no flow") };
            assert_eq!((flow.device, flow.peer(), flow.tuple()), (7, PeerName::from_bits([2; 6]), tuple));
            assert_eq!(Entry::new(tuple, None).translated, flow.ends);
            assert_eq!(Report::from_bytes(&report[1..]), None);
        }
    }

    #[test]
    fn report_of_a_peer_needs_the_address_of_one() {
        let peer = PeerName::from_bits([2; 6]);
        assert_eq!(Report::from_bytes(&peer.mac()), Some(Report::Peer(peer)));
        assert_eq!(Report::from_bytes(&weave_kernel::names::probe_mac(peer).0), None);
    }
}
