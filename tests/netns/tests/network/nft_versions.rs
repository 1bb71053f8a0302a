//! Other programs on a node may use another version of nft than the agent. `fetch-nft.sh` provides three of them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use weave_netns::ns::Netns;
use weave_netns::settings::Settings;
use weave_netns::{AgentOptions, Lab, command, eventually, probe, run_in_lab};

/// Debian suites, the oldest nft first.
pub(crate) const SUITES: [&str; 3] = ["bookworm", "trixie", "sid"];
/// Rules of the agent's tables that every version must list.
const RULES: [&str; 4] = [
    "iifname . @ll,0,112 . @nh,96,32 @frames accept",
    "udp dport 6784 ip daddr @peers4 notrack accept",
    "iifname vmap @origins",
    "\"weave\" : goto from_bridge",
];
/// A table with the types of sets and maps that firewalls and kube-proxy use.
const OTHER_TABLE: &str = "table inet other {
    set plain { type ipv4_addr; elements = { 192.0.2.1 } }
    set ranges { type inet_service; flags interval; elements = { 1-9, 20-29 } }
    set typed { typeof ip saddr . tcp dport; flags dynamic, timeout; }
    map verdicts { typeof ip daddr . meta l4proto . th dport : verdict; elements = { 192.0.2.1 . tcp . 80 : accept } }
    chain forward { type filter hook forward priority 0; ip saddr @plain tcp dport { 80, 443 } counter; }
}";

pub(crate) fn program(suite: &str) -> Result<PathBuf> {
    let program = Settings::read()?.cache.join("weave-nft").join(suite).join("nft");
    ensure!(program.is_file(), "{} is missing: run tests/netns/fetch-nft.sh", program.display());
    Ok(program)
}

fn list(node: &Netns, program: &Path, what: &str) -> Result<String> {
    node.succeed(command::words(program, ["list"].into_iter().chain(what.split(' '))), "")
}

#[test]
#[ignore = "needs other versions of nft: make test-system"]
fn all_nft_versions_can_list_and_load_the_agents_tables() {
    list_and_load(&[]);
}

#[test]
#[ignore = "needs other versions of nft: make test-system"]
fn all_nft_versions_can_list_and_load_the_tables_with_ipv6() {
    list_and_load(&["--ipv6-prefix=auto"]);
}

fn list_and_load(flags: &[&str]) {
    run_in_lab(|lab: &Lab| {
        let host = lab.host("a")?;
        let node: Arc<Netns> = host.ns()?;
        let newest = program(SUITES[2])?;
        node.succeed(command::words(&newest, ["-f", "-"]), OTHER_TABLE)?;
        host.launch(&AgentOptions::founder(1, &[]).flags(flags))?;
        host.wait_ready()?;
        let (one, two) = (host.pod("one")?, host.pod("two")?);
        let _server = two.serve()?;
        eventually("the pods connect", || probe::reach(one.ns(), two.service(), "two").map(drop))?;
        let mut output = Vec::new();
        for suite in SUITES {
            let program = program(suite)?;
            let mut tables = String::new();
            for family in ["inet", "bridge"] {
                tables += &list(&node, &program, &format!("table {family} weave"))
                    .with_context(|| format!("nft of {suite}"))?;
            }
            for text in RULES.into_iter().chain([one.address().to_string().as_str()]) {
                ensure!(tables.contains(text), "nft of {suite} does not show `{text}`:\n{tables}");
            }
            output.push((suite, program, tables));
        }
        // The oldest version crashes when it reads this table.
        node.succeed(command::words(&newest, ["delete", "table", "inet", "other"]), "")?;
        for (suite, program, tables) in output {
            // Some nodes save the output of nft and load it at their next start.
            node.succeed(command::words(&program, ["-c", "-f", "-"]), &tables)
                .with_context(|| format!("nft of {suite} cannot load its own output"))?;
        }
        Ok(())
    });
}
