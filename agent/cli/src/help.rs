//! Shortens `weave --help` and `weave launch -h` to what a new user needs, and answers the commands of other tools.

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};

const START: &str = "\
Start here:
  all hosts# weave setup-cni           installs the CNI plugin and its network
  host1#     weave launch --locked     starts an encrypted mesh that admits only invited hosts
  host1#     weave invite              in a second terminal: prints the command that adds a host
  host2#     weave launch --token …    that command; `weave status` then shows the mesh

";

const GROUPS: [(&str, &[&str]); 4] = [
    ("This node", &["launch", "settings", "prime", "stop", "setup-cni", "reset", "version", "completion"]),
    (
        "The mesh",
        &[
            "nodes", "invite", "revoke", "set", "admin", "lock", "unlock", "token", "connect", "forget",
            "rmpeer", "migrate",
        ],
    ),
    ("State and faults", &["status", "check", "doctor", "trace", "ui", "report"]),
    (
        "Containers, policies and names",
        &[
            "ps",
            "attach",
            "detach",
            "expose",
            "hide",
            "flows",
            "policy",
            "dns-args",
            "dns-lookup",
            "dns-add",
            "dns-remove",
        ],
    ),
];

const END: &str = "\
Usage: weave COMMAND [OPTIONS]. Most need root. `weave COMMAND --help` has options and examples.
Exit status: 0 success, 1 failure, 2 invalid command line, 3 agent not running, 4 agent not ready,
5 only root can do that, 6 there are problems (only with `status --strict` and `launch --check`)";

/// The options that `weave launch -h` shows.
const COMMON_OPTIONS: [&str; 12] = [
    "token",
    "token-file",
    "locked",
    "nickname",
    "tcp-port",
    "ipalloc-range",
    "ipv6-prefix",
    "encrypt",
    "no-gateway",
    "multicast",
    "policy-dir",
    "log-level",
];

/// Lists the commands in groups, and leaves the rarely used options of `launch` to its `--help`.
pub(super) fn with_short_help(command: Command) -> Command {
    let mut text = START.to_owned();
    for (heading, names) in GROUPS {
        text += &format!("{heading}:\n");
        for listed in names.iter().filter_map(|name| command.find_subcommand(name)) {
            text +=
                &format!("  {:<12}{}\n", listed.get_name(), listed.get_about().cloned().unwrap_or_default());
        }
    }
    let hide_if_rare = |arg: Arg| {
        let is_rare = arg.get_long().is_some_and(|name| !COMMON_OPTIONS.contains(&name));
        arg.hide_short_help(is_rare)
    };
    command.override_help(text + END).mut_args(hide_if_rare).mut_subcommands(|one| {
        if one.get_name() == "launch" {
            one.mut_args(hide_if_rare).after_help("`weave launch --help` has all options, and examples.")
        } else {
            one
        }
    })
}

/// Returns weave's counterpart of an unknown command that Tailscale or Docker has.
pub(super) fn counterpart(error: &clap::Error) -> Option<&'static str> {
    let Some(ContextValue::String(command)) = error.get(ContextKind::InvalidSubcommand) else { return None };
    match command.as_str() {
        "up" => Some("`weave launch` runs the agent. With the package, run `systemctl enable --now weave`"),
        "join" => {
            Some("run `weave invite` on the admin node, and here the `weave launch --token …` that it prints")
        }
        "ls" => Some(
            "`weave nodes` lists the nodes, `weave ps --all` the containers, and `weave policy show` the policies",
        ),
        "ping" => Some(
            "`weave check` tests the paths between all nodes, and `weave trace FROM TO` follows one packet",
        ),
        "ip" => Some("`weave nodes` shows the addresses of nodes, and `weave ps` those of containers"),
        _ => None,
    }
}
