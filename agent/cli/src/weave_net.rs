//! The options and commands of Weave Net that weave lacks. `weave launch` accepts the harmless options, and refuses the others with
//! the reason.

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, ArgMatches, Command};
use weave_settings::values::parse_lenient_switch;
use weave_settings::{IpallocInit, Settings};

/// What `weave launch` does if an option is set.
#[derive(Clone, Copy)]
enum Verdict {
    /// It starts: the option asks for what the agent does anyway.
    Accept,
    Warn,
    Refuse,
    /// It refuses if this returns true for the value, and warns otherwise.
    RefuseIf(fn(&str, &Settings) -> bool),
}

const NO_PROXY: &str = "there is no proxy for Docker's API; run `docker network create --driver weave --ipam-driver weave weave` \
    once, then `docker run --network weave $(weave dns-args) …`";

/// Options of `weave launch`, and why they have no effect. Those that end with `=` take a value, and the others are switches.
const OPTIONS: &[(&[&str], Verdict, &str)] = &[
    (&["no-rewrite-hosts", "no-detect-tls", "no-restart", "plugin"], Verdict::Accept, ""),
    (&["without-dns"], Verdict::Warn, "use --no-dns, or `weave attach --without-dns`"),
    (&["no-multicast-route"], Verdict::Warn, "containers get this route only with --multicast"),
    (
        &["name="],
        Verdict::RefuseIf(|_, settings| matches!(settings.ipam.init, IpallocInit::Seed(_))),
        "a peer's name follows from its key; use --nickname for the name in status and logs, and --ipalloc-init consensus=N",
    ),
    (
        &["ipalloc-default-subnet="],
        Verdict::RefuseIf(|subnet, settings| subnet.parse().ok() != Some(settings.network.range)),
        "all containers get addresses of the whole --ipalloc-range, and subnets do not isolate them",
    ),
    (
        &["weave-bridge="],
        Verdict::RefuseIf(|name, _| name != "weave"),
        "the name of the bridge cannot be chosen",
    ),
    (&["status-addr="], Verdict::Warn, "use --http-addr for the status and --metrics-addr for metrics"),
    (
        &["datapath=", "no-bridged-fastdp"],
        Verdict::Warn,
        "fastdp needs no Open vSwitch; --no-fastdp switches VXLAN off",
    ),
    (&["bufsz="], Verdict::Warn, "the agent captures no packets"),
    (&["pkt-debug"], Verdict::Warn, "use `weave trace` to follow a packet"),
    (&["profile="], Verdict::Warn, "use a profiler such as perf"),
    (&["min-protocol-version="], Verdict::Warn, "peers agree on the version themselves"),
    (
        &["host-root=", "proc-path="],
        Verdict::Warn,
        "use --machine-id and --proc-sys if the host's files are elsewhere",
    ),
    (
        &["docker-bridge=", "dns-listen-address="],
        Verdict::Warn,
        "DNS is at the address that `weave dns-args` prints",
    ),
    (&["dns-fallback-timeout="], Verdict::Warn, "each of the host's resolvers has two seconds"),
    (
        &["plugin-socket=", "plugin-mesh-socket="],
        Verdict::Warn,
        "`weave setup-cni` tells Docker where the drivers listen",
    ),
    (&["plugin-v2-multicast"], Verdict::Warn, "use --multicast"),
    (
        &["plugin-v2"],
        Verdict::Refuse,
        "the drivers are not for Docker's swarm mode; remove the option, and create a network on each node",
    ),
    (
        &[
            "hostname-from-label=",
            "hostname-match=",
            "hostname-replacement=",
            "rewrite-inspect",
            "no-default-ipalloc",
            "tls",
            "tlsverify",
            "tlscacert=",
            "tlscert=",
            "tlskey=",
        ],
        Verdict::Warn,
        NO_PROXY,
    ),
    (&["proxy", "H="], Verdict::Refuse, NO_PROXY),
    (&["awsvpc"], Verdict::Refuse, "this version has no AWS VPC mode; remove the option to use tunnels"),
    (&["db-prefix="], Verdict::Refuse, "use --data-dir"),
    (
        &["peer-discovery-url=", "advertise-address="],
        Verdict::Refuse,
        "name a peer, or use the command that `weave token` prints",
    ),
    (&["print-peer-name"], Verdict::Refuse, "use `weave report -f /name`"),
    (&["version"], Verdict::Refuse, "use `weave version`"),
];

/// Weave Net's commands, and its options of commands other than `launch`, that weave lacks. Each has advice on what to use.
const UNKNOWN_WORDS: [(&[&str], &str); 4] = [
    (&["rewrite-hosts", "add-host"], "weave does not change /etc/hosts; use `weave dns-add`"),
    (&["env", "config"], NO_PROXY),
    (&["run", "start", "restart"], "start the container as usual, then use `weave attach`"),
    (
        &["launch-router", "launch-proxy", "launch-plugin", "setup"],
        "use `weave launch`, which does all of it",
    ),
];

/// Adds the options to `weave launch`. Its help does not show them.
pub(super) fn with_options(command: Command) -> Command {
    let option = |word: &&'static str| {
        let name = word.trim_end_matches('=');
        let option = Arg::new(name).hide(true).action(ArgAction::Append);
        let option = if name == "H" { option.short('H') } else { option.long(name) };
        if word.ends_with('=') {
            return option;
        }
        option.num_args(0..=1).require_equals(true).default_missing_value("true")
    };
    command.mut_subcommand("launch", |launch| {
        launch.args(OPTIONS.iter().flat_map(|(words, ..)| *words).map(option))
    })
}

/// Returns a warning for each option of `weave launch` that has no effect.
///
/// # Errors
/// Returns the reason if the agent must not start without an option's effect.
pub(super) fn review(launch: &ArgMatches, settings: &Settings) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    for (words, verdict, reason) in OPTIONS {
        for word in *words {
            let name = word.trim_end_matches('=');
            let Some(value) = set_value(launch, word) else { continue };
            let option = format!("Weave Net's option {}{name}", if name == "H" { "-" } else { "--" });
            let is_refused = match verdict {
                Verdict::Accept => continue,
                Verdict::Warn => false,
                Verdict::Refuse => true,
                Verdict::RefuseIf(refuses) => refuses(value, settings),
            };
            if is_refused {
                return Err(format!("{option} is not supported: {reason}"));
            }
            warnings.push(format!("{option} has no effect: {reason}"));
        }
    }
    Ok(warnings)
}

/// Returns the last value of an option of [`OPTIONS`]. `None` if it is missing or empty, or a switch that is off.
fn set_value<'a>(launch: &'a ArgMatches, word: &str) -> Option<&'a str> {
    let value = launch.get_many::<String>(word.trim_end_matches('='))?.next_back()?.trim();
    let is_switch = !word.ends_with('=');
    let is_off = is_switch && parse_lenient_switch(value) == Ok(false);
    (!value.is_empty() && !is_off).then_some(value)
}

/// Returns what to use instead of an unknown command or option.
pub(super) fn note(error: &clap::Error) -> Option<&'static str> {
    let named = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.split('=').next(),
        Some(_) | None => None,
    };
    let word = named(ContextKind::InvalidArg).or_else(|| named(ContextKind::InvalidSubcommand))?;
    let word = word.trim_start_matches('-');
    UNKNOWN_WORDS.iter().find(|(words, _)| words.contains(&word)).map(|(_, note)| *note)
}
