//! Finds other programs' firewalls that can drop forwarded packets of pods, and adds accept rules to iptables.
//!
//! A packet is forwarded only if all tables accept it. Docker and ufw set the policy of the iptables chain FORWARD to
//! drop, and firewalld's chain ends with a reject. The rules alone do not show whether such a chain drops a pod's
//! packets. So the agent sends a probe (`net::forward_probe`). This module lists the chains that the
//! probe passes.
//!
//! For iptables, the agent can add three rules at the start of FORWARD. They accept packets from the bridge, to the
//! bridge and to pods' ports. The agent adds them only if a probe was dropped, marks them with a comment, and removes
//! them in `weave reset` and with `--forward-accept never`. For other firewalls it only warns ([`super::advice`]).
//! The same holds for ip6tables, if pods have IPv6.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::process::{Command, Output, Stdio};
use std::{fmt, io};

use weave_kernel::{KernelError, Netlink, attribute, nftables};
use weave_nftables::uapi::{
    NF_DROP, NF_INET_FORWARD, NF_INET_LOCAL_IN, NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY,
    NFTA_CHAIN_TABLE, NFTA_CHAIN_USE, NFTA_HOOK_HOOKNUM,
};
use weave_nftables::{Batch, Field, IpFamily, Object, Rule, TableFamily, kind};
use weave_proto::Names;
use weave_proto::names::USUAL;

use super::elements::TABLE;
use super::iptables_legacy;

/// The comment of the agent's rules, by which it finds them again. `iptables -S` does not quote a single word.
const COMMENT: &str = "weave-forward-accept";
/// The table of `iptables-legacy` and `iptables-nft`, and its chains for forwarded packets and for packets to this node.
const IPTABLES_TABLE: &str = "filter";
const IPTABLES_FORWARD: &str = "FORWARD";
const IPTABLES_INPUT: &str = "INPUT";
/// The table of firewalld, which replaces rules that others add there.
const FIREWALLD: &str = "firewalld";
/// Seconds that iptables waits for another iptables process.
const LOCK_TIMEOUT: &str = "5";

/// Returns the program for iptables rules outside nf_tables.
pub const fn legacy_program(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "iptables-legacy",
        IpFamily::V6 => "ip6tables-legacy",
    }
}

/// Returns the program for iptables rules in nf_tables.
pub const fn nft_program(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "iptables-nft",
        IpFamily::V6 => "ip6tables-nft",
    }
}

/// Returns a chain that exists only while ufw is enabled.
const fn ufw_chain(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "ufw-user-input",
        IpFamily::V6 => "ufw6-user-input",
    }
}

/// A chain of another program that packets pass.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignChain {
    /// The family of the packets for which it was listed. A chain of the table family `inet` is listed for each.
    pub(crate) family: IpFamily,
    /// The table family in nftables, or the name of the legacy program.
    pub(super) table_family: &'static str,
    pub(crate) table: String,
    pub(super) chain: String,
    /// Whether it sees packets to this node. Otherwise it sees forwarded ones.
    pub(crate) is_input: bool,
    manager: Option<Manager>,
    drops_by_policy: bool,
    /// The number of its rules (their bytes with `iptables-legacy`). `None` if unknown.
    size: Option<u32>,
    /// A hash of its table's rules with `iptables-legacy`, whose changes the kernel does not report.
    rules_hash: Option<u64>,
}

/// A firewall that keeps its rules in its own files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names are those of the programs")]
pub enum Manager {
    Firewalld,
    Ufw,
}

impl ForeignChain {
    /// Returns the chain of `iptables-legacy` for forwarded packets, if the kernel has its filter table.
    pub(crate) fn find_legacy(family: IpFamily) -> Option<Self> {
        if !iptables_legacy::has_filter_table(family) {
            return None;
        }
        let found = Self::read_legacy(family, NF_INET_FORWARD);
        Some(found.unwrap_or_else(|| Self::new_legacy(family, false, None)))
    }

    /// Returns the chain of `iptables-legacy` for packets to this node, if the kernel has its filter table.
    fn find_legacy_input() -> Option<Self> {
        if !iptables_legacy::has_filter_table(IpFamily::V4) {
            return None;
        }
        Some(Self {
            chain: IPTABLES_INPUT.to_owned(),
            is_input: true,
            ..Self::read_legacy(IpFamily::V4, NF_INET_LOCAL_IN)?
        })
    }

    fn read_legacy(family: IpFamily, hook: u32) -> Option<Self> {
        let found = iptables_legacy::chain(family, hook as usize).ok()?;
        let has_ufw = found.table.iter().any(|rule| rule.chain == ufw_chain(family));
        let mut hasher = DefaultHasher::new();
        for rule in found.table.iter().filter(|rule| !is_generated(&rule.chain)) {
            rule.hash(&mut hasher);
        }
        Some(Self {
            manager: has_ufw.then_some(Manager::Ufw),
            rules_hash: Some(hasher.finish()),
            ..Self::new_legacy(family, found.drops_by_policy, Some(found.size))
        })
    }

    pub(crate) fn new_legacy(family: IpFamily, drops_by_policy: bool, size: Option<u32>) -> Self {
        Self {
            family,
            table_family: legacy_program(family),
            table: IPTABLES_TABLE.to_owned(),
            chain: IPTABLES_FORWARD.to_owned(),
            is_input: false,
            manager: None,
            drops_by_policy,
            size,
            rules_hash: None,
        }
    }

    /// Returns whether the chain belongs to `iptables-legacy`.
    pub fn is_legacy(&self) -> bool {
        self.table_family == legacy_program(self.family)
    }

    /// Returns whether the chain belongs to one of the two variants of iptables.
    pub fn is_iptables(&self) -> bool {
        let is_nft =
            self.table_family == TableFamily::from(self.family).name() && self.table == IPTABLES_TABLE;
        self.is_legacy() || (is_nft && self.chain.chars().all(|letter| letter.is_ascii_uppercase()))
    }

    /// Returns whether the chain drops the packets that no rule accepts. firewalld does so by its last rule.
    pub fn drops_by_default(&self) -> bool {
        self.drops_by_policy || self.table == FIREWALLD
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

    /// Returns the output of `iptables -S`, if the chain may have the agent's accept rules.
    pub(crate) fn list_if_opened(&self, netfilter: &Netlink) -> io::Result<Option<String>> {
        let may_be_opened =
            self.is_iptables() && (self.is_legacy() || !our_rules(netfilter, self.family)?.is_empty());
        if !may_be_opened {
            return Ok(None);
        }
        run(self.program(), "-S", "").map(Some)
    }

    /// Returns whether a later listing can reveal a change of the chain. It cannot if the chain's size is unknown.
    pub(crate) fn shows_changes(&self) -> bool {
        self.size.is_some()
    }
}

impl fmt::Display for ForeignChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.table_family, self.table, self.chain)?;
        f.write_str(if self.drops_by_policy { " (policy drop)" } else { "" })
    }
}

/// Returns the chains of other programs that forwarded packets of one family pass, in stable order.
pub fn forward_chains(netfilter: &Netlink, family: IpFamily) -> Result<Vec<ForeignChain>, KernelError> {
    let mut chains = nftables_chains(netfilter, family, NF_INET_FORWARD)?;
    chains.extend(ForeignChain::find_legacy(family));
    chains.sort();
    Ok(chains)
}

/// Returns the chains of other programs that IPv4 packets to this node pass, in stable order.
pub fn input_chains(netfilter: &Netlink) -> Result<Vec<ForeignChain>, KernelError> {
    let mut chains = nftables_chains(netfilter, IpFamily::V4, NF_INET_LOCAL_IN)?;
    chains.extend(ForeignChain::find_legacy_input());
    chains.sort();
    Ok(chains)
}

fn nftables_chains(
    netfilter: &Netlink,
    family: IpFamily,
    hook: u32,
) -> Result<Vec<ForeignChain>, KernelError> {
    let mut chains = Vec::new();
    for table_family in [family.into(), TableFamily::Inet] {
        let all = nftables::list(netfilter, kind::CHAIN, table_family, &[])?;
        chains.extend(
            all.iter()
                .filter_map(|it| chain_of_hook(hook, family, table_family.name(), &it.attributes, &all)),
        );
    }
    Ok(chains)
}

/// Reads a chain from its attributes. `None` unless another program has attached it to the `wanted` hook.
fn chain_of_hook(
    wanted: u32,
    family: IpFamily,
    table_family: &'static str,
    list: &[u8],
    all_chains: &[Object],
) -> Option<ForeignChain> {
    let table = read_text(list, NFTA_CHAIN_TABLE)?;
    // The agent's other tables have names such as `weave_policy`.
    if read_number(attribute(list, NFTA_CHAIN_HOOK)?, NFTA_HOOK_HOOKNUM)? != wanted
        || table.split('_').next() == Some(TABLE)
    {
        return None;
    }
    let mut of_table = all_chains.iter().filter(|chain| chain.text(NFTA_CHAIN_TABLE) == table);
    let manager = if table == FIREWALLD {
        Some(Manager::Firewalld)
    } else if of_table.any(|chain| chain.name() == ufw_chain(family)) {
        Some(Manager::Ufw)
    } else {
        None
    };
    Some(ForeignChain {
        family,
        table_family,
        is_input: wanted == NF_INET_LOCAL_IN,
        manager,
        table,
        rules_hash: None,
        chain: read_text(list, NFTA_CHAIN_NAME)?,
        drops_by_policy: read_number(list, NFTA_CHAIN_POLICY) == Some(NF_DROP),
        size: read_number(list, NFTA_CHAIN_USE),
    })
}

fn read_number(list: &[u8], kind: u16) -> Option<u32> {
    attribute(list, kind)?.try_into().ok().map(u32::from_be_bytes)
}

fn read_text(list: &[u8], kind: u16) -> Option<String> {
    Some(String::from_utf8_lossy(attribute(list, kind)?).trim_end_matches('\0').to_owned())
}

/// Returns whether a container runtime or a network program writes this chain or table for itself. These change with each
/// container or Service, which must not cause a probe.
pub(crate) fn is_generated(name: &str) -> bool {
    const PREFIXES: [&str; 11] = [
        "DOCKER", "KUBE-", "kube-", "CNI-", "NETAVARK", "WEAVE", "FLANNEL", "cali-", "CILIUM", "LIBVIRT",
        "ts-",
    ];
    name != "DOCKER-USER" && PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Adds the accept rules to FORWARD of `iptables-nft` and `iptables-legacy`, if they have this chain. Returns the added
/// rules.
pub(crate) fn insert_accept_rules(
    netfilter: &Netlink,
    names: &Names,
    family: IpFamily,
    chains: &[ForeignChain],
) -> io::Result<Vec<String>> {
    let mut changed = Vec::new();
    if has_forward_chain(chains, TableFamily::from(family).name()) {
        let found = our_rules(netfilter, family)?;
        let missing = accept_rules(names, family)
            .filter(|(_, rule)| !found.iter().any(|found| rule.is_covered_by(found)));
        let mut batch = Batch::new();
        for (shown, rule) in missing {
            batch.insert_rule(&rule);
            changed.push(shown);
        }
        if !changed.is_empty() {
            netfilter.transaction(&batch.finish())?;
        }
    }
    if has_forward_chain(chains, legacy_program(family)) {
        changed.extend(accept_legacy(names, family)?);
    }
    Ok(changed)
}

fn has_forward_chain(chains: &[ForeignChain], table_family: &str) -> bool {
    chains.iter().any(|it| {
        it.table_family == table_family && it.table == IPTABLES_TABLE && it.chain == IPTABLES_FORWARD
    })
}

/// Returns the accept rules, each with its text, as `iptables-nft` 1.8.9 to 1.8.13 writes them. The agent adds them by
/// netlink, because iptables refuses to change a chain with rules that it does not understand.
fn accept_rules(names: &Names, family: IpFamily) -> impl Iterator<Item = (String, Object)> {
    accepted_devices(names).into_iter().map(move |devices| {
        let rule = devices.iter().fold(Rule::new(), |rule, device| device.add_to(rule));
        let object = rule.iptables_accept(COMMENT).object(family.into(), IPTABLES_TABLE, IPTABLES_FORWARD);
        (format!("{} -I FORWARD {} -j ACCEPT", nft_program(family), as_arguments(&devices)), object)
    })
}

/// A condition of iptables on the device by which a packet arrives (`-i`) or leaves (`-o`).
struct DeviceMatch {
    is_input: bool,
    is_negated: bool,
    /// The device's name. With a `+` at its end, it is the start of the name.
    pattern: String,
}

impl DeviceMatch {
    fn input(pattern: &str) -> Self {
        Self { is_input: true, is_negated: false, pattern: pattern.to_owned() }
    }

    fn output(pattern: &str) -> Self {
        Self { is_input: false, is_negated: false, pattern: pattern.to_owned() }
    }

    fn negated(self) -> Self {
        Self { is_negated: true, ..self }
    }

    /// Returns the condition as arguments of iptables.
    fn arguments(&self) -> String {
        let negation = if self.is_negated { "! " } else { "" };
        let option = if self.is_input { "-i" } else { "-o" };
        format!("{negation}{option} {}", self.pattern)
    }

    fn add_to(&self, rule: Rule) -> Rule {
        let field = if self.is_input { Field::INPUT_NAME } else { Field::OUTPUT_NAME };
        let name =
            self.pattern.strip_suffix('+').map_or_else(|| format!("{}\0", self.pattern), str::to_owned);
        if self.is_negated { rule.differs(field, name) } else { rule.equals(field, name) }
    }
}

fn as_arguments(devices: &[DeviceMatch]) -> String {
    devices.iter().map(DeviceMatch::arguments).collect::<Vec<_>>().join(" ")
}

/// Returns the conditions of each accept rule.
fn accepted_devices(names: &Names) -> [Vec<DeviceMatch>; 3] {
    let bridge = names.bridge;
    let ports = &format!("{}+", names.port_prefix);
    // The agent uses its second set of device names if Weave Net may have the usual ones.
    if !names.are_second() {
        return [
            vec![DeviceMatch::input(bridge)],
            vec![DeviceMatch::output(bridge)],
            vec![DeviceMatch::output(ports)],
        ];
    }
    // Weave Net's own rules and policies decide on the packets of its bridge.
    let old = USUAL.bridge;
    [
        vec![DeviceMatch::input(bridge), DeviceMatch::output(old).negated()],
        vec![DeviceMatch::input(old).negated(), DeviceMatch::output(bridge)],
        vec![DeviceMatch::input(old).negated(), DeviceMatch::output(ports)],
    ]
}

/// Returns the rules in FORWARD with the agent's comment.
fn our_rules(netfilter: &Netlink, family: IpFamily) -> io::Result<Vec<Object>> {
    let mut rules = nftables::list(netfilter, kind::RULE, family.into(), &[IPTABLES_TABLE, IPTABLES_FORWARD])
        .map_err(io::Error::other)?;
    rules.retain(|rule| rule.attributes.windows(COMMENT.len()).any(|bytes| bytes == COMMENT.as_bytes()));
    Ok(rules)
}

fn accept_legacy(names: &Names, family: IpFamily) -> io::Result<Vec<String>> {
    let program = legacy_program(family);
    let mut changed = Vec::new();
    for devices in accepted_devices(names) {
        let rule =
            format!("{IPTABLES_FORWARD} {} -m comment --comment {COMMENT} -j ACCEPT", as_arguments(&devices));
        let exists = run(program, "-C", &rule).is_ok();
        if !exists {
            run(program, "-I", &rule)?;
            changed.push(format!("{program} -I {rule}"));
        }
    }
    Ok(changed)
}

/// Returns whether FORWARD of `iptables-legacy` accepts all packets: by its policy, and with no rules but the agent's.
pub fn legacy_accepts_all(family: IpFamily) -> bool {
    let is_harmless = |line: &str| line == "-P FORWARD ACCEPT" || has_our_comment(line);
    run(legacy_program(family), "-S", IPTABLES_FORWARD).is_ok_and(|rules| rules.lines().all(is_harmless))
}

/// Returns whether a line of `iptables -S` is a rule of the agent.
pub(super) fn has_our_comment(line: &str) -> bool {
    line.split_whitespace().any(|word| word == COMMENT)
}

/// Removes the accept rules. Returns the removed rules, as text for the operator.
pub(crate) fn remove_accepts(netfilter: &Netlink) -> io::Result<Vec<String>> {
    Ok([remove_accepts_of(netfilter, IpFamily::V4)?, remove_accepts_of(netfilter, IpFamily::V6)?].concat())
}

fn remove_accepts_of(netfilter: &Netlink, family: IpFamily) -> io::Result<Vec<String>> {
    let program = legacy_program(family);
    let table_family = TableFamily::from(family).name();
    let mut changed = Vec::new();
    let rules = our_rules(netfilter, family)?;
    if !rules.is_empty() {
        let mut batch = Batch::new();
        for rule in &rules {
            batch.delete_rule(rule);
        }
        netfilter.transaction(&batch.finish())?;
        let count = rules.len();
        changed.push(format!("{count} rules with the comment {COMMENT} in {table_family} filter FORWARD"));
    }
    if iptables_legacy::has_filter_table(family) {
        // Without this program the agent has added no rules.
        let listed = run(program, "-S", IPTABLES_FORWARD).unwrap_or_default();
        for line in listed.lines().filter(|line| has_our_comment(line)) {
            let rule = line.trim_start_matches("-A ").trim_end();
            if run(program, "-D", rule).is_ok() {
                changed.push(format!("the rule {rule} of {program}"));
            }
        }
    }
    Ok(changed)
}

/// Runs a command of `iptables-legacy`, whose rules cannot be changed by netlink. Returns its output, or its error message.
fn run(program: &str, command: &str, arguments: &str) -> io::Result<String> {
    let mut process = Command::new(program);
    process.args(["-w", LOCK_TIMEOUT, command]).args(arguments.split_whitespace()).stdin(Stdio::null());
    let Output { status, stdout, stderr } = process.output()?;
    if !status.success() {
        return Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&stderr).trim_end())));
    }
    Ok(String::from_utf8_lossy(&stdout).trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use weave_proto::names::SECOND;

    use super::*;

    #[test]
    fn accept_rules_of_second_names_leave_out_the_bridge_of_weave_net() {
        let shown = |names| accepted_devices(names).map(|devices| as_arguments(&devices));
        assert_eq!(shown(&USUAL), ["-i weave", "-o weave", "-o vethwe+"]);
        assert_eq!(shown(&SECOND), ["-i weave2 ! -o weave", "! -i weave -o weave2", "! -i weave -o vethw2+"]);
    }
}
