//! Reads the file with the settings of the agent's systemd unit.
//!
//! The file has three uses here:
//!
//! * Its variables are the defaults of the commands that work without an agent. For example, the Debian
//!   package installs the CNI plugin in another directory than the default. `weave doctor` must look there,
//!   and `weave reset` must remove it there.
//! * `weave launch` refuses to start if the file sets a variable in a form that systemd ignores, such as
//!   `export NAME=VALUE`. To find such a line, the file is read twice: leniently, as the operator meant it,
//!   and strictly, as systemd reads it.
//! * The agent warns of every other line that has no effect. A warning never repeats a line, because it may
//!   contain a secret.

mod syntax;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};

use clap::{Arg, Command};
use weave_os::text::{self, MAX_SETTINGS_MIB};
use weave_settings::advice::MOVE_TO_UNIT;
use weave_settings::table::TABLE;
use weave_settings::unused_variables;
use weave_settings::values::parse_switch;

use self::syntax::{Assignment, Statement, intended_value, is_read_by_systemd, statements};
use super::values::is_switch;
pub(super) use weave_settings::advice::SETTINGS_FILE as FILE;

/// The commands that take their defaults from the file. None may have an option for a secret, because
/// `--help` shows defaults.
const COMMANDS: [&str; 3] = ["doctor", "setup-cni", "reset"];

/// The variables that only `weave launch --kubernetes` reads, and what helps on other nodes.
const ONLY_IN_KUBERNETES: [(&str, &str); 5] = [
    ("EXTRA_ARGS", "write the variable of each option, such as WEAVE_ENCRYPT=true"),
    ("KUBE_PEERS", "use WEAVE_PEERS"),
    ("EXPECT_NPC", "use WEAVE_POLICY_DIR"),
    ("NODE_NAME", "use the option --nickname"),
    ("WEAVE_RECLAIM_AFTER", "remove lost nodes with `weave rmpeer`"),
];

/// The beginnings of variables that libraries read, or the programs that the agent runs.
const OF_THE_SYSTEM: [&str; 12] = [
    "PATH", "TZ", "LANG", "LC_", "LD_", "GLIBC_", "MALLOC_", "RES_", "RUST_", "TOKIO_", "XTABLES_",
    "NO_COLOR",
];

/// Where the agent runs. Some variables have an effect only in Kubernetes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Platform {
    Kubernetes,
    Standalone,
}

/// The content of [`FILE`].
#[derive(Default)]
pub(super) struct ServiceSettings {
    bytes: Vec<u8>,
    /// Why `bytes` is empty although the file exists. [`Self::notes`] reports it.
    read_error: Option<io::Error>,
}

impl ServiceSettings {
    pub(super) const fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, read_error: None }
    }

    /// Reads the file. It counts as empty if that fails, because all commands must work without it.
    pub(super) fn read() -> Self {
        match File::open(FILE).and_then(|file| text::read_bytes(file, MAX_SETTINGS_MIB)) {
            Ok(bytes) => Self::new(bytes),
            // The file is optional. It can contain secrets, so it may be closed to this user.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                Self::default()
            }
            Err(error) => Self { bytes: Vec::new(), read_error: Some(error) },
        }
    }

    /// Makes the variables the defaults of their options.
    pub(super) fn apply_defaults(&self, command: Command) -> Command {
        let text = self.text();
        command.mut_subcommands(|subcommand| {
            if COMMANDS.contains(&subcommand.get_name()) {
                subcommand.mut_args(|arg| with_default(arg, &text))
            } else {
                subcommand
            }
        })
    }

    /// Returns why the agent must not start: the file sets one of the `missing` variables in a form that
    /// systemd ignores. `missing` are those that the environment lacks. The agent could otherwise run without
    /// its token or without encryption.
    pub(super) fn refusal(&self, missing: impl IntoIterator<Item = String>) -> Option<String> {
        let text = self.text();
        // systemd removes no byte order mark, and knows no other encoding.
        let raw = String::from_utf8_lossy(&self.bytes);
        let is_ignored =
            |name: &String| intended_value(&text, name).is_some() && !is_read_by_systemd(&raw, name);
        let name = missing.into_iter().find(is_ignored)?;
        Some(format!(
            "systemd does not pass on {name} from {FILE}: write {name}=VALUE in capitals and without `export`, and save the file as UTF-8 \
             without a byte order mark"
        ))
    }

    /// Returns a warning for a check that lacks variables of the file. `missing` are those that the
    /// environment lacks.
    pub(super) fn incomplete_check_note(&self, missing: &[String]) -> Option<String> {
        let text = self.text();
        if missing.iter().all(|name| intended_value(&text, name).is_none()) {
            return None;
        }
        Some(format!(
            "this check ignores {FILE}: run `systemd-run --pipe -p EnvironmentFile={FILE} weave launch --check`"
        ))
    }

    /// Returns a warning for each line that has no effect on `launch`. `known` are the variables of all
    /// options.
    pub(super) fn notes(
        &self,
        launch: &Command,
        known: &BTreeSet<String>,
        platform: Platform,
    ) -> Vec<String> {
        if let Some(error) = &self.read_error {
            return vec![format!("cannot check {FILE}: {error}")];
        }

        let mut notes = Vec::new();
        for Statement { number, line, .. } in statements(&self.text()) {
            let reason = match Assignment::parse(line) {
                None => Some(advice_on_form(line, launch)),
                // An empty variable counts as not set.
                Some(assignment) if assignment.is_empty() => None,
                Some(Assignment { name, .. }) => advice_on_name(name, known, platform),
            };
            if let Some(reason) = reason {
                notes.push(format!("line {number} of {FILE} has no effect: {reason}"));
            }
        }
        notes
    }

    /// Returns a warning for each protection that the file asks for, but that is no explicit option of this
    /// start. A *protection* is a setting, such as encryption, that later starts keep.
    pub(super) fn unapplied_protections(&self, is_explicit: impl Fn(&str) -> bool) -> Vec<String> {
        let text = self.text();
        let mut warnings = Vec::new();
        for setting in TABLE.iter().filter(|setting| setting.is_kept) {
            let name = setting.name;
            let Some(variable) = setting.variable() else { continue };
            let Some(value) = intended_value(&text, variable) else { continue };
            if parse_switch(&value) != Ok(false) && !is_explicit(name) {
                warnings.push(format!(
                    "{variable} in {FILE} has no effect, because systemd has not started this agent: give it \
                     --{name}, or {MOVE_TO_UNIT}"
                ));
            }
        }
        warnings
    }

    fn text(&self) -> String {
        // systemd accepts comments in any encoding.
        text::decode(self.bytes.clone()).unwrap_or_else(|_| String::from_utf8_lossy(&self.bytes).into_owned())
    }
}

/// Gives an option the default that its variable has in `text`.
fn with_default(arg: Arg, text: &str) -> Arg {
    match arg.get_env().and_then(|name| intended_value(text, name.to_str()?)) {
        // clap accepts only static defaults.
        Some(value) => arg.default_value(&*value.leak()),
        None => arg,
    }
}

/// Says how to write a line that is no assignment, such as `--encrypt` or `WEAVE_ENCRYPT: true`.
fn advice_on_form(line: &str, launch: &Command) -> String {
    let option = line.split([' ', '\t', ':', '=']).find_map(|word| {
        launch.get_arguments().find(|arg| match word.strip_prefix("--") {
            Some(flag) => arg.get_long() == Some(flag),
            None => arg.get_env().is_some_and(|name| name.eq_ignore_ascii_case(word)),
        })
    });
    let Some(option) = option else { return "write NAME=VALUE, or begin a comment with #".to_owned() };
    let value = if is_switch(option) { "true" } else { "VALUE" };
    match option.get_env() {
        Some(name) => format!("write it in the form {}={value}", name.display()),
        None => "this option has no variable, so add it to ExecStart with `systemctl edit --full weave`"
            .to_owned(),
    }
}

/// Says why a variable has no effect. `None` if it has one, or if [`unused_variables`] judges it.
fn advice_on_name(name: &str, known: &BTreeSet<String>, platform: Platform) -> Option<String> {
    if let Some((_, advice)) = ONLY_IN_KUBERNETES.iter().find(|(other, _)| *other == name) {
        if platform == Platform::Kubernetes {
            return None;
        }
        return Some(format!("{name} is only for Kubernetes; {advice}"));
    }
    let is_of_system = OF_THE_SYSTEM.iter().any(|prefix| name.starts_with(prefix));
    if known.contains(name) || is_of_system || unused_variables::is_checked_by_agent(name) {
        return None;
    }
    Some("the agent has no such variable; `weave launch --help` lists them".to_owned())
}

#[cfg(test)]
mod tests {
    use weave_os::text::encodings;

    use super::*;

    #[test]
    fn last_assignment_counts_without_its_quotes() {
        let text = "DIR=/first\nDIR=\"/my plugins\"\n#DIR=/comment\nDIRECTORY=/other\nEMPTY=\n";
        assert_eq!(intended_value(text, "DIR").as_deref(), Some("/my plugins"));
        assert_eq!(intended_value(text, "EMPTY"), None);
    }

    #[test]
    fn line_that_continues_a_value_is_no_assignment() {
        for text in ["OTHER='a\nDIR=/inner\n'\n", "OTHER=a\\\nDIR=/inner\n"] {
            assert_eq!(intended_value(text, "DIR"), None);
            assert!(!is_read_by_systemd(text, "DIR"));
        }
    }

    #[test]
    fn manual_lets_nomad_find_the_plugin_of_the_package() {
        let folder =
            intended_value(include_str!("../../../deploy/package/weave.env"), "WEAVE_CNI_PLUGIN_DIR");
        let searched = intended_value(include_str!("../../../docs/tasks/containers.md"), "cni_path").unwrap();
        assert!(searched.split(':').any(|it| Some(it) == folder.as_deref()), "{searched}");
    }

    #[test]
    fn protection_that_a_manual_start_lacks_is_named() {
        let file =
            ServiceSettings::new("WEAVE_ENCRYPT=1\nWEAVE_POLICY_DIR=/p\nWEAVE_NO_GATEWAY=false\n".into());
        let warnings = file.unapplied_protections(|name| name == "policy-dir");
        assert!(matches!(&warnings[..], [only] if only.starts_with("WEAVE_ENCRYPT in")), "{warnings:?}");
    }

    #[test]
    fn encoding_and_blanks_do_not_change_a_value() {
        let latin1 = b"# gr\xfcn\nDIR=/it's #1\n".to_vec();
        for bytes in encodings(" DIR = /it's #1 \n").into_iter().chain([latin1]) {
            assert_eq!(
                intended_value(&ServiceSettings::new(bytes).text(), "DIR").as_deref(),
                Some("/it's #1")
            );
        }
    }

    #[test]
    fn missing_variable_that_systemd_ignores_is_refused_by_name() {
        let refusal = |bytes| ServiceSettings::new(bytes).refusal(["WEAVE_TOKEN".to_owned()]);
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
