//! Reads the file with the settings of the agent's systemd unit.
//!
//! The file has two uses here:
//!
//! * Its variables are the defaults of the commands that work without an agent. For example, the Debian package installs the CNI
//!   plugin in another directory than the default. `weave doctor` must look there, and `weave reset` must remove it there.
//! * `weave launch` refuses to start if the file sets a variable in a form that systemd ignores, such as `export NAME=VALUE`.
//!   To find such a line, the file is read twice: leniently, as the operator meant it, and strictly, as systemd reads it.

use std::fs::File;

use clap::{Arg, Command};
use weave_base::text::{self, MAX_SETTINGS_MIB, trim};

/// The unit's `EnvironmentFile`.
pub(super) const FILE: &str = "/etc/weave/weave.env";

/// The commands that take their defaults from the file. None may have an option for a secret, because `--help` shows defaults.
const COMMANDS: [&str; 3] = ["doctor", "setup-cni", "reset"];

/// The content of [`FILE`].
#[derive(Default)]
pub(super) struct ServiceSettings(Vec<u8>);

impl ServiceSettings {
    /// Reads the file. It counts as empty if it is missing, or if this user may not read it.
    pub(super) fn read() -> Self {
        // Tests do not depend on the machine on which they run.
        if cfg!(test) {
            return Self::default();
        }
        let bytes = File::open(FILE).and_then(|file| text::read_bytes(file, MAX_SETTINGS_MIB));
        Self(bytes.unwrap_or_default())
    }

    /// Makes the variables the defaults of their options.
    pub(super) fn as_defaults(&self, command: Command) -> Command {
        let text = self.text();
        let with_default =
            |arg: Arg| match arg.get_env().and_then(|name| intended_value(&text, name.to_str()?)) {
                // clap accepts only static defaults.
                Some(value) => arg.default_value(&*value.leak()),
                None => arg,
            };
        command.mut_subcommands(|one| {
            if COMMANDS.contains(&one.get_name()) { one.mut_args(with_default) } else { one }
        })
    }

    /// Returns why the agent must not start: the file sets one of the `missing` variables in a form that systemd ignores.
    /// `missing` are those that the environment lacks. The agent could otherwise run without its token or without encryption.
    pub(super) fn refusal(&self, missing: impl IntoIterator<Item = String>) -> Option<String> {
        let text = self.text();
        let is_intended = |name: &str| intended_value(&text, name).is_some();
        let name = missing.into_iter().find(|name| is_intended(name) && !self.is_read_by_systemd(name))?;
        Some(format!(
            "systemd does not pass on {name} from {FILE}: write {name}=VALUE without `export`, and save the file as UTF-8 \
             without a byte order mark"
        ))
    }

    /// Returns whether the file sets a variable by the strict reading: without `export` and a byte order mark, and in the exact
    /// letter case.
    fn is_read_by_systemd(&self, name: &str) -> bool {
        let raw = String::from_utf8_lossy(&self.0);
        raw.lines().filter_map(|line| line.split_once('=')).any(|(found, _)| found.trim() == name)
    }

    fn text(&self) -> String {
        // systemd accepts comments in any encoding.
        text::decode(self.0.clone()).unwrap_or_else(|_| String::from_utf8_lossy(&self.0).into_owned())
    }
}

/// Returns the last value of a variable, without quotes (systemd.exec(5)). `None` if it is missing or empty.
/// This is the lenient reading: it accepts `export` and any letter case.
fn intended_value(text: &str, name: &str) -> Option<String> {
    let is_name = |found: &str| trim(trim(found).trim_start_matches("export ")).eq_ignore_ascii_case(name);
    let (_, written) =
        text.lines().filter_map(|line| line.split_once('=')).rfind(|(found, _)| is_name(found))?;
    let written = trim(written);
    let is_quoted = written.starts_with(['"', '\'']);
    let value = if is_quoted { shlex::split(written)?.join(" ") } else { written.to_owned() };
    (!value.is_empty()).then_some(value)
}

#[cfg(test)]
mod tests {
    use weave_base::text::encodings;

    use super::*;

    #[test]
    fn last_assignment_counts_without_its_quotes() {
        let text = "DIR=/first\nDIR=\"/my plugins\"\n#DIR=/comment\nDIRECTORY=/other\nEMPTY=\n";
        assert_eq!(intended_value(text, "DIR").as_deref(), Some("/my plugins"));
        assert_eq!(intended_value(text, "EMPTY"), None);
    }

    #[test]
    fn encoding_and_blanks_do_not_change_a_value() {
        let latin1 = b"# gr\xfcn\nDIR=/it's #1\n".to_vec();
        for bytes in encodings(" DIR = /it's #1 \n").into_iter().chain([latin1]) {
            assert_eq!(intended_value(&ServiceSettings(bytes).text(), "DIR").as_deref(), Some("/it's #1"));
        }
    }

    #[test]
    fn missing_variable_that_systemd_ignores_is_refused_by_name() {
        let refusal = |bytes| ServiceSettings(bytes).refusal(["WEAVE_TOKEN".to_owned()]);
        let [plain, marked @ ..] = encodings("WEAVE_TOKEN=hunter2\n");
        for bytes in marked.into_iter().chain(["export WEAVE_TOKEN=hunter2".into(), "weave_token=x".into()]) {
            let refusal = refusal(bytes).unwrap();
            assert!(refusal.contains("WEAVE_TOKEN from /etc/weave") && !refusal.contains("hunter2"));
        }
        for bytes in [plain, "\u{feff}# comment\r\nWEAVE_TOKEN = x\r\n".into(), "export OTHER=1".into()] {
            assert_eq!(refusal(bytes), None);
        }
    }
}
