//! Reads the chains INPUT and FORWARD of `iptables-legacy` and `ip6tables-legacy`.
//!
//! Netlink shows neither these tables nor their changes. So the agent reads them once per second by the socket options
//! that iptables itself uses (`linux/netfilter_ipv4/ip_tables.h`):
//!
//! ```text
//!   IPT_SO_GET_INFO     name[32] hooks:u32 hook_entry[5]:u32 underflow[5]:u32 num_entries:u32 size:u32
//!   IPT_SO_GET_ENTRIES  name[32] size:u32 pad:u32 rules[size]
//!   last rule           header[112 or 168] target_header[32] verdict:i32
//! ```
//! `hook_entry` is the offset of the first rule of a hook's chain. `underflow` is that of the last rule, which is the
//! policy.

use std::io;
use std::os::fd::AsFd as _;

use rustix::net::{AddressFamily, SocketType};
use weave_kernel::{read_u32, sys};
use weave_nftables::{IpFamily, TableFamily};

const FILTER: &str = "filter";
const IPT_SO_GET_INFO: i32 = 64;
const IPT_SO_GET_ENTRIES: i32 = 65;
/// Length of the reply to `IPT_SO_GET_INFO`.
const INFO_LEN: usize = 84;
/// Offsets in this reply. Both lists have a number of four bytes for each hook.
const HOOK_ENTRIES: usize = 36;
const UNDERFLOWS: usize = 56;
const SIZE: usize = 80;
/// Offsets in the request and the reply of `IPT_SO_GET_ENTRIES`.
const REQUESTED_SIZE: usize = 32;
const RULES: usize = 40;
/// Offset of the verdict in a rule without matches, for IPv4 and IPv6.
const VERDICT: usize = 112 + 32;
const VERDICT6: usize = 168 + 32;
/// The verdict that drops (`-NF_DROP - 1`).
const DROP: i32 = -1;
/// Maximum size of a table that is read: about 300 rules, which take half a millisecond. The kernel returns only whole
/// tables.
const MAX_TABLE_LEN: usize = 128 * 1024;

pub(super) struct LegacyChain {
    pub(super) drops_by_policy: bool,
    /// Length of its rules in bytes.
    pub(super) size: u32,
    /// All rules of its table, with the names of the chains.
    pub(super) table: Vec<u8>,
}

/// Returns whether there is a filter table. The kernel creates it when a program first uses it.
pub(super) fn has_filter_table(family: IpFamily) -> bool {
    let list = format!("/proc/thread-self/net/{}_tables_names", TableFamily::from(family).name());
    let tables = std::fs::read_to_string(list).unwrap_or_default();
    tables.lines().any(|table| table == FILTER)
}

/// Reads the chain of the hook with this number (`NF_INET_…`). This creates the filter table if it does not exist.
///
/// # Errors
/// Returns an error if the kernel refuses, or if the table is longer than [`MAX_TABLE_LEN`].
pub(super) fn chain(family: IpFamily, hook: usize) -> io::Result<LegacyChain> {
    let (domain, level, verdict_at) = match family {
        IpFamily::V4 => (AddressFamily::INET, libc::IPPROTO_IP, VERDICT),
        IpFamily::V6 => (AddressFamily::INET6, libc::IPPROTO_IPV6, VERDICT6),
    };
    let socket = rustix::net::socket(domain, SocketType::DGRAM, None)?;
    let read = |option, request: &mut [u8]| {
        request[..FILTER.len()].copy_from_slice(FILTER.as_bytes());
        sys::get_option(socket.as_fd(), level, option, request)
    };
    let mut info = [0; INFO_LEN];
    read(IPT_SO_GET_INFO, &mut info)?;
    let of_hook = |list: usize| word(&info, list + hook * 4);
    let (first, policy, len) = (of_hook(HOOK_ENTRIES)?, of_hook(UNDERFLOWS)?, word(&info, SIZE)?);
    if len as usize > MAX_TABLE_LEN {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut table = vec![0; RULES + len as usize];
    table[REQUESTED_SIZE..][..4].copy_from_slice(&len.to_ne_bytes());
    read(IPT_SO_GET_ENTRIES, &mut table)?;
    let verdict = word(&table, RULES + policy as usize + verdict_at)?.cast_signed();
    Ok(LegacyChain { drops_by_policy: verdict == DROP, size: policy.saturating_sub(first), table })
}

/// Reads a number in host byte order.
fn word(bytes: &[u8], at: usize) -> io::Result<u32> {
    read_u32(bytes, at).ok_or_else(|| io::ErrorKind::InvalidData.into())
}
