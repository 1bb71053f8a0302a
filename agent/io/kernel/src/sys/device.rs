//! Reads and changes properties of network devices without netlink.

use std::io;
use std::mem::zeroed;
use std::os::fd::{AsFd as _, AsRawFd, BorrowedFd};

use socket2::{Domain, Socket, Type};

use super::call::{SocketOption, get_option, os_result};

/// Refuses a name that no device can have. The kernel would shorten a long one, and find another device.
fn check_name(name: &str) -> io::Result<()> {
    if name.is_empty() || name.len() >= libc::IFNAMSIZ {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    Ok(())
}

/// Starts the argument of an ioctl for the device `name`.
pub(super) fn request_for(name: &str) -> io::Result<libc::ifreq> {
    check_name(name)?;
    // SAFETY: all-zero is a valid value of this plain C structure.
    let mut request: libc::ifreq = unsafe { zeroed() };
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

/// Returns whether the network interface `name` is up. Like [`device_mtu`], it does not wait for changes of
/// devices.
pub fn is_device_up(socket: BorrowedFd<'_>, name: &str) -> io::Result<bool> {
    let mut request = request_for(name)?;
    // SAFETY: SIOCGIFFLAGS reads and writes one ifreq, which lives until the call returns.
    os_result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS as _, &raw mut request) })?;
    // SAFETY: the call has set this field.
    Ok(i32::from(unsafe { request.ifr_ifru.ifru_flags }) & libc::IFF_UP != 0)
}

/// Returns whether the network interface `name` accepts packets whose checksum is still to be computed.
pub fn has_checksum_offload(socket: BorrowedFd<'_>, name: &str) -> io::Result<bool> {
    Ok(ethtool_value(socket, name, EthtoolCommand::GetTxChecksum)? != 0)
}

/// Does what `ethtool -K NAME tx on` or `off` does. Segmentation offload depends on it.
pub fn set_checksum_offload(socket: BorrowedFd<'_>, name: &str, is_on: bool) -> io::Result<()> {
    ethtool_value(socket, name, EthtoolCommand::SetTxChecksum { is_on })?;
    Ok(())
}

/// A command of linux/ethtool.h that takes a `struct ethtool_value`.
enum EthtoolCommand {
    GetTxChecksum,
    SetTxChecksum { is_on: bool },
}

/// Runs a command, and returns the field `data` of its structure.
fn ethtool_value(socket: BorrowedFd<'_>, name: &str, command: EthtoolCommand) -> io::Result<u32> {
    const ETHTOOL_GTXCSUM: u32 = 0x16;
    const ETHTOOL_STXCSUM: u32 = 0x17;
    let mut value = match command {
        EthtoolCommand::GetTxChecksum => [ETHTOOL_GTXCSUM, 0],
        EthtoolCommand::SetTxChecksum { is_on } => [ETHTOOL_STXCSUM, u32::from(is_on)],
    };
    let mut request = request_for(name)?;
    request.ifr_ifru.ifru_data = value.as_mut_ptr().cast();
    // SAFETY: both commands read and write only the ifreq and `value`, which live until the call returns.
    os_result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) })?;
    Ok(value[1])
}

/// Returns the index of the network interface `name`, or ENODEV if it is missing. Does not wait for the
/// kernel's lock for devices.
///
/// This binds a socket to the interface. With the usual ioctl, the kernel runs `modprobe` for each missing
/// name (`dev_load`).
pub fn device_index(name: &str) -> io::Result<u32> {
    check_name(name)?;
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    let mut index = [0; 4];
    socket.bind_device(Some(name.as_bytes()))?;
    get_option(socket.as_fd(), SocketOption::BoundDevice, &mut index)?;
    Ok(u32::from_ne_bytes(index))
}

/// The packets of a device for which TCX runs a program. The numbers are those of `enum bpf_attach_type`.
#[derive(Debug, Clone, Copy)]
pub enum TcxHook {
    /// Those that arrive.
    Ingress = 46,
    /// Those that leave.
    Egress = 47,
}

/// Returns how many BPF programs TCX runs at a hook of a device. Unlike listing them, this needs no
/// CAP_SYS_ADMIN.
pub fn tcx_programs(device: u32, hook: TcxHook) -> io::Result<u32> {
    const BPF_PROG_QUERY: libc::c_long = 16;
    // The member `query` of `union bpf_attr`, as words of 32 bits: its length, and the positions of its
    // fields.
    const QUERY_WORDS: usize = 16;
    const TARGET_IFINDEX: usize = 0;
    const ATTACH_TYPE: usize = 1;
    const COUNT: usize = 6;

    let mut query = [0; QUERY_WORDS];
    query[TARGET_IFINDEX] = device;
    query[ATTACH_TYPE] = hook as u32;
    // SAFETY: the kernel reads and writes only `query`, because the pointers in it are null.
    let result = unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_QUERY, &raw mut query, size_of_val(&query)) };
    os_result(result as libc::c_int)?;
    Ok(query[COUNT])
}
