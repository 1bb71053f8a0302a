//! Warns if a rule of DNAT takes the TCP port for control connections, as when a web server is published on
//! 443.
//!
//! The agent can still listen then, and open connections go on. A node without UDP is cut off only at its
//! next start.

mod rule;

use std::process::Command;
use std::time::Duration;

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
    loop {
        // The check is only advice, so a thread that fails counts as one that has found nothing.
        let current =
            spawn_blocking(|| generation(&Netlink::open_netfilter().ok()?).ok()).await.unwrap_or(None);
        // The generation counts the changes of nftables. The legacy iptables have no such number.
        let may_have_new_rules = current != checked_generation || has_legacy_nat();
        // A warning must also end when the node's addresses change.
        if may_have_new_rules || notes.has(ProblemKind::DivertedTcpPort) {
            checked_generation = current;
            let rule = spawn_blocking(move || find_rule(port, names)).await.unwrap_or(None);
            notes.set(ProblemKind::DivertedTcpPort, rule.map(|rule| warning(port, &rule)));
        }
        weave_os::tick::sleep(CHECK_INTERVAL).await;
    }
}

fn warning(port: u16, rule: &str) -> String {
    format!(
        "a rule of DNAT takes TCP port {port}, at which nodes without UDP connect: publish the service on another port or \
         node, or move --tcp-port and run `weave connect` on those nodes; the rule is {rule}"
    )
}

/// Returns whether `iptables-legacy` has a NAT table. The kernel creates it when a program first uses it.
fn has_legacy_nat() -> bool {
    // The file exists only while the module ip_tables is loaded.
    let tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
    tables.lines().any(|table| table == "nat")
}

/// Asks the tools with which an operator writes such rules. A node without one has no rules of it.
fn find_rule(port: u16, names: &Names) -> Option<String> {
    // After an error, only the rules for all destinations are found.
    let own_addresses = own::addresses(names).unwrap_or_default();
    let mut commands = vec![["iptables-save", "-t", "nat"], ["nft", "--terse", "list ruleset"]];
    if has_legacy_nat() {
        commands.push(["iptables-legacy-save", "-t", "nat"]);
    }

    for [program, arguments @ ..] in commands {
        let Ok(output) = Command::new(program).args(arguments).output() else { continue };
        let listing = String::from_utf8_lossy(&output.stdout);
        if let Some(rule) = listing.lines().find(|rule| diverts(rule, port, &own_addresses)) {
            return Some(rule.trim().to_owned());
        }
    }
    None
}
