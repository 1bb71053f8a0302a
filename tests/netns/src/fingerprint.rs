//! A node's network state as a set of lines, to compare it before and after a test.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::host::Host;
use crate::wait::{eventually, throughout};

/// Commands that print the state without counters.
const COMMANDS: [&str; 8] = [
    "ip -br addr",
    "ip -o -d link show type vxlan",
    "ip route show table all",
    "ip rule",
    "ip neigh show nud permanent",
    "bridge fdb show",
    "bridge -o -d link",
    "nft -s list ruleset",
];

const SYSCTLS: [&str; 4] = [
    "net.ipv4.ip_forward",
    "net.ipv4.conf.all.rp_filter",
    "net.ipv4.conf.default.rp_filter",
    "net.bridge.bridge-nf-call-iptables",
];

impl Host {
    /// Returns the node's links, addresses, routes, neighbours, FDB entries, nftables rules and sysctls, without counters
    /// and indexes.
    pub fn fingerprint(&self) -> Result<BTreeSet<String>> {
        let (node, mut lines) = (self.ns()?, BTreeSet::new());
        for command in COMMANDS {
            let mut section = String::new();
            for line in node.run(command)?.lines() {
                // An nftables rule belongs to its chain.
                if ["table ", "chain ", "set ", "map "].iter().any(|start| line.trim().starts_with(start)) {
                    section = line.trim().to_owned();
                }
                // The counters of the flow log come and go with the traffic.
                if section.starts_with("set flow_") && line.trim() != section {
                    continue;
                }
                if let Some(line) = normalize(line) {
                    lines.insert(format!("{command}: {section} | {line}"));
                }
            }
        }
        for sysctl in SYSCTLS {
            lines.insert(format!("{sysctl} = {}", node.read_sysctl(sysctl)?));
        }
        Ok(lines)
    }

    /// Waits until the node's fingerprint is `expected`.
    pub fn wait_fingerprint(&self, expected: &BTreeSet<String>) -> Result<()> {
        eventually(&format!("{} has its earlier network state", self.name()), || {
            let now = self.fingerprint()?;
            ensure!(now == *expected, "{}", difference(expected, &now));
            Ok(())
        })
    }

    /// Waits until the node's fingerprint has not changed for a second, and returns it.
    pub fn wait_unchanged(&self) -> Result<BTreeSet<String>> {
        const QUIET_PERIOD: Duration = Duration::from_secs(1);
        eventually(&format!("the network state of {} is stable", self.name()), || {
            let before = self.fingerprint()?;
            throughout(QUIET_PERIOD, "nothing changes", || {
                let now = self.fingerprint()?;
                ensure!(now == before, "{}", difference(&before, &now));
                Ok(())
            })?;
            Ok(before)
        })
    }
}

/// Returns a line without interface indexes. `None` for entries that the kernel adds and removes by itself with a delay:
/// those of multicast groups and link-local addresses.
fn normalize(line: &str) -> Option<String> {
    let kernel_entries = ["33:33:", "01:00:5e:", "fe80::", "ff00::", "proto kernel"];
    // `ip -br addr` prints all addresses of a link in one line.
    let has_address = line.contains("inet") || line.contains("/32 fe80::");
    if kernel_entries.iter().any(|mark| line.contains(mark)) && !has_address {
        return None;
    }
    // nft lists the elements of some sets in the order in which they were added.
    let line = line.trim().trim_start_matches("elements = {").trim_end_matches([',', '}']);
    let words = line.split_whitespace().map(|word| word.split_once("@if").map_or(word, |(name, _)| name));
    // A TUN device is in state UNKNOWN until its reader has been detached once.
    let words = words.map(|word| if word == "UNKNOWN" { "UP" } else { word });
    let mut words: Vec<_> = words.filter(|word| !word.starts_with("fe80:")).collect();
    if words.first().is_some_and(|word| is_index(word)) {
        words.remove(0);
    }
    Some(words.join(" ")).filter(|line| !line.is_empty())
}

/// Returns whether a word is a link's number as `ip` prints it, for example `12:`.
fn is_index(word: &str) -> bool {
    word.strip_suffix(':').is_some_and(|number| number.chars().all(|letter| letter.is_ascii_digit()))
}

/// Returns the lines that only one of two fingerprints contains, marked with `-` and `+`.
pub fn difference(before: &BTreeSet<String>, after: &BTreeSet<String>) -> String {
    let removed = before.difference(after).map(|line| format!("- {line}"));
    let added = after.difference(before).map(|line| format!("+ {line}"));
    removed.chain(added).collect::<Vec<_>>().join("\n")
}
