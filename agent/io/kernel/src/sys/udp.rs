//! Sends and receives several runs of UDP datagrams with one system call.
//!
//! A run is a buffer with datagrams of the same length. The kernel splits it when sending (GSO,
//! `UDP_SEGMENT`), and joins datagrams to a run when receiving (GRO, `UDP_GRO`). A run that is sent has the
//! type `Batch`.

use std::io;
use std::mem::{size_of, zeroed};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsRawFd, BorrowedFd};

use weave_sleeve::encapsulate::{Batch, MAX_BATCHES};

/// Maximum number of runs that one call receives.
pub const MAX_RUNS: usize = 64;

/// Maximum length of a received run in bytes.
const RUN_LEN: usize = 65_536;

/// Distance between two receive buffers in bytes. It is not a power of two. Otherwise the starts of all
/// buffers would use the same lines of the processor's caches.
const STRIDE: usize = RUN_LEN + 1536 + 64;

/// Room for the control messages of one run. Those for the segment length and the traffic class have 24 bytes
/// each.
const CONTROL_LEN: usize = 128;

/// A buffer for the control messages of one run, aligned as the kernel requires.
#[repr(C, align(8))]
#[derive(Clone, Copy)]
struct Control([u8; CONTROL_LEN]);

/// The metadata of a received run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received {
    /// Length of the run in bytes.
    pub len: usize,
    /// Length of each datagram in bytes. The last one may be shorter.
    pub segment: usize,
    /// The sender.
    pub from: SocketAddr,
    /// The IPv4 TOS or IPv6 traffic class byte.
    pub traffic_class: u8,
    /// Whether the buffer was too short, and the rest is lost.
    pub truncated: bool,
}

/// Sends up to [`MAX_BATCHES`] batches in order with one system call, and returns how many the kernel has
/// accepted. Fails only if it refuses the first. The caller gets the error of a later batch by sending the rest.
pub fn send(fd: BorrowedFd<'_>, to: &SocketAddr, batches: &[Batch<'_>]) -> io::Result<usize> {
    // SAFETY: all-zero is a valid value of this plain C structure.
    let mut messages: [libc::mmsghdr; MAX_BATCHES] = unsafe { zeroed() };
    // SAFETY: as above.
    let mut parts: [libc::iovec; MAX_BATCHES] = unsafe { zeroed() };
    // SAFETY: as above.
    let mut storage: libc::sockaddr_storage = unsafe { zeroed() };
    let mut control = [Control([0; CONTROL_LEN]); MAX_BATCHES];

    let name_len = write_address(&mut storage, to);
    let count = batches.len().min(MAX_BATCHES);
    for (((message, part), control), batch) in
        messages.iter_mut().zip(&mut parts).zip(&mut control).zip(batches)
    {
        let message = &mut message.msg_hdr;
        part.iov_base = batch.datagrams.as_ptr().cast_mut().cast();
        part.iov_len = batch.datagrams.len();
        message.msg_name = (&raw mut storage).cast();
        message.msg_namelen = name_len;
        message.msg_iov = part;
        message.msg_iovlen = 1;
        put_controls(message, control, to, batch);
    }

    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the first `count` messages are filled in, and everything that they point to lives until the
    // call returns and is only read.
    let sent = unsafe { libc::sendmmsg(fd.as_raw_fd(), messages.as_mut_ptr(), count as libc::c_uint, flags) };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}

/// Adds control messages with the segment length and the traffic class.
fn put_controls(message: &mut libc::msghdr, control: &mut Control, to: &SocketAddr, batch: &Batch<'_>) {
    message.msg_control = control.0.as_mut_ptr().cast();
    message.msg_controllen = control.0.len();
    let mut used = 0;
    // SAFETY: `message` describes `control`, which has room for both messages (CMSG_SPACE of each is at most
    // 24); the pointers that CMSG_FIRSTHDR and CMSG_NXTHDR give lie in it or are null, and null is not
    // written to.
    unsafe {
        let mut at = libc::CMSG_FIRSTHDR(message);
        if batch.segment < batch.datagrams.len() && !at.is_null() {
            used += put_control(at, libc::SOL_UDP, libc::UDP_SEGMENT, &(batch.segment as u16).to_ne_bytes());
            at = libc::CMSG_NXTHDR(message, at);
        }
        let traffic_class = i32::from(batch.traffic_class);
        if traffic_class != 0 && !at.is_null() {
            let (level, kind) = match to.ip().to_canonical() {
                IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_TOS),
                IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_TCLASS),
            };
            used += put_control(at, level, kind, &traffic_class.to_ne_bytes());
        }
    }
    message.msg_controllen = used;
    if used == 0 {
        message.msg_control = std::ptr::null_mut();
    }
}

/// Writes one control message at `at`, and returns its size in bytes.
///
/// # Safety
/// `at` points to a control message header with room for `data` behind it.
unsafe fn put_control(at: *mut libc::cmsghdr, level: i32, kind: i32, data: &[u8]) -> usize {
    let len = data.len() as u32;
    // SAFETY: the caller guarantees the room. CMSG_DATA of a valid header points into it.
    unsafe {
        (*at).cmsg_level = level;
        (*at).cmsg_type = kind;
        (*at).cmsg_len = libc::CMSG_LEN(len) as usize;
        std::ptr::copy_nonoverlapping(data.as_ptr(), libc::CMSG_DATA(at), data.len());
        libc::CMSG_SPACE(len) as usize
    }
}

/// The buffers for received runs. They are allocated once. The kernel provides memory pages only when they
/// are written.
pub struct ReceiveBuffers {
    bytes: Box<[u8]>,
    max_run_len: usize,
    slots: Box<[ReceiveSlot]>,
    /// How many slots the last [`Self::receive`] has filled.
    filled: usize,
}

/// The metadata of one buffer.
struct ReceiveSlot {
    control: Control,
    name: libc::sockaddr_storage,
    received: Option<Received>,
}

impl Default for ReceiveBuffers {
    /// Allocates buffers for [`MAX_RUNS`] runs.
    fn default() -> Self {
        Self::with_room(RUN_LEN)
    }
}

impl ReceiveBuffers {
    fn with_room(max_run_len: usize) -> Self {
        // SAFETY: all-zero is a valid value of this plain C structure.
        let name: libc::sockaddr_storage = unsafe { zeroed() };
        let slots = (0..MAX_RUNS)
            .map(|_| ReceiveSlot { control: Control([0; CONTROL_LEN]), name, received: None })
            .collect();
        let bytes = vec![0; STRIDE * MAX_RUNS].into_boxed_slice();
        Self { bytes, max_run_len: max_run_len.min(STRIDE), slots, filled: 0 }
    }

    /// Receives the queued runs with one call, and returns their number. Fails with `WouldBlock` if there is
    /// none. The limit `max` is clamped to the range from 1 to [`MAX_RUNS`].
    pub fn receive(&mut self, fd: BorrowedFd<'_>, max: usize) -> io::Result<usize> {
        self.filled = 0;
        let max = max.clamp(1, MAX_RUNS);
        // SAFETY: all-zero is a valid value of this plain C structure.
        let mut messages: [libc::mmsghdr; MAX_RUNS] = unsafe { zeroed() };
        // SAFETY: as above.
        let mut parts: [libc::iovec; MAX_RUNS] = unsafe { zeroed() };

        let buffers = self.bytes.chunks_exact_mut(STRIDE).zip(&mut self.slots);
        for ((message, part), (bytes, slot)) in messages.iter_mut().zip(&mut parts).zip(buffers).take(max) {
            let message = &mut message.msg_hdr;
            part.iov_base = bytes.as_mut_ptr().cast();
            part.iov_len = self.max_run_len;
            message.msg_name = (&raw mut slot.name).cast();
            message.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
            message.msg_iov = part;
            message.msg_iovlen = 1;
            message.msg_control = slot.control.0.as_mut_ptr().cast();
            message.msg_controllen = slot.control.0.len();
        }

        // SAFETY: the first `max` messages are filled in, and everything that they point to lives until the
        // call returns and may be written.
        let filled = unsafe {
            let count = max as libc::c_uint;
            libc::recvmmsg(
                fd.as_raw_fd(),
                messages.as_mut_ptr(),
                count,
                libc::MSG_DONTWAIT,
                std::ptr::null_mut(),
            )
        };
        let filled = usize::try_from(filled).map_err(|_| io::Error::last_os_error())?;

        for (message, slot) in messages.iter().zip(&mut self.slots).take(filled) {
            slot.received = read_message(message, &slot.name);
        }
        self.filled = filled;
        Ok(filled)
    }

    /// Returns a run of the last [`Self::receive`], and its metadata. `None` if that call has received no run
    /// from an IP address at this position.
    #[inline]
    pub fn run(&mut self, at: usize) -> Option<(Received, &mut [u8])> {
        let received = self.slots.get(..self.filled)?.get(at)?.received?;
        let start = at * STRIDE;
        Some((received, self.bytes.get_mut(start..start + received.len)?))
    }
}

/// Reads the metadata that the kernel has written for a run.
fn read_message(message: &libc::mmsghdr, name: &libc::sockaddr_storage) -> Option<Received> {
    let len = message.msg_len as usize;
    let message = &message.msg_hdr;
    let mut received = Received {
        len,
        segment: len,
        from: read_address(name)?,
        traffic_class: 0,
        truncated: message.msg_flags & libc::MSG_TRUNC != 0,
    };
    // SAFETY: the kernel has set msg_controllen to what it wrote; the macros stay within it. Each value is
    // read unaligned and only as many bytes as its kind has.
    unsafe {
        let mut at = libc::CMSG_FIRSTHDR(message);
        while let Some(head) = at.as_ref() {
            let data = libc::CMSG_DATA(at);
            match (head.cmsg_level, head.cmsg_type) {
                (libc::SOL_UDP, libc::UDP_GRO) => {
                    let segment = data.cast::<libc::c_int>().read_unaligned();
                    // Callers split the run by this length, so it must not be 0.
                    received.segment = usize::try_from(segment).unwrap_or(0).clamp(1, len.max(1));
                }
                (libc::IPPROTO_IP, libc::IP_TOS) => received.traffic_class = data.read(),
                (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) => {
                    let class = data.cast::<libc::c_int>().read_unaligned();
                    received.traffic_class = u8::try_from(class).unwrap_or(0);
                }
                _ => {}
            }
            at = libc::CMSG_NXTHDR(message, at);
        }
    }
    Some(received)
}

fn write_address(storage: &mut libc::sockaddr_storage, addr: &SocketAddr) -> libc::socklen_t {
    match addr {
        SocketAddr::V4(v4) => {
            let name = libc::sockaddr_in {
                sin_family: libc::AF_INET as libc::sa_family_t,
                sin_port: v4.port().to_be(),
                sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(v4.ip().octets()) },
                sin_zero: [0; 8],
            };
            // SAFETY: sockaddr_storage is larger than, and aligned for, every socket address.
            unsafe { (&raw mut *storage).cast::<libc::sockaddr_in>().write(name) };
            size_of::<libc::sockaddr_in>() as libc::socklen_t
        }
        SocketAddr::V6(v6) => {
            let name = libc::sockaddr_in6 {
                sin6_family: libc::AF_INET6 as libc::sa_family_t,
                sin6_port: v6.port().to_be(),
                sin6_flowinfo: v6.flowinfo(),
                sin6_addr: libc::in6_addr { s6_addr: v6.ip().octets() },
                sin6_scope_id: v6.scope_id(),
            };
            // SAFETY: as above.
            unsafe { (&raw mut *storage).cast::<libc::sockaddr_in6>().write(name) };
            size_of::<libc::sockaddr_in6>() as libc::socklen_t
        }
    }
}

fn read_address(storage: &libc::sockaddr_storage) -> Option<SocketAddr> {
    match i32::from(storage.ss_family) {
        libc::AF_INET => {
            // SAFETY: the family says that it is this structure, and the storage is large enough for it.
            let name = unsafe { (&raw const *storage).cast::<libc::sockaddr_in>().read() };
            let ip = Ipv4Addr::from(name.sin_addr.s_addr.to_ne_bytes());
            Some(SocketAddr::V4(SocketAddrV4::new(ip, u16::from_be(name.sin_port))))
        }
        libc::AF_INET6 => {
            // SAFETY: as above.
            let name = unsafe { (&raw const *storage).cast::<libc::sockaddr_in6>().read() };
            let ip = Ipv6Addr::from(name.sin6_addr.s6_addr);
            let port = u16::from_be(name.sin6_port);
            Some(SocketAddr::V6(SocketAddrV6::new(ip, port, name.sin6_flowinfo, name.sin6_scope_id)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
