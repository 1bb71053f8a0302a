//! Distributes datagrams over the sockets of one port (`SO_REUSEPORT`), with a classic BPF program.

use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd};

use super::call::os_result;

/// `struct sock_fprog`. Its padding is a field, so that the kernel copies no uninitialised bytes.
#[repr(C)]
struct FilterProgram {
    len: u16,
    padding: [u8; size_of::<usize>() - size_of::<u16>()],
    filter: *const libc::sock_filter,
}

/// A QUIC packet has at least one of the first two bits set (RFC 9000, section 17).
const QUIC_BITS: u32 = 0xc0;

/// Distributes received datagrams over a group of sockets, by the byte of the payload at `offset`. The byte 0
/// selects the first of `sockets`, and the other values are spread over the others.
pub fn steer_by_byte(fd: BorrowedFd<'_>, offset: u32, sockets: u32) -> io::Result<()> {
    attach(fd, &program(offset, sockets, Group::WithoutQuic))
}

/// Like [`steer_by_byte`], for a group that has one more socket before these. It gets the datagrams of QUIC,
/// and those that are too short.
pub fn steer_by_byte_after_quic(fd: BorrowedFd<'_>, offset: u32, sockets: u32) -> io::Result<()> {
    attach(fd, &program(offset, sockets, Group::QuicFirst))
}

/// Whether the group of sockets begins with one for QUIC.
#[derive(Clone, Copy)]
enum Group {
    WithoutQuic,
    QuicFirst,
}

/// Returns the program. Its result is the position of a socket in the group:
///
/// ```text
/// if payload[0] & quic_bits != 0 { return 0 }
/// if payload[offset] == 0 { return first_socket }
/// return first_socket + first_other + (payload[offset] - 1) % other_sockets
/// ```
/// A load beyond the end of a datagram ends a classic BPF program with the result 0.
fn program(offset: u32, sockets: u32, group: Group) -> [libc::sock_filter; 10] {
    let (quic_bits, first_socket) = match group {
        // No datagram matches an empty mask.
        Group::WithoutQuic => (0, 0),
        Group::QuicFirst => (QUIC_BITS, 1),
    };
    // With a single socket, all values of the byte select it.
    let (other_sockets, first_other) = if sockets > 1 { (sockets - 1, 1) } else { (1, 0) };
    [
        // QUIC goes to the socket 0.
        instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0),
        libc::sock_filter { jf: 1, ..instruction(libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K, quic_bits) },
        instruction(libc::BPF_RET | libc::BPF_K, 0),
        // The byte 0 skips the next three instructions. They compute `(byte - 1) % other_sockets + first_other`.
        instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, offset),
        libc::sock_filter { jt: 3, ..instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0) },
        instruction(libc::BPF_ALU | libc::BPF_SUB | libc::BPF_K, 1),
        instruction(libc::BPF_ALU | libc::BPF_MOD | libc::BPF_K, other_sockets),
        instruction(libc::BPF_ALU | libc::BPF_ADD | libc::BPF_K, first_other),
        instruction(libc::BPF_ALU | libc::BPF_ADD | libc::BPF_K, first_socket),
        instruction(libc::BPF_RET | libc::BPF_A, 0),
    ]
}

const fn instruction(code: u32, k: u32) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

fn attach(fd: BorrowedFd<'_>, program: &[libc::sock_filter]) -> io::Result<()> {
    let program =
        FilterProgram { len: program.len() as u16, padding: Default::default(), filter: program.as_ptr() };
    let len = size_of::<FilterProgram>() as libc::socklen_t;
    let level = libc::SOL_SOCKET;
    let name = libc::SO_ATTACH_REUSEPORT_CBPF;
    // SAFETY: the kernel copies the program, whose length is stated, during the call.
    os_result(unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const program).cast(), len) })
}
