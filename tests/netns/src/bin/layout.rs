//! `make layout`: runs agents under callgrind, and writes the linker script with the functions that have not run.
//!
//! The script has the shortest prefixes of their symbols, without hashes. So it stays useful while the code changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::lab::others;
use weave_netns::settings::Settings;
use weave_netns::wait::pause;
use weave_netns::{AgentOptions, Host, Lab, command, eventually, probe};

/// A prefix is listed if its functions have at least so many bytes.
const MIN_BYTES: u64 = 256;
/// Sorting and maps take other functions for more than a few pods.
const IDLE_PODS: usize = 30;
/// Long enough for an agent under callgrind.
const TIMEOUT: Duration = Duration::from_secs(90);
/// All periodic work of an agent runs in this time.
const IDLE_TIME: Duration = Duration::from_secs(65);

#[derive(Default)]
struct Function<'a> {
    symbols: Vec<&'a str>,
    bytes: u64,
}

fn main() -> Result<()> {
    let file = std::env::args().nth(1).context("usage: layout FILE")?;
    let settings = Settings::read()?;
    let profile = profile_agents(&Lab::new(&settings)?)?;
    let mut used: BTreeSet<_> = profile.lines().filter_map(|line| line.strip_prefix("fn=")).collect();
    ensure!(
        used.iter().any(|symbol| symbol.starts_with("_ZN11weave_agent")),
        "the profile has no symbols of the agent"
    );
    let mut nm = command::line("nm --defined-only --portability --radix=d");
    nm.arg(settings.binary("weave")?);
    let symbols = command::succeed(nm, "")?;
    let functions = functions_by_address(&symbols);
    // The compiler merges equal functions, and callgrind reports only one of their symbols.
    for function in functions.values() {
        if function.symbols.iter().any(|symbol| used.contains(symbol)) {
            used.extend(&function.symbols);
        }
    }
    let mut sizes = BTreeMap::<&str, u64>::new();
    for function in functions.values() {
        for prefix in function.symbols.iter().filter_map(|symbol| unused_prefix(symbol, &used)) {
            *sizes.entry(prefix).or_default() += function.bytes;
        }
    }
    sizes.retain(|_, bytes| *bytes >= MIN_BYTES);
    let patterns: String =
        sizes.keys().map(|prefix| format!("*(.text.{prefix}* .text.unlikely.{prefix}*)\n")).collect();
    let script = format!(
        "/* Functions that an ordinary agent does not run. `make layout` writes this file, and build.rs explains it. */\n\
         SECTIONS {{ .text.rare : {{\n{patterns}}} }} INSERT AFTER .text;\n"
    );
    std::fs::write(&file, script).with_context(|| format!("writing {file}"))
}

/// Reads the output of `nm`.
fn functions_by_address(symbols: &str) -> BTreeMap<&str, Function<'_>> {
    let mut functions = BTreeMap::<_, Function<'_>>::new();
    for line in symbols.lines() {
        if let [symbol, "t" | "T", address, size] = line.split_whitespace().collect::<Vec<_>>()[..] {
            let function = functions.entry(address).or_default();
            function.symbols.push(symbol);
            function.bytes = size.parse().unwrap_or(0);
        }
    }
    functions
}

/// Returns the profiles of three agents that form a mesh, and have pods with traffic. Each has its own role in the mesh.
fn profile_agents(lab: &Lab) -> Result<String> {
    let hosts = [lab.host("a")?, lab.host("b")?, lab.host("c")?];
    let file = |name: &str| lab.scratch().join(format!("{name}.callgrind"));
    for host in &hosts {
        let output = format!("--callgrind-out-file={}", file(host.name()).display());
        let wrapper = [
            "valgrind",
            "--tool=callgrind",
            "--fair-sched=yes",
            "--demangle=no",
            "--compress-strings=no",
            &output,
        ];
        let wrapper = wrapper.map(str::to_owned).into();
        host.launch(&AgentOptions { wrapper, ..AgentOptions::founder(3, &others(&hosts, host)) })?;
    }
    eventually(TIMEOUT, "the agents are ready", || hosts.iter().try_for_each(|host| host.wait_ready()))?;
    let (client, server) = (hosts[0].pod("client")?, hosts[1].pod("server")?);
    let _serves = server.serve()?;
    let _idle =
        (0..IDLE_PODS).map(|number| hosts[0].pod(&format!("p{number}"))).collect::<Result<Vec<_>>>()?;
    pause(IDLE_TIME);
    probe::transfer(client.ns(), server.service(), 64 << 20)?;
    client.detach(&hosts[0])?;
    let stop = |host: &Arc<Host>| {
        host.stop_agent()?;
        Ok(std::fs::read_to_string(file(host.name()))?)
    };
    hosts.iter().map(stop).collect()
}

/// Returns the fewest first words of a symbol with which no used symbol starts.
fn unused_prefix<'a>(symbol: &'a str, used: &BTreeSet<&str>) -> Option<&'a str> {
    // The symbols of the standard library have a hash in front. Those of other crates end with one.
    if symbol.starts_with("_R") {
        return None;
    }
    let name = symbol.rsplit_once("17h").map_or(symbol, |(name, _hash)| name);
    let is_letter = |at: usize| name.as_bytes().get(at).is_some_and(u8::is_ascii_lowercase);
    let mut prefixes =
        (0..name.len()).filter(|&at| is_letter(at) && !is_letter(at + 1)).map(|at| &name[..=at]);
    prefixes.find(|&prefix| used.range(prefix..).next().is_none_or(|next| !next.starts_with(prefix)))
}
