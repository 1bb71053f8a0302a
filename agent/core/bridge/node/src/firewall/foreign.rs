//! Finds the chains of other programs' firewalls that can drop packets of pods.
//!
//! A packet is forwarded only if all tables accept it. Docker and ufw set the policy of the iptables chain
//! FORWARD to drop, and firewalld's chain ends with a reject. The rules alone do not show whether such a
//! chain drops a pod's packets. So the agent sends a probe (`net::forward_probe`). This module lists the
//! chains that the probe passes, in all hooks and tables.
//!
//! For iptables, the agent can add rules that accept the packets (`accept_rules`). For other firewalls it
//! only warns ([`super::advice`]).

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::{fmt, io};

use weave_kernel::{KernelError, Netlink, attribute, nftables};
use weave_nftables::uapi::{
    NF_DROP, NF_INET_FORWARD, NF_INET_INGRESS, NF_INET_LOCAL_IN, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING,
    NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY, NFTA_CHAIN_TABLE, NFTA_CHAIN_USE, NFTA_HOOK_HOOKNUM,
};
use weave_nftables::{IpFamily, Object, TableFamily, kind};

use super::elements::TABLE;
use super::iptables::{IPTABLES_FORWARD, IPTABLES_INPUT, IPTABLES_TABLE};
pub use super::iptables::{legacy_accepts_all, legacy_program, nft_program};
use super::iptables_legacy::{self, LegacyRule};
use super::programs::{FIREWALLD_CHAIN, FIREWALLD_TABLE, is_generated, ufw_chain};

/// The chains of iptables that can drop forwarded packets, by their table. iptables refuses a drop in the table `nat`.
const IPTABLES_CHAINS: [(&str, FilterHook, &str); 6] = [
    ("raw", FilterHook::Prerouting, "PREROUTING"),
    ("mangle", FilterHook::Prerouting, "PREROUTING"),
    ("mangle", FilterHook::Forward, IPTABLES_FORWARD),
    (IPTABLES_TABLE, FilterHook::Forward, IPTABLES_FORWARD),
    ("security", FilterHook::Forward, IPTABLES_FORWARD),
    ("mangle", FilterHook::Postrouting, "POSTROUTING"),
];

/// A chain of another program that packets pass.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignChain {
    /// The family of the packets for which it was listed. A chain of the table family `inet` is listed for
    /// each.
    pub(crate) family: IpFamily,
    pub(super) backend: Backend,
    pub(crate) table: String,
    pub(super) chain: String,
    pub(crate) hook: FilterHook,
    manager: Option<Manager>,
    drops_by_policy: bool,
    /// Shows only whether the chain is empty, and whether it has changed. The unit depends on the backend:
    /// nftables counts rules, and `iptables-legacy` their bytes. `None` if unknown.
    size: Option<u32>,
}

/// The part of the kernel that has a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Backend {
    Nftables(TableFamily),
    /// The tables of `iptables-legacy`, whose changes the kernel does not report.
    Legacy {
        /// A hash of the table's rules. `None` if they cannot be read.
        rules_hash: Option<u64>,
    },
}

/// The packets that a chain sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterHook {
    /// Frames on a bridge or a device, before or after the hooks of IP.
    LinkLayer,
    /// All that arrive, before routing.
    Prerouting,
    /// Those that the node forwards.
    Forward,
    /// Those to this node.
    Input,
    /// All that leave, after routing.
    Postrouting,
}

impl FilterHook {
    /// The hooks of IP that a forwarded packet passes.
    pub(crate) const FORWARDING: [Self; 3] = [Self::Prerouting, Self::Forward, Self::Postrouting];

    /// Converts the kernel's number. `None` for a hook that no unicast packet of a pod passes.
    fn from_number(table_family: TableFamily, number: u32) -> Option<Self> {
        match (table_family, number) {
            // A bridge numbers its hooks as IP does. Pods send only to the bridge itself.
            (TableFamily::Bridge, NF_INET_FORWARD) => None,
            (TableFamily::Bridge | TableFamily::Netdev, _) | (_, NF_INET_INGRESS) => Some(Self::LinkLayer),
            _ => Self::FORWARDING.into_iter().chain([Self::Input]).find(|hook| hook.number() == number),
        }
    }

    const fn number(self) -> u32 {
        match self {
            Self::LinkLayer => NF_INET_INGRESS,
            Self::Prerouting => NF_INET_PRE_ROUTING,
            Self::Forward => NF_INET_FORWARD,
            Self::Input => NF_INET_LOCAL_IN,
            Self::Postrouting => NF_INET_POST_ROUTING,
        }
    }
}

/// A firewall that keeps its rules in its own files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names are those of the programs")]
pub enum Manager {
    Firewalld,
    Ufw,
}

impl ForeignChain {
    /// Returns the chains of `iptables-legacy` that forwarded packets pass, in stable order.
    pub(crate) fn find_legacy_forward(family: IpFamily) -> Vec<Self> {
        let tables = iptables_legacy::tables(family);
        let mut chains = Vec::new();
        for (table, hook, name) in IPTABLES_CHAINS {
            if tables.iter().any(|existing| existing == table) {
                let unread = Self::unread_legacy(family, table, hook, name);
                chains.push(unread.read_legacy().unwrap_or(unread));
            }
        }
        chains.sort();
        chains
    }

    /// Returns the chain of `iptables-legacy` for packets to this node, if its filter table exists and can be read.
    fn find_legacy_input() -> Option<Self> {
        if !iptables_legacy::tables(IpFamily::V4).iter().any(|table| table == IPTABLES_TABLE) {
            return None;
        }
        Self::unread_legacy(IpFamily::V4, IPTABLES_TABLE, FilterHook::Input, IPTABLES_INPUT).read_legacy()
    }

    /// Returns this chain with what its table says about it. `None` if the table cannot be read.
    fn read_legacy(&self) -> Option<Self> {
        let found = match iptables_legacy::chain(self.family, &self.table, self.hook.number() as usize) {
            Ok(found) => found,
            // Long tables are skipped on purpose, because reading them is slow.
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => return None,
            Err(error) => {
                tracing::debug!(%error, table = self.table, "cannot read a table of iptables-legacy");
                return None;
            }
        };
        let has_chain = |name: &str| found.table.iter().any(|rule| rule.chain.as_deref() == Some(name));
        Some(Self {
            backend: Backend::Legacy { rules_hash: Some(hash_of_operators_rules(&found.table)) },
            manager: manager_of_iptables(self.family, has_chain),
            drops_by_policy: found.drops_by_policy,
            size: Some(found.size),
            ..self.clone()
        })
    }

    /// Returns a chain of a table of `iptables-legacy` that has not been read. It may drop any packet.
    pub(crate) fn unread_legacy(family: IpFamily, table: &str, hook: FilterHook, name: &str) -> Self {
        Self {
            family,
            backend: Backend::Legacy { rules_hash: None },
            table: table.to_owned(),
            chain: name.to_owned(),
            hook,
            manager: None,
            drops_by_policy: false,
            size: None,
        }
    }

    #[cfg(test)]
    pub(crate) fn with_size(self, size: u32) -> Self {
        Self { size: Some(size), ..self }
    }

    /// Returns whether the chain belongs to `iptables-legacy`.
    pub const fn is_legacy(&self) -> bool {
        matches!(self.backend, Backend::Legacy { .. })
    }

    /// Returns whether the chain is in the table `filter` of one of the two variants of iptables.
    pub fn is_iptables(&self) -> bool {
        self.is_in_iptables_table(IPTABLES_TABLE)
    }

    fn is_in_iptables_table(&self, table: &str) -> bool {
        let is_of_iptables = match self.backend {
            Backend::Legacy { .. } => true,
            // Only iptables names its chains in capitals.
            Backend::Nftables(table_family) => {
                table_family == TableFamily::from(self.family)
                    && self.chain.chars().all(|letter| letter.is_ascii_uppercase())
            }
        };
        is_of_iptables && self.table == table
    }

    /// Returns the table family in nftables, or the name of the legacy program.
    pub(super) const fn backend_name(&self) -> &'static str {
        match self.backend {
            Backend::Nftables(table_family) => table_family.name(),
            Backend::Legacy { .. } => legacy_program(self.family),
        }
    }

    /// Returns whether the chain drops the packets that no rule accepts. firewalld does so by its last rule.
    pub fn drops_by_default(&self) -> bool {
        self.drops_by_policy || self.table == FIREWALLD_TABLE
    }

    /// Returns whether the chain can drop a packet: it has rules, or drops by its policy.
    pub fn can_drop(&self) -> bool {
        self.drops_by_policy || self.size != Some(0)
    }

    /// Returns the firewall that writes the chain, if it is a known one.
    pub const fn manager(&self) -> Option<Manager> {
        self.manager
    }

    /// Returns the variant of iptables for a chain of iptables.
    pub(super) fn program(&self) -> &'static str {
        if self.is_legacy() { legacy_program(self.family) } else { nft_program(self.family) }
    }

    /// Returns whether a later listing can reveal a change of the chain. It cannot if the chain's size is
    /// unknown.
    pub(crate) fn shows_changes(&self) -> bool {
        self.size.is_some()
    }
}

impl fmt::Display for ForeignChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.backend_name(), self.table, self.chain)?;
        f.write_str(if self.drops_by_policy { " (policy drop)" } else { "" })
    }
}

/// Hashes the rules of a table, except those of generated chains.
fn hash_of_operators_rules(table: &[LegacyRule]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for rule in table.iter().filter(|rule| !rule.chain.as_deref().is_some_and(is_generated)) {
        rule.hash(&mut hasher);
    }
    hasher.finish()
}

/// Returns the chains of other programs that forwarded packets of one family pass, in stable order.
pub fn forward_chains(netfilter: &Netlink, family: IpFamily) -> Result<Vec<ForeignChain>, KernelError> {
    let table_families = [family.into(), TableFamily::Inet, TableFamily::Bridge, TableFamily::Netdev];
    let mut chains = nftables_chains(netfilter, family, &table_families)?;
    // The table `nat` of iptables changes with each container, and drops nothing.
    chains.retain(|chain| chain.hook != FilterHook::Input && !chain.is_in_iptables_table("nat"));
    chains.extend(ForeignChain::find_legacy_forward(family));
    chains.sort();
    Ok(chains)
}

/// Returns the chains of other programs that IPv4 packets to this node pass, in stable order.
pub fn input_chains(netfilter: &Netlink) -> Result<Vec<ForeignChain>, KernelError> {
    let mut chains = nftables_chains(netfilter, IpFamily::V4, &[TableFamily::Ipv4, TableFamily::Inet])?;
    chains.retain(|chain| chain.hook == FilterHook::Input);
    chains.extend(ForeignChain::find_legacy_input());
    chains.sort();
    Ok(chains)
}

fn nftables_chains(
    netfilter: &Netlink,
    family: IpFamily,
    table_families: &[TableFamily],
) -> Result<Vec<ForeignChain>, KernelError> {
    let mut chains = Vec::new();
    for &table_family in table_families {
        let all = nftables::list(netfilter, kind::CHAIN, table_family, &[])?;
        for chain in &all {
            if let Some(found) = base_chain(family, table_family, &chain.attributes, &all) {
                chains.push(found);
            }
        }
    }
    Ok(chains)
}

/// Reads a chain from its attributes. `None` unless another program has attached it to a [`FilterHook`].
fn base_chain(
    family: IpFamily,
    table_family: TableFamily,
    attributes: &[u8],
    all_chains: &[Object],
) -> Option<ForeignChain> {
    let table = read_text(attributes, NFTA_CHAIN_TABLE)?;
    let hook_number = read_number(attribute(attributes, NFTA_CHAIN_HOOK)?, NFTA_HOOK_HOOKNUM)?;
    if is_own_table(&table) {
        return None;
    }

    Some(ForeignChain {
        family,
        backend: Backend::Nftables(table_family),
        hook: FilterHook::from_number(table_family, hook_number)?,
        manager: manager_of(&table, family, all_chains),
        table,
        chain: read_text(attributes, NFTA_CHAIN_NAME)?,
        drops_by_policy: read_number(attributes, NFTA_CHAIN_POLICY) == Some(NF_DROP),
        size: read_number(attributes, NFTA_CHAIN_USE),
    })
}

/// Returns whether a table is the agent's. Its further tables have names such as `weave_policy`.
fn is_own_table(table: &str) -> bool {
    table.split('_').next() == Some(TABLE)
}

/// Returns the firewall that writes a table of nftables, if it is a known one.
fn manager_of(table: &str, family: IpFamily, all_chains: &[Object]) -> Option<Manager> {
    if table == FIREWALLD_TABLE {
        return Some(Manager::Firewalld);
    }
    manager_of_iptables(family, |name| {
        all_chains.iter().any(|chain| chain.text(NFTA_CHAIN_TABLE) == table && chain.name() == name)
    })
}

fn manager_of_iptables(family: IpFamily, has_chain: impl Fn(&str) -> bool) -> Option<Manager> {
    if has_chain(ufw_chain(family)) {
        Some(Manager::Ufw)
    } else if has_chain(FIREWALLD_CHAIN) {
        Some(Manager::Firewalld)
    } else {
        None
    }
}

pub(super) fn read_number(attributes: &[u8], kind: u16) -> Option<u32> {
    attribute(attributes, kind)?.try_into().ok().map(u32::from_be_bytes)
}

pub(super) fn read_text(attributes: &[u8], kind: u16) -> Option<String> {
    Some(String::from_utf8_lossy(attribute(attributes, kind)?).trim_end_matches('\0').to_owned())
}
