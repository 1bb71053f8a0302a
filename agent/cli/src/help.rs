//! Lays out the help of `weave` and `weave launch`, and writes the man pages.
//!
//! The first paragraph of an option's doc comment is its summary. `weave launch --help` shows only that. The
//! man page and docs/reference/configuration.md have the whole comment.

use std::path::Path;

use clap::{Arg, Command};

use crate::error::{CommandError, CommandResult};

const QUICK_START: &str = "\
Start here:
  all hosts# weave setup-cni           installs the CNI plugin and its network
  host1#     weave launch --locked     starts an encrypted mesh that admits only invited hosts
  host1#     weave invite              in a second terminal: prints the command that adds a host
  host2#     weave launch --token …    that command; `weave status` then shows the mesh
";

/// The headings of `weave --help`, each with its commands. A command that is missing here is not listed.
const GROUPS: [(&str, &[&str]); 4] = [
    ("This node", &["launch", "settings", "prime", "stop", "setup-cni", "reset", "version", "completion"]),
    (
        "The mesh",
        &[
            "nodes", "invite", "revoke", "set", "export", "apply", "admin", "lock", "unlock", "token",
            "connect", "forget", "rmpeer", "migrate",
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
            "route",
            "dns-args",
            "dns-lookup",
            "dns-add",
            "dns-remove",
        ],
    ),
];

const HELP_FOOTER: &str = "\
Usage: weave COMMAND [OPTIONS]. Most need root. `weave COMMAND --help` has options and examples.
Exit status: 0 success, 1 failure, 2 invalid command line, 3 agent not running, 4 agent not ready,
5 only root can do that, 6 problems (`status --strict`, `launch --check`), 7 a dry run would change";

/// The options that `weave launch -h` shows, and with which `weave launch --help` begins.
const COMMON_OPTIONS: [&str; 10] = [
    "locked",
    "token",
    "token-file",
    "nickname",
    "encrypt",
    "ipalloc-range",
    "ipv6-prefix",
    "no-gateway",
    "policy-dir",
    "log-level",
];

/// Lists the commands in groups, and shortens the help of `launch`.
pub(super) fn with_short_help(command: Command) -> Command {
    let help = format!("{QUICK_START}{}{HELP_FOOTER}", command_list(&command));
    let command = command.override_help(help).mut_args(|arg| arg.hide_short_help(true));
    command.mut_subcommands(|one| if one.get_name() == "launch" { with_launch_help(one) } else { one })
}

/// Returns a line per command, under the headings of [`GROUPS`].
fn command_list(command: &Command) -> String {
    let mut text = String::new();
    for (heading, names) in GROUPS {
        text += &format!("{heading}:\n");
        for listed in names.iter().filter_map(|name| command.find_subcommand(name)) {
            text +=
                &format!("  {:<12}{}\n", listed.get_name(), listed.get_about().cloned().unwrap_or_default());
        }
    }
    text
}

fn with_launch_help(launch: Command) -> Command {
    let examples = launch.get_after_long_help().cloned().unwrap_or_default();
    launch.mut_args(summarised).after_help("`weave launch --help` has all options, and examples.").after_long_help(format!(
        "{examples}\n\n`man weave-launch` and docs/reference/configuration.md have the details of each option."
    ))
}

/// Leaves an option of `launch` only its summary, and hides it from `-h` unless it is a common one.
fn summarised(arg: Arg) -> Arg {
    let is_common = arg.get_long().is_none_or(|name| COMMON_OPTIONS.contains(&name));
    let arg = arg.long_help(None).hide_short_help(!is_common);
    // clap lists the options without a heading first.
    if is_common { arg.help_heading(None) } else { arg }
}

/// Writes one man page per command into `dir`. The pages have no date, so that packages are reproducible.
///
/// `command` must have the built-in defaults, and not those of this machine's settings file.
pub(super) fn write_man_pages(command: Command, dir: &Path) -> CommandResult {
    let command = command.after_long_help(format!("{QUICK_START}\n{HELP_FOOTER}"));
    clap_mangen::generate_to(command, dir).map_err(|error| {
        CommandError::failed(format!("cannot write the man pages to {}: {error}", dir.display()))
    })
}
