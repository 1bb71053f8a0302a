//! Warns if a rule of DNAT takes the TCP port for control connections, as when a web server is published on
//! 443.
//!
//! The agent can still listen then, and open connections go on. A node without UDP is cut off only at its
//! next start.

mod rule;

use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use anyhow::Result;
use tokio::task::spawn_blocking;
use weave_kernel::Netlink;
use weave_kernel::nftables::generation;
use weave_node::net::own;
use weave_proto::Names;
use weave_reporting::notes::{Notes, ProblemKind};

use self::rule::diverts;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the warning up to date. Never returns.
pub async fn watch(port: u16, names: &'static Names, notes: Notes) {
    let mut checked_generation = None;
    let mut is_diverted = false;
    loop {
        let has_new_generation = match read_generation().await {
            Ok(current) => {
                let last = checked_generation.replace(current);
                last != Some(current)
            }
            // The next successful reading finds the changes since the last one.
            Err(error) => {
                tracing::debug!(%error, "cannot read the generation of nftables");
                false
            }
        };
        // The legacy iptables have no generation.
        let may_have_new_rules = has_new_generation || has_legacy_nat();
        // A warning must also end when the node's addresses change.
        if may_have_new_rules || is_diverted {
            match spawn_blocking(move || find_rule(port, names)).await {
                Ok(rule) => {
                    is_diverted = rule.is_some();
                    notes.set(ProblemKind::DivertedTcpPort, rule.map(|rule| warning(port, &rule)));
                }
                Err(error) => tracing::debug!(%error, "the search for DNAT rules has not finished"),
            }
        }
        weave_os::tick::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the number with which the kernel counts the changes of nftables.
async fn read_generation() -> Result<u32> {
    Ok(spawn_blocking(|| generation(&Netlink::open_netfilter()?)).await??)
}

fn warning(port: u16, rule: &str) -> String {
    format!(
        "a rule of DNAT takes TCP port {port}, at which nodes without UDP connect: publish the service on another port or \
         node, or move --tcp-port and run `weave connect` on those nodes; the rule is {rule}"
    )
}

/// Returns whether `iptables-legacy` has a NAT table. The kernel creates it when a program first uses it.
fn has_legacy_nat() -> bool {
    match fs::read_to_string("/proc/thread-self/net/ip_tables_names") {
        Ok(tables) => tables.lines().any(|table| table == "nat"),
        // The file exists only while the module ip_tables is loaded.
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => {
            tracing::debug!(%error, "cannot list the tables of iptables-legacy");
            false
        }
    }
}

/// Returns the first rule that takes the port. Asks the tools with which an operator writes such rules.
fn find_rule(port: u16, names: &Names) -> Option<String> {
    let own_addresses = own::addresses(names).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot list the node's addresses; checking only rules for all destinations");
        Vec::new()
    });
    let mut commands = vec![["iptables-save", "-t", "nat"], ["nft", "--terse", "list ruleset"]];
    if has_legacy_nat() {
        commands.push(["iptables-legacy-save", "-t", "nat"]);
    }

    for [program, arguments @ ..] in commands {
        let output = match Command::new(program).args(arguments).output() {
            Ok(output) => output,
            // A tool that is not installed has written no rules.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => {
                tracing::debug!(program, %error, "cannot list the NAT rules");
                continue;
            }
        };
        if !output.status.success() {
            tracing::debug!(program, status = %output.status, "the list of NAT rules may be incomplete");
        }
        let listing = String::from_utf8_lossy(&output.stdout);
        if let Some(rule) = listing.lines().find(|rule| diverts(rule, port, &own_addresses)) {
            return Some(rule.trim().to_owned());
        }
    }
    None
}
