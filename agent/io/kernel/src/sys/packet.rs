//! Opens packet sockets (packet(7)), and filters what they receive with classic BPF.

use std::io;
use std::mem::{size_of, zeroed};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use socket2::{SockFilter, SockRef};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::call::{os_result, set_option};

/// Offsets in an Ethernet frame.
const DESTINATION_MAC_AT: u32 = 0;
const ETHERTYPE_AT: u32 = 12;
const IPV4_PROTOCOL_AT: u32 = 23;
const IPV4_SOURCE_AT: u32 = 26;
const IPV6_NEXT_HEADER_AT: u32 = 20;
/// The last four bytes of the IPv6 source address.
const IPV6_SOURCE_END_AT: u32 = 34;
/// The offset at which a filter finds the index of the packet's interface.
const DEVICE_INDEX_AT: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX) as u32;
/// The length of the end of a packet that [`accept_packets_with`] examines.
const TRAILER_LEN: u32 = 16;
const LINK_ADDRESS_LEN: libc::socklen_t = size_of::<libc::sockaddr_ll>() as libc::socklen_t;

/// Opens a packet socket for Ethernet frames of one type on one interface. Needs a tokio runtime.
pub fn packet_socket(device: u32, ethertype: u16) -> io::Result<AsyncFd<OwnedFd>> {
    register_for_reading(bind_packet_socket(unbound_packet_socket()?, device, ethertype)?)
}

/// Opens a packet socket that sends Ethernet frames on one interface, and receives none.
pub fn sending_packet_socket(device: u32) -> io::Result<OwnedFd> {
    // No frame has the type 0.
    bind_packet_socket(unbound_packet_socket()?, device, 0)
}

/// Opens a packet socket that receives the frames to one MAC address. In both directions, a virtio header
/// precedes each frame.
pub fn packet_socket_for_mac(device: u32, mac: [u8; 6]) -> io::Result<AsyncFd<OwnedFd>> {
    let fd = unbound_packet_socket()?;
    let [first, second, rest @ ..] = mac;
    SockRef::from(&fd).attach_filter(&[
        load(libc::BPF_H, DESTINATION_MAC_AT),
        skip_unless_equal(u16::from_be_bytes([first, second]).into(), 3), // to `DROP`
        load(libc::BPF_W, DESTINATION_MAC_AT + 2),
        skip_unless_equal(u32::from_be_bytes(rest), 1), // to `DROP`
        ACCEPT,
        DROP,
    ])?;
    set_option(fd.as_fd(), libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;
    // For a socket of the type ETH_P_IP, the kernel would clone each received frame. ETH_P_ALL avoids that,
    // but needs this option, or the kernel clones each sent frame.
    set_option(fd.as_fd(), libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, 1)?;
    register_for_reading(bind_packet_socket(fd, device, libc::ETH_P_ALL as u16)?)
}

fn unbound_packet_socket() -> io::Result<OwnedFd> {
    let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // With protocol 0, the socket receives nothing before it is bound to the interface.
    // SAFETY: takes no pointers.
    let fd = unsafe { libc::socket(libc::AF_PACKET, kind, 0) };
    os_result(fd)?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Sends a frame without waiting. The kernel takes it for a frame of this `ethertype`, whatever its header says.
pub fn send_frame_as(socket: BorrowedFd<'_>, device: u32, ethertype: u16, frame: &[u8]) -> io::Result<()> {
    let address = link_address(device, ethertype)?;
    // SAFETY: the kernel reads `frame` and `address` with their lengths, and both live until the call returns.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            libc::MSG_DONTWAIT,
            (&raw const address).cast(),
            LINK_ADDRESS_LEN,
        )
    };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn link_address(device: u32, ethertype: u16) -> io::Result<libc::sockaddr_ll> {
    // SAFETY: all-zero is a valid value of this plain C structure.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    address.sll_family = libc::AF_PACKET as libc::c_ushort;
    address.sll_protocol = ethertype.to_be();
    address.sll_ifindex = i32::try_from(device).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    Ok(address)
}

fn bind_packet_socket(fd: OwnedFd, device: u32, ethertype: u16) -> io::Result<OwnedFd> {
    let address = link_address(device, ethertype)?;
    // SAFETY: the kernel reads `address` with its length, and it lives until the call returns.
    os_result(unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), LINK_ADDRESS_LEN) })?;
    Ok(fd)
}

/// Registers a socket with the runtime, only for reading. Otherwise the kernel would wake the task after each
/// sent packet.
pub fn register_for_reading(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` refers to the same open descriptor during its entire life.
    unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }.map_err(|error| error.into_parts().1)
}

/// Lets a packet socket receive only packets whose last 16 bytes start with `word`. It gets none from the
/// interfaces `except`. Fails for more than 250 of these, because a jump in classic BPF has 8 bits.
pub fn accept_packets_with(fd: BorrowedFd<'_>, word: u32, except: &[u32]) -> io::Result<()> {
    let check_trailer = [
        // The index register gets the offset of the trailer.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_LEN, 0),
        instruction(libc::BPF_ALU | libc::BPF_SUB | libc::BPF_K, TRAILER_LEN),
        instruction(libc::BPF_MISC | libc::BPF_TAX, 0),
        // In a shorter packet, the kernel stops here and drops it.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_IND, 0),
        skip_unless_equal(word, 1), // to `DROP`
        ACCEPT,
    ];

    let mut program = vec![load(libc::BPF_W, DEVICE_INDEX_AT)];
    for (position, &index) in except.iter().enumerate() {
        let later_comparisons = except.len() - position - 1;
        let until_drop = later_comparisons + check_trailer.len();
        let jump = u8::try_from(until_drop).map_err(|_| io::ErrorKind::InvalidInput)?;
        program.push(skip_if_equal(index, jump));
    }
    program.extend(check_trailer);
    program.push(DROP);
    SockRef::from(&fd).attach_filter(&program)
}

/// Lets a packet socket receive only ICMP messages, and packets whose source has the same last four bytes as
/// `source`. For IPv6 that is only a preselection, so the reader must compare the whole address.
pub fn accept_packets_from(fd: BorrowedFd<'_>, source: IpAddr) -> io::Result<()> {
    let filter = SourceFilter::new(source);
    let program = [
        load(libc::BPF_H, ETHERTYPE_AT),
        skip_unless_equal(filter.ethertype, 5), // to `DROP`
        load(libc::BPF_B, filter.protocol_at),
        skip_if_equal(filter.icmp, 2), // to `ACCEPT`
        load(libc::BPF_W, filter.source_end_at),
        skip_unless_equal(filter.source_end, 1), // to `DROP`
        ACCEPT,
        DROP,
    ];
    SockRef::from(&fd).attach_filter(&program)
}

/// What [`accept_packets_from`] compares, and where that is in a frame.
struct SourceFilter {
    ethertype: u32,
    icmp: u32,
    protocol_at: u32,
    /// The last four bytes of the source address.
    source_end: u32,
    source_end_at: u32,
}

impl SourceFilter {
    const fn new(source: IpAddr) -> Self {
        match source {
            IpAddr::V4(source) => Self {
                ethertype: libc::ETH_P_IP as u32,
                icmp: libc::IPPROTO_ICMP as u32,
                protocol_at: IPV4_PROTOCOL_AT,
                source_end: source.to_bits(),
                source_end_at: IPV4_SOURCE_AT,
            },
            IpAddr::V6(source) => Self {
                ethertype: libc::ETH_P_IPV6 as u32,
                icmp: libc::IPPROTO_ICMPV6 as u32,
                protocol_at: IPV6_NEXT_HEADER_AT,
                source_end: source.to_bits() as u32,
                source_end_at: IPV6_SOURCE_END_AT,
            },
        }
    }
}

/// The instructions that end a filter. Each returns how many bytes of the packet the socket gets.
const ACCEPT: SockFilter = instruction(libc::BPF_RET | libc::BPF_K, u32::MAX);
const DROP: SockFilter = instruction(libc::BPF_RET | libc::BPF_K, 0);

/// Returns a BPF instruction that does not jump.
const fn instruction(code: u32, k: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, 0, k)
}

/// Loads one byte (`BPF_B`), two (`BPF_H`) or four (`BPF_W`) of the packet into the accumulator.
const fn load(size: u32, offset: u32) -> SockFilter {
    instruction(libc::BPF_LD | size | libc::BPF_ABS, offset)
}

/// Skips the next `count` instructions if the accumulator has this value.
const fn skip_if_equal(value: u32, count: u8) -> SockFilter {
    SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, count, 0, value)
}

/// Skips the next `count` instructions if the accumulator has another value.
const fn skip_unless_equal(value: u32, count: u8) -> SockFilter {
    SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, 0, count, value)
}
