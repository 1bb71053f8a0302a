//! The checks of `weave doctor` for the kernel's features. Its version says little, because distributions
//! backport features.
//!
//! A feature is tested by a request that changes nothing. The kernel loads modules for it as it does for the
//! agent.

mod probes;

use std::io;
use std::net::Ipv4Addr;

use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::io::Errno;
use weave_kernel::nftables::check_batch;
use weave_kernel::{Netlink, conntrack, errno};
use weave_nftables::{Batch, Field, KeyField, Rule, Set, SourcePorts, Table, TableFamily, packet_path};
use weave_node::net;

use self::probes::{PROBE_NAME, batch_for, empty_table, try_field, try_hook, try_rule, try_with_counter};
use super::{Finding, Node, Severity, or_ok};
use crate::optional_files::read;

const CHECK: &str = "kernel";

pub(super) fn features(node: &Node) -> Vec<Finding> {
    let devices = match net::missing_devices() {
        Ok(devices) => devices,
        Err(error) => return vec![Finding::from_error(CHECK, error.to_string())],
    };
    let mut found: Vec<_> = devices
        .into_iter()
        .map(|kind| missing(kind, format!("there are no {kind} devices, so no pod gets a network")))
        .collect();
    for Feature { if_missing, probe } in required_features(node).into_iter().chain(optional_features()) {
        found.extend(judge_probe(probe, if_missing));
    }
    found.extend(missing_recent_features(check_batch));
    // A missing permission makes all probes fail alike.
    found.dedup();

    let release = match read(&node.root.join("proc/sys/kernel/osrelease")) {
        Ok(Some(release)) => release,
        // The version only completes the text, and no finding depends on it.
        Ok(None) => String::new(),
        Err(error) => format!("of unknown version: {error}"),
    };
    let text = format!("it has the devices and firewall features that the agent uses (Linux {release})");
    or_ok(found, CHECK, text)
}

/// Returns `if_missing` with the error if the kernel has refused a probe, and `None` if it has accepted it.
///
/// A lack of permissions or resources says nothing about the feature, and gets a warning of its own.
fn judge_probe(probe: io::Result<()>, if_missing: Finding) -> Option<Finding> {
    let error = probe.err()?;
    let finding = match errno(&error) {
        Some(Errno::PERM | Errno::ACCESS | Errno::NOMEM | Errno::NOBUFS | Errno::MFILE | Errno::NFILE) => {
            Finding::from_error(CHECK, format!("cannot test the kernel's firewall features: {error}"))
        }
        // The error for a missing feature depends on the feature, and on the kernel's version.
        _ => Finding { text: format!("{} ({error})", if_missing.text), ..if_missing },
    };
    Some(finding)
}

/// A feature of the kernel, with the result of a request that needs it.
struct Feature {
    if_missing: Finding,
    probe: io::Result<()>,
}

impl Feature {
    fn required(modules: &str, purpose: &str, probe: io::Result<()>) -> Self {
        let text = format!("nftables cannot {purpose}, so no pod gets a network");
        Self { if_missing: missing(modules, text), probe }
    }

    fn optional(modules: &str, effect_if_missing: &str, probe: io::Result<()>) -> Self {
        let if_missing =
            Finding { severity: Severity::Warning, ..missing(modules, effect_if_missing.to_owned()) };
        Self { if_missing, probe }
    }
}

/// Probes the features of the agent's tables. It writes them in one transaction, so it needs all of these.
fn required_features(node: &Node) -> Vec<Feature> {
    use TableFamily::{Bridge, Inet};

    let filter = packet_path::GUARD.hook;
    let nat = packet_path::MASQUERADE.hook;
    let from_port = Rule::new().has_prefix(Field::INPUT_NAME, node.names.port_prefix);
    let source_nat = Rule::new().source_nat(Ipv4Addr::LOCALHOST.into());
    let masquerade = Rule::new().masquerade(SourcePorts::Keep);
    vec![
        Feature::required("nf_tables", "filter packets (family inet)", try_hook(Inet, filter)),
        Feature::required("nf_tables", "guard the pods' ports (family bridge)", try_hook(Bridge, filter)),
        Feature::required("nft_meta_bridge", "recognize the pods' ports", try_rule(Bridge, from_port)),
        Feature::required(
            "nft_fib_inet",
            "recognize VXLAN packets for this node",
            try_field(Field::DESTINATION_TYPE),
        ),
        // Since Linux 6.2, the next two modules are part of nf_tables.
        Feature::required("nft_counter", "count packets", try_with_counter(Rule::new().accept())),
        Feature::required(
            "nft_objref",
            "count dropped packets by reason",
            try_with_counter(Rule::new().count(PROBE_NAME)),
        ),
        Feature::required("nft_ct", "track connections", try_field(Field::CONNECTION_STATE)),
        Feature::required("nft_chain_nat", "translate addresses", try_hook(Inet, nat)),
        Feature::required("nft_nat", "translate the addresses of clients", try_rule(Inet, source_nat)),
        Feature::required("nft_masq", "masquerade packets to other networks", try_rule(Inet, masquerade)),
    ]
}

/// Returns a finding for each recent feature of nftables that `check` refuses. No module adds these.
pub(super) fn missing_recent_features(check: impl Fn(Batch) -> io::Result<()>) -> Vec<Finding> {
    const REMEDY: &str = "install a newer kernel. Linux 5.15 has this feature";
    let empty = empty_table(TableFamily::Inet);
    // If even an empty table fails, so do the probes of `required_features`, which report the error.
    if check(batch_for(&empty)).is_err() {
        return Vec::new();
    }
    let mut found = Vec::new();

    let set = Set { has_ranges: true, ..Set::new(PROBE_NAME, vec![KeyField::Ipv4, KeyField::Port]) };
    let probe = check(batch_for(&Table { sets: vec![set], ..empty_table(TableFamily::Inet) }));
    let text = "nftables has no sets with ranges in several fields, so the agent's rules are refused";
    found.extend(judge_probe(probe, Finding::problem(CHECK, text, REMEDY)));

    let mut owned = Batch::new();
    owned.create_owned_table(&empty);
    let text = "nftables has no tables with an owner, so `weave trace` cannot name the rule that drops a \
                packet. Such a kernel may also refuse other rules of the agent";
    found.extend(judge_probe(check(owned), Finding::warning(CHECK, text, REMEDY)));
    found
}

/// Probes the features without which pods still get a network.
fn optional_features() -> Vec<Feature> {
    vec![
        Feature::optional(
            "nf_conntrack_netlink",
            "connections cannot be listed, so they survive the removal of their pod and a network policy that forbids them",
            Netlink::open(NETLINK_NETFILTER).and_then(|netfilter| conntrack::probe(&netfilter)),
        ),
        Feature::optional(
            "nft_limit",
            "`weave trace` cannot name the firewall rule that drops a packet",
            try_rule(TableFamily::Ipv4, Rule::new().trace(1)),
        ),
    ]
}

/// Returns the problem of a missing feature. `modules` are those that provide it, separated by spaces.
fn missing(modules: &str, text: String) -> Finding {
    let remedy = format!(
        "run `modprobe -a {modules}`. If that does not help, install further modules (Ubuntu: linux-modules-extra, RHEL: kernel-modules-extra) or another kernel"
    );
    Finding::problem(CHECK, text, remedy)
}
