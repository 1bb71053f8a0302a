//! Gives the commands that work without an agent the settings of its systemd unit.
//!
//! The Debian package installs the CNI plugin in another directory than the default. `weave doctor` must look there, and
//! `weave reset` must remove it there.

use clap::{Arg, Command};

/// The unit's `EnvironmentFile`.
pub(super) const FILE: &str = "/etc/weave/weave.env";

/// These commands have no option for a secret. That matters, because `--help` shows defaults.
const COMMANDS: [&str; 3] = ["doctor", "setup-cni", "reset"];

/// Makes the variables in the text of [`FILE`] the defaults of their options.
pub(super) fn as_defaults(command: Command, text: &str) -> Command {
    let with_default = |arg: Arg| match arg.get_env().and_then(|name| value(text, name.to_str()?)) {
        // clap accepts only static defaults.
        Some(value) => arg.default_value(&*value.leak()),
        None => arg,
    };
    command.mut_subcommands(
        |one| if COMMANDS.contains(&one.get_name()) { one.mut_args(with_default) } else { one },
    )
}

/// Returns the last value of a variable, without quotes (systemd.exec(5)). `None` if it is missing or empty.
fn value(text: &str, name: &str) -> Option<String> {
    let quoted = text.lines().rev().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='))?;
    Some(shlex::split(quoted)?.join(" ")).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_assignment_counts_without_its_quotes() {
        let text = "DIR=/first\nDIR=\"/my plugins\"\n#DIR=/comment\nDIRECTORY=/other\nEMPTY=\n";
        assert_eq!(value(text, "DIR").as_deref(), Some("/my plugins"));
        assert_eq!(value(text, "EMPTY"), None);
    }
}
