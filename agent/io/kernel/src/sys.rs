//! Wraps system calls that no other crate wraps: the ioctls of `/dev/net/tun`, socket options, UDP with GSO and GRO
//! ([`udp`]), the BPF program that distributes datagrams over sockets, packet sockets, and the settings of the allocator.
//!
//! All functions are safe to call with any argument. Pointers that the kernel receives are valid during the call. Of a
//! buffer that the kernel has filled, only the reported length is read.

#![expect(unsafe_code, reason = "ioctls, control messages and one socket filter have no safe wrapper")]

use std::io;
use std::mem::{MaybeUninit, size_of, zeroed};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::time::Duration;

use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub mod udp;

/// Turns the return value of a system call into a result.
fn os_result(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes glibc's allocator use one heap for all threads, and return large blocks to the kernel. Call it before threads start.
///
/// By default, each thread keeps the memory that it has freed. A long list from the API server passes through all threads.
pub fn share_heap_between_threads() {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [(libc::M_ARENA_MAX, 1), (libc::M_MMAP_THRESHOLD, 512 * 1024)] {
        // SAFETY: the call has no pointers, and changes only where later blocks come from. If it fails, the default stays.
        unsafe { libc::mallopt(parameter, value) };
    }
}

/// Makes glibc's allocator return all free pages to the kernel. By itself, it returns only those at the end of the heap.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call has no pointers, and changes no block that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Asks the kernel to use huge pages for memory that is not written yet. That saves page faults and misses of the TLB.
pub fn prefer_huge_pages<T>(memory: &mut [MaybeUninit<T>]) {
    const HUGE_PAGE: usize = 2 << 20;
    let start = memory.as_mut_ptr().cast::<u8>();
    let len = size_of_val(memory);
    let skipped = start.align_offset(HUGE_PAGE);
    if skipped < len {
        // SAFETY: the advice changes no content. If it fails, the pages stay small.
        unsafe { libc::madvise(start.wrapping_add(skipped).cast(), len - skipped, libc::MADV_HUGEPAGE) };
    }
}

/// Sets an integer socket option.
pub fn set_option(fd: BorrowedFd<'_>, level: i32, name: i32, value: i32) -> io::Result<()> {
    let len = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the kernel reads `len` bytes of `value`, which lives until the call returns.
    os_result(unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const value).cast(), len) })
}

/// Reads a socket option into `value`.
pub fn get_option(fd: BorrowedFd<'_>, level: i32, name: i32, value: &mut [u8]) -> io::Result<()> {
    let mut len = libc::socklen_t::try_from(value.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    // SAFETY: the kernel writes at most `len` bytes to `value`, which is borrowed until the call returns.
    os_result(unsafe {
        libc::getsockopt(fd.as_raw_fd(), level, name, value.as_mut_ptr().cast(), &raw mut len)
    })
}

/// `struct sock_fprog`. Its padding is a field, so that the kernel copies no uninitialised bytes.
#[repr(C)]
struct FilterProgram {
    len: u16,
    padding: [u8; size_of::<usize>() - size_of::<u16>()],
    filter: *const libc::sock_filter,
}

/// Distributes received datagrams over a group of sockets, by the byte of the payload at `offset`. The byte 0 selects the first
/// of `sockets`, and the other values are spread over the others.
///
/// If `is_after_quic`, the group has one more socket before these. It gets the datagrams that have one of their first two bits set,
/// as those of QUIC do (RFC 9000, section 17), and those that are too short.
pub fn steer_by_byte(fd: BorrowedFd<'_>, offset: u32, sockets: u32, is_after_quic: bool) -> io::Result<()> {
    let instruction = |code: u32, k| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let quic_bits = if is_after_quic { 0xc0 } else { 0 };
    let program = [
        instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0),
        libc::sock_filter { jf: 1, ..instruction(libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K, quic_bits) },
        instruction(libc::BPF_RET | libc::BPF_K, 0),
        instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, offset),
        libc::sock_filter { jt: 3, ..instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0) },
        instruction(libc::BPF_ALU | libc::BPF_SUB | libc::BPF_K, 1),
        instruction(libc::BPF_ALU | libc::BPF_MOD | libc::BPF_K, sockets.saturating_sub(1).max(1)),
        instruction(libc::BPF_ALU | libc::BPF_ADD | libc::BPF_K, u32::from(sockets > 1)),
        instruction(libc::BPF_ALU | libc::BPF_ADD | libc::BPF_K, u32::from(is_after_quic)),
        instruction(libc::BPF_RET | libc::BPF_A, 0),
    ];
    let program =
        FilterProgram { len: program.len() as u16, padding: Default::default(), filter: program.as_ptr() };
    let len = size_of::<FilterProgram>() as libc::socklen_t;
    let level = libc::SOL_SOCKET;
    let name = libc::SO_ATTACH_REUSEPORT_CBPF;
    // SAFETY: the kernel copies the program, whose length is stated, during the call.
    os_result(unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const program).cast(), len) })
}

/// The packets of a device for which TCX runs a program. The numbers are those of `enum bpf_attach_type`.
#[derive(Debug, Clone, Copy)]
pub enum TcxHook {
    /// Those that arrive.
    Ingress = 46,
    /// Those that leave.
    Egress = 47,
}

/// Returns how many BPF programs TCX runs at a hook of a device. Unlike listing them, this needs no CAP_SYS_ADMIN.
pub fn tcx_programs(device: u32, hook: TcxHook) -> io::Result<u32> {
    const BPF_PROG_QUERY: libc::c_long = 16;
    const COUNT: usize = 6;
    // This is the member `query` of `union bpf_attr`, whose word `COUNT` gets the result.
    let mut query = [0; 16];
    query[..2].copy_from_slice(&[device, hook as u32]);
    // SAFETY: the kernel reads and writes only `query`, because the pointers in it are null.
    os_result(unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_QUERY, &raw mut query, size_of_val(&query)) }
        as libc::c_int)?;
    Ok(query[COUNT])
}

/// Attaches `fd`, an open `/dev/net/tun`, to the device `name` as a queue. Creates the device if it does not exist.
pub(crate) fn tun_attach(fd: BorrowedFd<'_>, name: &str, flags: i32) -> io::Result<()> {
    let mut request = request_for(name)?;
    request.ifr_ifru.ifru_flags = flags as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one ifreq, which lives until the call returns.
    os_result(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })
}

fn request_for(name: &str) -> io::Result<libc::ifreq> {
    // SAFETY: all-zero is a valid value of this plain C structure.
    let mut request: libc::ifreq = unsafe { zeroed() };
    if name.is_empty() || name.len() >= request.ifr_name.len() {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    Ok(request)
}

/// Returns the MTU of the network interface `name`. `socket` is any socket of its namespace.
///
/// Unlike a request by netlink, this does not wait while another program changes devices.
pub fn device_mtu(socket: BorrowedFd<'_>, name: &str) -> io::Result<u32> {
    let mut request = request_for(name)?;
    // SAFETY: SIOCGIFMTU reads and writes one ifreq, which lives until the call returns.
    os_result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFMTU as _, &raw mut request) })?;
    // SAFETY: the call has set this field.
    Ok(unsafe { request.ifr_ifru.ifru_mtu }.unsigned_abs())
}

/// Returns whether the network interface `name` is up. Like [`device_mtu`], it does not wait for changes of devices.
pub fn is_device_up(socket: BorrowedFd<'_>, name: &str) -> io::Result<bool> {
    let mut request = request_for(name)?;
    // SAFETY: SIOCGIFFLAGS reads and writes one ifreq, which lives until the call returns.
    os_result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS as _, &raw mut request) })?;
    // SAFETY: the call has set this field.
    Ok(i32::from(unsafe { request.ifr_ifru.ifru_flags }) & libc::IFF_UP != 0)
}

/// Returns whether the network interface `name` accepts packets whose checksum is still to be computed.
pub fn has_checksum_offload(socket: BorrowedFd<'_>, name: &str) -> io::Result<bool> {
    const ETHTOOL_GTXCSUM: u32 = 0x16;
    Ok(ethtool_value(socket, name, ETHTOOL_GTXCSUM, 0)? != 0)
}

/// Does what `ethtool -K NAME tx on` or `off` does. Segmentation offload depends on it.
pub fn set_checksum_offload(socket: BorrowedFd<'_>, name: &str, is_on: bool) -> io::Result<()> {
    const ETHTOOL_STXCSUM: u32 = 0x17;
    ethtool_value(socket, name, ETHTOOL_STXCSUM, is_on.into()).map(drop)
}

/// Runs a command that takes a `struct ethtool_value`, and returns its field `data`.
fn ethtool_value(socket: BorrowedFd<'_>, name: &str, command: u32, data: u32) -> io::Result<u32> {
    let mut value = [command, data];
    let mut request = request_for(name)?;
    request.ifr_ifru.ifru_data = value.as_mut_ptr().cast();
    // SAFETY: both callers' commands read and write only the ifreq and `value`, which live until the call returns.
    os_result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) })?;
    Ok(value[1])
}

/// Returns the index of the network interface `name`, or ENODEV if it is missing. Does not wait for the kernel's lock for devices.
///
/// This binds a socket to the interface. With the usual ioctl, the kernel runs `modprobe` for each missing name (`dev_load`).
pub fn device_index(name: &str) -> io::Result<u32> {
    // The kernel would shorten a long name.
    request_for(name)?;
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    let mut index = [0; 4];
    socket.bind_device(Some(name.as_bytes()))?;
    get_option(socket.as_fd(), libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, &mut index)?;
    Ok(u32::from_ne_bytes(index))
}

/// Opens a packet socket for Ethernet frames of one type on one interface. Needs a tokio runtime.
pub fn packet_socket(device: u32, ethertype: u16) -> io::Result<AsyncFd<OwnedFd>> {
    register_for_reading(sending_packet_socket(device, ethertype)?)
}

/// Opens a packet socket for Ethernet frames on one interface. With type 0, it can only send.
pub fn sending_packet_socket(device: u32, ethertype: u16) -> io::Result<OwnedFd> {
    bind_packet_socket(unbound_packet_socket()?, device, ethertype)
}

/// Opens a packet socket that receives the frames to one MAC address. In both directions, a virtio header precedes each frame.
pub fn packet_socket_for_mac(device: u32, mac: [u8; 6]) -> io::Result<AsyncFd<OwnedFd>> {
    let fd = unbound_packet_socket()?;
    let [first, second, rest @ ..] = mac;
    SockRef::from(&fd).attach_filter(&[
        instruction(libc::BPF_LD | libc::BPF_H | libc::BPF_ABS, 0),
        equals(u16::from_be_bytes([first, second]).into(), 0, 3),
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 2),
        equals(u32::from_be_bytes(rest), 0, 1),
        ACCEPT,
        DROP,
    ])?;
    set_option(fd.as_fd(), libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;
    // The kernel would clone each sent frame without this option, and each received one for a socket of the type ETH_P_IP.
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

fn bind_packet_socket(fd: OwnedFd, device: u32, ethertype: u16) -> io::Result<OwnedFd> {
    // SAFETY: all-zero is a valid value of this plain C structure.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    address.sll_family = libc::AF_PACKET as libc::c_ushort;
    address.sll_protocol = ethertype.to_be();
    address.sll_ifindex = i32::try_from(device).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let len = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: the kernel reads `len` bytes of `address`, which lives until the call returns.
    os_result(unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), len) })?;
    Ok(fd)
}

/// Registers a socket with the runtime, only for reading. Otherwise the kernel would wake the task after each sent packet.
pub fn register_for_reading(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` refers to the same open descriptor during its entire life.
    unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }.map_err(|error| error.into_parts().1)
}

/// Lets a packet socket receive only packets whose last 16 bytes start with `word`. It gets none from the interfaces `except`.
pub fn accept_packets_with(fd: BorrowedFd<'_>, word: u32, except: &[u32]) -> io::Result<()> {
    let device = (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX) as u32;
    let mut program = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, device)];
    // Each comparison jumps to `DROP`: over the following comparisons, and over six more instructions.
    program.extend(
        except.iter().enumerate().map(|(at, &index)| equals(index, (except.len() - at + 5) as u8, 0)),
    );
    program.extend([
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_LEN, 0),
        instruction(libc::BPF_ALU | libc::BPF_SUB | libc::BPF_K, 16),
        instruction(libc::BPF_MISC | libc::BPF_TAX, 0),
        // In a shorter packet, the kernel stops here and drops it.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_IND, 0),
        equals(word, 0, 1),
        ACCEPT,
        DROP,
    ]);
    SockRef::from(&fd).attach_filter(&program)
}

/// Lets a packet socket receive only ICMP messages, and packets from addresses that end like `source`.
pub fn accept_packets_from(fd: BorrowedFd<'_>, source: IpAddr) -> io::Result<()> {
    // The offsets count from the start of the frame, whose type is at 12. Of an IPv6 source, the last four bytes count.
    let (kind, icmp, protocol_at, source_at, end_of_source) = match source {
        IpAddr::V4(source) => (libc::ETH_P_IP, libc::IPPROTO_ICMP, 23, 26, source.to_bits()),
        IpAddr::V6(source) => (libc::ETH_P_IPV6, libc::IPPROTO_ICMPV6, 20, 34, source.to_bits() as u32),
    };
    let load = |size: u32, offset| instruction(libc::BPF_LD | size | libc::BPF_ABS, offset);
    let program = [
        load(libc::BPF_H, 12),
        equals(kind as u32, 0, 5), // Another family goes to `DROP`.
        load(libc::BPF_B, protocol_at),
        equals(icmp as u32, 2, 0), // ICMP goes to `ACCEPT`.
        load(libc::BPF_W, source_at),
        equals(end_of_source, 0, 1),
        ACCEPT,
        DROP,
    ];
    SockRef::from(&fd).attach_filter(&program)
}

/// The instructions that end a filter. Each returns how many bytes of the packet the socket gets.
const ACCEPT: SockFilter = instruction(libc::BPF_RET | libc::BPF_K, u32::MAX);
const DROP: SockFilter = instruction(libc::BPF_RET | libc::BPF_K, 0);

/// Returns a BPF instruction that does not jump.
const fn instruction(code: u32, k: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, 0, k)
}

/// Returns a BPF instruction that skips `jt` instructions if the accumulator is `k`, and `jf` otherwise.
const fn equals(k: u32, jt: u8, jf: u8) -> SockFilter {
    SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, jt, jf, k)
}

/// Sets the offloads of the device: what the kernel may leave to the reader of its packets.
pub(crate) fn tun_set_offload(fd: BorrowedFd<'_>, mask: u32) -> io::Result<()> {
    // SAFETY: TUNSETOFFLOAD takes its argument by value.
    os_result(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(mask)) })
}

/// Sets the eBPF program that chooses the queue for each packet. With `None`, the kernel distributes flows by their hash.
pub(crate) fn tun_set_steering(fd: BorrowedFd<'_>, program: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let program = program.map_or(-1, |program| program.as_raw_fd());
    // SAFETY: TUNSETSTEERINGEBPF reads one int, which lives until the call returns.
    os_result(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TUNSETSTEERINGEBPF, &raw const program) })
}

/// Requests a short time slice for this thread (Linux 6.12). The scheduler then runs it earlier after a wake-up. The
/// thread's share of processor time stays the same, so no privilege is needed.
pub fn set_sched_slice(slice: Duration) -> io::Result<()> {
    // SAFETY: all-zero is a valid value of this plain C structure.
    let mut wanted: libc::sched_attr = unsafe { zeroed() };
    wanted.size = size_of::<libc::sched_attr>() as u32;
    wanted.sched_policy = libc::SCHED_OTHER as u32;
    wanted.sched_nice = rustix::process::getpriority_process(None)?;
    wanted.sched_runtime = u64::try_from(slice.as_nanos()).unwrap_or(u64::MAX);
    // SAFETY: the kernel reads `wanted.size` bytes of `wanted`. The first 0 is the calling thread.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const wanted, 0) };
    os_result(result as libc::c_int)
}

/// Sets whether the device remains when its last queue is closed.
pub(crate) fn tun_set_persistent(fd: BorrowedFd<'_>, persistent: bool) -> io::Result<()> {
    // SAFETY: TUNSETPERSIST takes its argument by value.
    os_result(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TUNSETPERSIST, libc::c_ulong::from(persistent)) })
}

#[cfg(test)]
mod tests;
