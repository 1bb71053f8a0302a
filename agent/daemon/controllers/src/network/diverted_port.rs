//! Warns if a rule of DNAT takes the TCP port for control connections, as when a web server is published on 443.
//!
//! The agent can still listen then, and open connections go on. A node without UDP is cut off only at its next start.

use std::process::Command;
use std::time::Duration;

use tokio::task::spawn_blocking;
use weave_kernel::Netlink;
use weave_kernel::nftables::generation;
use weave_reporting::notes::{Notes, ProblemKind};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the warning up to date. Never returns.
pub async fn watch(port: u16, notes: Notes) {
    let mut checked_generation = None;
    loop {
        let current =
            spawn_blocking(|| generation(&Netlink::open_netfilter().ok()?).ok()).await.unwrap_or_default();
        // The legacy iptables have no generation, and the warning must end with their rule, too.
        if current != checked_generation || notes.has(ProblemKind::DivertedTcpPort) {
            checked_generation = current;
            let rule = spawn_blocking(move || find_rule(port)).await.unwrap_or_default();
            let warning = rule.map(|rule| {
                format!(
                    "a rule of DNAT takes TCP port {port}, at which nodes without UDP connect: publish the service on another port or \
                     node, or move --tcp-port and run `weave connect` on those nodes; the rule is {rule}"
                )
            });
            notes.set(ProblemKind::DivertedTcpPort, warning);
        }
        weave_os::tick::sleep(CHECK_INTERVAL).await;
    }
}

/// Asks the tools with which an operator writes such rules. A node without one has no rules of it.
fn find_rule(port: u16) -> Option<String> {
    for [program, arguments @ ..] in [["iptables-save", "-t", "nat"], ["nft", "--terse", "list ruleset"]] {
        let Ok(output) = Command::new(program).args(arguments).output() else { continue };
        if let Some(rule) = String::from_utf8_lossy(&output.stdout).lines().find(|rule| diverts(rule, port)) {
            return Some(rule.trim().to_owned());
        }
    }
    None
}

/// Leaves out rules for certain addresses, which is how two services share one port.
fn diverts(rule: &str, port: u16) -> bool {
    let words = Vec::from_iter(rule.split([' ', '\t', ',']).filter(|word| !word.is_empty()));
    let has_any = |wanted: &[&str]| words.iter().any(|word| wanted.contains(word));
    let after_keyword =
        words.iter().skip_while(|word| !["dport", "--dport", "--dports"].contains(word)).skip(1);
    let mut ports = after_keyword.filter(|&&word| word != "{").map_while(|word| word.parse::<u16>().ok());
    has_any(&["tcp"])
        && has_any(&["dnat", "DNAT"])
        && !has_any(&["-d", "daddr", "OUTPUT"])
        && ports.any(|it| it == port)
}

#[cfg(test)]
mod tests {
    use super::diverts;

    #[test]
    fn only_dnat_of_the_port_at_all_addresses_diverts() {
        for (rule, expected) in [
            ("-A PREROUTING -i eth0 -p tcp -m tcp --dport 443 -j DNAT --to-destination 10.32.0.2", true),
            ("\t\ttcp dport { 80, 443 } dnat to 10.32.0.2", true),
            ("tcp dport 8443 dnat to 10.32.0.2:443", false),
            ("ip daddr 192.0.2.9 tcp dport 443 dnat to 10.32.0.2", false),
            ("udp dport 443 dnat to 10.32.0.2", false),
            ("tcp dport 443 accept", false),
        ] {
            assert_eq!(diverts(rule, 443), expected, "{rule}");
        }
    }
}
