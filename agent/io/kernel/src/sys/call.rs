//! Checks the results of system calls, and sets and reads socket options.

use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Turns the return value of a system call into a result.
pub(super) fn os_result(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Sets an integer socket option.
pub fn set_option(fd: BorrowedFd<'_>, level: i32, name: i32, value: i32) -> io::Result<()> {
    let len = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the kernel reads `len` bytes of `value`, which lives until the call returns.
    os_result(unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const value).cast(), len) })
}

/// The socket options that [`get_option`] reads. For each, the kernel takes the length as a number of bytes, and
/// follows no pointer in the buffer. Check that before you add one: `SO_GET_FILTER`, for example, counts
/// instructions, and would write past the buffer.
#[derive(Debug, Clone, Copy)]
pub enum SocketOption {
    /// `SO_BINDTOIFINDEX`.
    BoundDevice,
    /// `IPT_SO_GET_INFO`.
    IptablesInfo,
    /// `IPT_SO_GET_ENTRIES`.
    IptablesEntries,
    /// `IP6T_SO_GET_INFO`.
    Ip6tablesInfo,
    /// `IP6T_SO_GET_ENTRIES`.
    Ip6tablesEntries,
}

/// The numbers of `linux/netfilter_ipv4/ip_tables.h`. IPv6 has the same.
const IPT_SO_GET_INFO: i32 = 64;
const IPT_SO_GET_ENTRIES: i32 = 65;

/// Reads a socket option into `value`.
pub fn get_option(fd: BorrowedFd<'_>, option: SocketOption, value: &mut [u8]) -> io::Result<()> {
    let (level, name) = match option {
        SocketOption::BoundDevice => (libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX),
        SocketOption::IptablesInfo => (libc::IPPROTO_IP, IPT_SO_GET_INFO),
        SocketOption::IptablesEntries => (libc::IPPROTO_IP, IPT_SO_GET_ENTRIES),
        SocketOption::Ip6tablesInfo => (libc::IPPROTO_IPV6, IPT_SO_GET_INFO),
        SocketOption::Ip6tablesEntries => (libc::IPPROTO_IPV6, IPT_SO_GET_ENTRIES),
    };
    let mut len = libc::socklen_t::try_from(value.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    // SAFETY: for these options, the kernel writes at most `len` bytes to `value`, which is borrowed until the
    // call returns.
    os_result(unsafe {
        libc::getsockopt(fd.as_raw_fd(), level, name, value.as_mut_ptr().cast(), &raw mut len)
    })
}
