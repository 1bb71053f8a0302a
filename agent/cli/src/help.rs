//! Lays out the help of `weave` and `weave launch`, and writes the man pages.
//!
//! The first paragraph of an option's doc comment is its summary. `weave launch --help` shows only that. The
//! man page and docs/reference/configuration.md have the whole comment.

use std::path::Path;

use clap::builder::PossibleValue;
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
5 only root can do that, 6 there are problems (only with `status --strict` and `launch --check`)";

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

/// The layout of the help of `launch`. Its options are a part of the text that follows the usage.
const LAUNCH_TEMPLATE: &str = "{about}\n\n{usage-heading} {usage}{after-help}";

/// Lists the commands in groups, and gives each option of `launch` two lines.
pub(super) fn with_short_help(command: Command) -> Command {
    let help = format!("{QUICK_START}{}{HELP_FOOTER}", command_list(&command));
    // Copy the global options first, because `launch` lists them itself.
    let global = Vec::from_iter(command.get_arguments().cloned());
    let command = command.override_help(help).mut_args(|arg| arg.hide_short_help(true));
    command
        .mut_subcommands(|one| if one.get_name() == "launch" { with_launch_help(one, &global) } else { one })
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

fn with_launch_help(launch: Command, global: &[Arg]) -> Command {
    let all = launch.get_arguments().chain(global);
    let args = Vec::from_iter(all.filter(|arg| !arg.is_hide_set()));
    let common = common_sections(&launch, &args);
    let others = other_sections(&args);
    let examples = launch.get_after_long_help().cloned().unwrap_or_default();

    let short = format!("{common}\n`weave launch --help` has all options, and examples.");
    let long = format!(
        "{common}{others}\n{examples}\n\n\
         `man weave-launch` and docs/reference/configuration.md have the details of each option."
    );
    launch.help_template(LAUNCH_TEMPLATE).after_help(short).after_long_help(long)
}

/// Describes the positional arguments and the [`COMMON_OPTIONS`].
fn common_sections(launch: &Command, args: &[&Arg]) -> String {
    let mut text = "Arguments:\n".to_owned();
    text.extend(launch.get_positionals().map(summary));
    text += "\nCommon options:\n";
    for name in COMMON_OPTIONS {
        if let Some(arg) = args.iter().find(|arg| arg.get_long() == Some(name)) {
            text += &summary(arg);
        }
    }
    text
}

/// Describes the other options. Their headings keep the order in which they first appear.
fn other_sections(args: &[&Arg]) -> String {
    let mut sections: Vec<(&str, String)> = Vec::new();
    for arg in args {
        if arg.get_long().is_none_or(|name| COMMON_OPTIONS.contains(&name)) {
            continue;
        }
        let heading = arg.get_help_heading().unwrap_or("Options");
        match sections.iter_mut().find(|(other, _)| *other == heading) {
            Some((_, text)) => *text += &summary(arg),
            None => sections.push((heading, summary(arg))),
        }
    }

    sections.iter().map(|(heading, text)| format!("\n{heading}:\n{text}")).collect()
}

/// Returns one line with an option's form, default and variable, and one with its purpose.
fn summary(arg: &Arg) -> String {
    let mut line = format!("  {}", form(arg));
    if let [default] = arg.get_default_values()
        && arg.get_action().takes_values()
        && !arg.is_hide_default_value_set()
    {
        line += &format!("  [default: {}]", default.display());
    }
    if let Some(variable) = arg.get_env() {
        line += &format!("  [env: {}]", variable.display());
    }
    format!("{line}\n      {}\n", arg.get_help().cloned().unwrap_or_default())
}

/// Returns an option as the operator types it, such as `--accelerate auto|never`.
fn form(arg: &Arg) -> String {
    let name = arg.get_value_names().map(|names| names.join(" ")).unwrap_or_default();
    let Some(long) = arg.get_long() else { return format!("{name}…") };
    if !arg.get_action().takes_values() {
        return format!("--{long}");
    }
    // Only switches require `=`, because their value is optional.
    if arg.is_require_equals_set() {
        return format!("--{long}[=true|false]");
    }

    let choices = arg.get_possible_values();
    let choices =
        Vec::from_iter(choices.iter().filter(|choice| !choice.is_hide_set()).map(PossibleValue::get_name));
    if choices.is_empty() { format!("--{long} {name}") } else { format!("--{long} {}", choices.join("|")) }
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
