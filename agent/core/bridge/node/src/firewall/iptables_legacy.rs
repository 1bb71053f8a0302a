//! Reads the built-in chains of `iptables-legacy` and `ip6tables-legacy`.
//!
//! Netlink shows neither these tables nor their changes. So the agent reads them once per second by the
//! socket options that iptables itself uses (`linux/netfilter_ipv4/ip_tables.h`):
//!
//! ```text
//!   IPT_SO_GET_INFO     name[32] hooks:u32 hook_entry[5]:u32 underflow[5]:u32 num_entries:u32 size:u32
//!   IPT_SO_GET_ENTRIES  name[32] size:u32 pad:u32 rules[size]
//!   rule (ipt_entry)    selector[88 or 140] target_offset:u16 next_offset:u16 kernel_state[20 or 24] matches target
//!   target              size:u16 name[29] revision:u8 data
//! ```
//! `hook_entry` is the offset of the first rule of a hook's chain. `underflow` is that of the last rule,
//! which is the policy. The data of a target without a name is a verdict (i32), or the offset of the rule to
//! jump to. Each chain of the user starts with a rule whose target is `ERROR`, and has the chain's name as
//! its data.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use weave_kernel::read_u32;
use weave_kernel::sys::{self, SocketOption};
use weave_nftables::{IpFamily, TableFamily};

/// Length of the reply to `IPT_SO_GET_INFO`.
const INFO_LEN: usize = 84;
/// Offsets in this reply. Both lists have a number of four bytes for each hook.
const HOOK_ENTRIES: usize = 36;
const UNDERFLOWS: usize = 56;
const SIZE: usize = 80;
/// Offsets in the request and the reply of `IPT_SO_GET_ENTRIES`.
const REQUESTED_SIZE: usize = 32;
const RULES: usize = 40;
/// The lengths of `ipt_entry` and `ip6t_entry`, and of their parts before `target_offset`.
const IPV4_ENTRY_LEN: usize = 112;
const IPV4_SELECTOR_LEN: usize = 88;
const IPV6_ENTRY_LEN: usize = 168;
const IPV6_SELECTOR_LEN: usize = 140;
/// Offsets in a target.
const TARGET_NAME: usize = 2;
const TARGET_DATA: usize = 32;
const XT_STANDARD_TARGET: &str = "";
const XT_ERROR_TARGET: &str = "ERROR";
/// The verdict that drops (`-NF_DROP - 1`).
const DROP: i32 = -1;
/// Maximum size of a table that is read: about 300 rules, which take half a millisecond. The kernel returns
/// only whole tables.
const MAX_TABLE_LEN: usize = 128 * 1024;

pub(super) struct LegacyChain {
    pub(super) drops_by_policy: bool,
    /// Length of its rules in bytes.
    pub(super) size: u32,
    /// All rules of its table.
    pub(super) table: Vec<LegacyRule>,
}

/// A rule, without the parts that packets or the rules of other chains change: its counters, and the offset
/// of a jump.
#[derive(Hash)]
pub(super) struct LegacyRule {
    /// `None` for the built-in chains, whose names the table does not have.
    pub(super) chain: Option<String>,
    /// Its selector and its matches.
    conditions: Vec<u8>,
    target: Target,
}

#[derive(Hash)]
enum Target {
    /// A jump to a chain, which is named as in [`LegacyRule`]. A rule without `-j` jumps to the next rule of its own
    /// chain.
    Jump(Option<String>),
    Other(Vec<u8>),
}

/// The parts of an `ipt_entry` or `ip6t_entry`.
struct Entry<'a> {
    len: usize,
    selector: &'a [u8],
    matches: &'a [u8],
    target: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Reads the entry at the start of `bytes`. `None` unless its header, matches and target follow each
    /// other within `bytes`. So `len` is never zero.
    fn read(family: IpFamily, bytes: &'a [u8]) -> Option<Self> {
        let (selector_len, header_len) = match family {
            IpFamily::V4 => (IPV4_SELECTOR_LEN, IPV4_ENTRY_LEN),
            IpFamily::V6 => (IPV6_SELECTOR_LEN, IPV6_ENTRY_LEN),
        };
        let target_offset = read_offset(bytes, selector_len)?;
        let next_offset = read_offset(bytes, selector_len + 2)?;
        Some(Self {
            len: next_offset,
            selector: bytes.get(..selector_len)?,
            matches: bytes.get(header_len..target_offset)?,
            target: bytes.get(target_offset..next_offset)?,
        })
    }

    /// Returns the data of the target, if it has this name.
    fn target_data(&self, name: &str) -> Option<&'a [u8]> {
        let (header, data) = self.target.split_at_checked(TARGET_DATA)?;
        (until_nul(&header[TARGET_NAME..]) == name.as_bytes()).then_some(data)
    }

    /// Returns the verdict, which is negative, or the offset of a jump. `None` for a target with a name.
    fn verdict(&self) -> Option<i32> {
        read_u32(self.target_data(XT_STANDARD_TARGET)?, 0).map(u32::cast_signed)
    }
}

/// Returns the names of the tables that exist. The kernel creates a table when a program first uses it.
pub(super) fn tables(family: IpFamily) -> Vec<String> {
    let list = format!("/proc/thread-self/net/{}_tables_names", TableFamily::from(family).name());
    match std::fs::read_to_string(&list) {
        Ok(tables) => tables.lines().map(str::to_owned).collect(),
        // The file is missing until the kernel has loaded the module for these tables.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            tracing::debug!(%error, path = list, "cannot list the tables of iptables-legacy");
            Vec::new()
        }
    }
}

/// Reads a table's chain for the hook with this number (`NF_INET_…`). This creates the table if it does not
/// exist.
///
/// # Errors
/// Returns an error if the kernel refuses, `FileTooLarge` if the table is longer than [`MAX_TABLE_LEN`], and
/// `InvalidData` if it is malformed.
pub(super) fn chain(family: IpFamily, table_name: &str, hook: usize) -> io::Result<LegacyChain> {
    let (domain, info_option, entries_option) = match family {
        IpFamily::V4 => (AddressFamily::INET, SocketOption::IptablesInfo, SocketOption::IptablesEntries),
        IpFamily::V6 => (AddressFamily::INET6, SocketOption::Ip6tablesInfo, SocketOption::Ip6tablesEntries),
    };
    let socket = rustix::net::socket_with(domain, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;

    let mut info = [0; INFO_LEN];
    read_table_option(socket.as_fd(), table_name, info_option, &mut info)?;
    let first = read_word(&info, HOOK_ENTRIES + hook * size_of::<u32>())?;
    let policy = read_word(&info, UNDERFLOWS + hook * size_of::<u32>())?;
    let len = read_word(&info, SIZE)?;
    if len as usize > MAX_TABLE_LEN {
        return Err(io::ErrorKind::FileTooLarge.into());
    }

    let mut table = vec![0; RULES + len as usize];
    table[REQUESTED_SIZE..][..4].copy_from_slice(&len.to_ne_bytes());
    read_table_option(socket.as_fd(), table_name, entries_option, &mut table)?;

    let entries = read_entries(family, &table[RULES..]).ok_or(io::ErrorKind::InvalidData)?;
    let last_rule = entries.get(&(policy as usize)).ok_or(io::ErrorKind::InvalidData)?;
    Ok(LegacyChain {
        drops_by_policy: last_rule.verdict() == Some(DROP),
        size: policy.saturating_sub(first),
        table: rules(&entries),
    })
}

/// Reads a socket option about a table. `buffer` has the request, which starts with the table's
/// name, and gets the reply.
fn read_table_option(
    socket: BorrowedFd<'_>,
    table: &str,
    option: SocketOption,
    buffer: &mut [u8],
) -> io::Result<()> {
    buffer[..table.len()].copy_from_slice(table.as_bytes());
    sys::get_option(socket, option, buffer)
}

/// Returns the entries of a table by their offsets.
fn read_entries(family: IpFamily, table: &[u8]) -> Option<BTreeMap<usize, Entry<'_>>> {
    let mut entries = BTreeMap::new();
    let mut offset = 0;
    while offset < table.len() {
        let entry = Entry::read(family, &table[offset..])?;
        let next_offset = offset + entry.len;
        entries.insert(offset, entry);
        offset = next_offset;
    }
    Some(entries)
}

fn rules(entries: &BTreeMap<usize, Entry<'_>>) -> Vec<LegacyRule> {
    let mut chain_starts = BTreeMap::new();
    for (&offset, entry) in entries {
        if let Some(name) = entry.target_data(XT_ERROR_TARGET) {
            chain_starts.insert(offset, String::from_utf8_lossy(until_nul(name)).into_owned());
        }
    }

    let mut rules = Vec::new();
    for (&offset, entry) in entries {
        let target = match entry.verdict() {
            Some(destination @ 0..) => {
                Target::Jump(chain_at(&chain_starts, destination.cast_unsigned() as usize))
            }
            Some(..0) | None => Target::Other(entry.target.to_vec()),
        };
        let conditions = [entry.selector, entry.matches].concat();
        rules.push(LegacyRule { chain: chain_at(&chain_starts, offset), conditions, target });
    }
    rules
}

/// Returns the name of the chain that contains an offset. `None` for a built-in chain.
fn chain_at(chain_starts: &BTreeMap<usize, String>, offset: usize) -> Option<String> {
    chain_starts.range(..=offset).next_back().map(|(_, name)| name.clone())
}

fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|&byte| byte == 0).next().unwrap_or_default()
}

/// Reads a number of two bytes in host byte order.
fn read_offset(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?).into())
}

/// Reads a number in host byte order.
fn read_word(bytes: &[u8], at: usize) -> io::Result<u32> {
    read_u32(bytes, at).ok_or_else(|| io::ErrorKind::InvalidData.into())
}
