//! The options and commands of Weave Net that weave lacks. `weave launch` accepts the harmless options, and
//! refuses the others with the reason.

use std::fmt;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, ArgMatches, Command};
use weave_settings::values::parse_lenient_switch;
use weave_settings::{IpallocInit, Settings};

use self::LegacyOption::{Short, Switch, Valued};
use crate::error::{CommandError, CommandResult};

/// An option of Weave Net, by its name without hyphens.
#[derive(Clone, Copy)]
enum LegacyOption {
    Switch(&'static str),
    Valued(&'static str),
    /// An option with a value that has one letter and one hyphen.
    Short {
        letter: char,
        id: &'static str,
    },
}

impl LegacyOption {
    /// Returns the ID under which clap has the option's values.
    const fn id(self) -> &'static str {
        let (Switch(id) | Valued(id) | Short { id, .. }) = self;
        id
    }

    fn to_arg(self) -> Arg {
        let arg = Arg::new(self.id()).hide(true).action(ArgAction::Append);
        match self {
            Switch(name) => arg.long(name).num_args(0..=1).require_equals(true).default_missing_value("true"),
            Valued(name) => arg.long(name),
            Short { letter, .. } => arg.short(letter),
        }
    }

    /// Returns the option's last value. `None` if it is missing or empty, or a switch that is off.
    fn value_in(self, launch: &ArgMatches) -> Option<&str> {
        let value = launch.get_many::<String>(self.id())?.next_back()?.trim();
        let is_off = matches!(self, Switch(_)) && parse_lenient_switch(value) == Ok(false);
        if value.is_empty() || is_off { None } else { Some(value) }
    }
}

/// Writes the option as the operator types it.
impl fmt::Display for LegacyOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Switch(name) | Valued(name) => write!(f, "--{name}"),
            Short { letter, .. } => write!(f, "-{letter}"),
        }
    }
}

/// Options that lack their effect for the same reason.
struct OptionGroup {
    options: &'static [LegacyOption],
    verdict: Verdict,
    reason: &'static str,
}

impl OptionGroup {
    const fn new(options: &'static [LegacyOption], verdict: Verdict, reason: &'static str) -> Self {
        Self { options, verdict, reason }
    }
}

/// What `weave launch` does if an option is set.
#[derive(Clone, Copy)]
enum Verdict {
    Warn,
    Refuse,
    /// It refuses if this returns true for the value, and warns otherwise.
    RefuseIf(fn(&str, &Settings) -> bool),
}

const DOCKER_PROXY_ADVICE: &str = "there is no proxy for Docker's API; run `docker network create --driver weave --ipam-driver weave weave` \
    once, then `docker run --network weave $(weave dns-args) …`";

/// Options that ask for what the agent does anyway.
const HARMLESS_OPTIONS: &[LegacyOption] =
    &[Switch("no-rewrite-hosts"), Switch("no-detect-tls"), Switch("no-restart"), Switch("plugin")];

/// The other options of `weave launch`, and why they have no effect.
const OPTIONS: &[OptionGroup] = &[
    OptionGroup::new(
        &[Switch("without-dns")],
        Verdict::Warn,
        "use --no-dns, or `weave attach --without-dns`",
    ),
    OptionGroup::new(
        &[Switch("no-multicast-route")],
        Verdict::Warn,
        "containers get this route only with --multicast",
    ),
    OptionGroup::new(
        &[Valued("name")],
        // A seed lists peers by their names, and this peer would not get the name that is listed.
        Verdict::RefuseIf(|_, settings| matches!(settings.ipam.init, IpallocInit::Seed(_))),
        "a peer's name follows from its key; use --nickname for the name in status and logs, and --ipalloc-init consensus=N",
    ),
    OptionGroup::new(
        &[Valued("ipalloc-default-subnet")],
        Verdict::RefuseIf(|subnet, settings| subnet.parse().ok() != Some(settings.network.range)),
        "all containers get addresses of the whole --ipalloc-range, and subnets do not isolate them",
    ),
    OptionGroup::new(
        &[Valued("weave-bridge")],
        Verdict::RefuseIf(|name, _| name != "weave"),
        "the name of the bridge cannot be chosen",
    ),
    OptionGroup::new(
        &[Valued("status-addr")],
        Verdict::Warn,
        "use --http-addr for the status and --metrics-addr for metrics",
    ),
    OptionGroup::new(
        &[Valued("datapath"), Switch("no-bridged-fastdp")],
        Verdict::Warn,
        "fastdp needs no Open vSwitch; --no-fastdp switches VXLAN off",
    ),
    OptionGroup::new(&[Valued("bufsz")], Verdict::Warn, "the agent captures no packets"),
    OptionGroup::new(&[Switch("pkt-debug")], Verdict::Warn, "use `weave trace` to follow a packet"),
    OptionGroup::new(&[Valued("profile")], Verdict::Warn, "use a profiler such as perf"),
    OptionGroup::new(
        &[Valued("min-protocol-version")],
        Verdict::Warn,
        "peers agree on the version themselves",
    ),
    OptionGroup::new(
        &[Valued("host-root"), Valued("proc-path")],
        Verdict::Warn,
        "use --machine-id and --proc-sys if the host's files are elsewhere",
    ),
    OptionGroup::new(
        &[Valued("docker-bridge"), Valued("dns-listen-address")],
        Verdict::Warn,
        "DNS is at the address that `weave dns-args` prints",
    ),
    OptionGroup::new(
        &[Valued("dns-fallback-timeout")],
        Verdict::Warn,
        "each of the host's resolvers has two seconds",
    ),
    OptionGroup::new(
        &[Valued("plugin-socket"), Valued("plugin-mesh-socket")],
        Verdict::Warn,
        "`weave setup-cni` tells Docker where the drivers listen",
    ),
    OptionGroup::new(&[Switch("plugin-v2-multicast")], Verdict::Warn, "use --multicast"),
    OptionGroup::new(
        &[Switch("plugin-v2")],
        Verdict::Refuse,
        "the drivers are not for Docker's swarm mode; remove the option, and create a network on each node",
    ),
    OptionGroup::new(
        &[
            Valued("hostname-from-label"),
            Valued("hostname-match"),
            Valued("hostname-replacement"),
            Switch("rewrite-inspect"),
            Switch("no-default-ipalloc"),
            Switch("tls"),
            Switch("tlsverify"),
            Valued("tlscacert"),
            Valued("tlscert"),
            Valued("tlskey"),
        ],
        Verdict::Warn,
        DOCKER_PROXY_ADVICE,
    ),
    OptionGroup::new(
        &[Switch("proxy"), Short { letter: 'H', id: "H" }],
        Verdict::Refuse,
        DOCKER_PROXY_ADVICE,
    ),
    OptionGroup::new(
        &[Switch("awsvpc")],
        Verdict::Refuse,
        "this version has no AWS VPC mode; remove the option to use tunnels",
    ),
    OptionGroup::new(&[Valued("db-prefix")], Verdict::Refuse, "use --data-dir"),
    OptionGroup::new(
        &[Valued("peer-discovery-url"), Valued("advertise-address")],
        Verdict::Refuse,
        "name a peer, or use the command that `weave token` prints",
    ),
    OptionGroup::new(&[Switch("print-peer-name")], Verdict::Refuse, "use `weave report -f /name`"),
    OptionGroup::new(&[Switch("version")], Verdict::Refuse, "use `weave version`"),
];

/// Weave Net's commands, and its options of commands other than `launch`, that weave lacks. Each has advice
/// on what to use.
const UNKNOWN_WORDS: [(&[&str], &str); 4] = [
    (&["rewrite-hosts", "add-host"], "weave does not change /etc/hosts; use `weave dns-add`"),
    (&["env", "config"], DOCKER_PROXY_ADVICE),
    (&["run", "start", "restart"], "start the container as usual, then use `weave attach`"),
    (
        &["launch-router", "launch-proxy", "launch-plugin", "setup"],
        "use `weave launch`, which does all of it",
    ),
];

/// Adds the options to `weave launch`. Its help does not show them.
pub(super) fn with_options(command: Command) -> Command {
    let options = HARMLESS_OPTIONS.iter().chain(OPTIONS.iter().flat_map(|group| group.options));
    command.mut_subcommand("launch", |launch| launch.args(options.map(|option| option.to_arg())))
}

/// Returns a warning for each option of `weave launch` that has no effect.
///
/// # Errors
/// Returns the reason if the agent must not start without an option's effect.
pub(super) fn check_options(launch: &ArgMatches, settings: &Settings) -> CommandResult<Vec<String>> {
    let mut warnings = Vec::new();
    for OptionGroup { options, verdict, reason } in OPTIONS {
        for option in *options {
            let Some(value) = option.value_in(launch) else { continue };
            let is_refused = match verdict {
                Verdict::Warn => false,
                Verdict::Refuse => true,
                Verdict::RefuseIf(refuses) => refuses(value, settings),
            };

            let option = format!("Weave Net's option {option}");
            if is_refused {
                return Err(CommandError::usage(format!("{option} is not supported: {reason}")));
            }
            warnings.push(format!("{option} has no effect: {reason}"));
        }
    }
    Ok(warnings)
}

/// Returns what to use instead of an unknown command or option.
pub(super) fn advice_for_unknown_word(error: &clap::Error) -> Option<&'static str> {
    let named = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.split('=').next(),
        Some(_) | None => None,
    };
    let word = named(ContextKind::InvalidArg).or_else(|| named(ContextKind::InvalidSubcommand))?;
    let word = word.trim_start_matches('-');
    UNKNOWN_WORDS.iter().find(|(words, _)| words.contains(&word)).map(|(_, note)| *note)
}
