//! Records which options the command line and the environment have given to `weave launch`.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use weave_proto::Cidr;

use super::{Decision, SECRETS, Source, option_marker};
use crate::table::{ENCRYPT, RANGE, Setting};
use crate::values::SWITCH_ON;
use crate::{Encrypt, Settings};

/// The options that choose what `weave launch` does, and are no settings of the agent.
const ACTIONS: [&str; 2] = ["help", "check"];

/// What the command line and the environment give to `weave launch`.
#[derive(Debug, Clone)]
pub struct Invocation {
    pub settings: Settings,
    /// All options by their names, with their defaults.
    pub options: BTreeMap<String, Decision>,
}

impl Invocation {
    /// Notes where the parser of `weave launch` has found each value of the settings.
    pub fn new(settings: Settings, launch: &Command, matches: &ArgMatches) -> Self {
        let mut options = BTreeMap::new();
        for arg in launch.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let name = option_name(arg);
            if !ACTIONS.contains(&name) {
                options.insert(name.to_owned(), own_decision(&settings, arg, matches));
            }
        }
        Self { settings, options }
    }

    pub fn is_explicit(&self, name: &str) -> bool {
        self.options.get(name).is_some_and(|decision| decision.chosen.source.is_explicit())
    }

    /// Returns whether a Kubernetes cluster decides the pod CIDR, because the operator has set none.
    pub fn leaves_range_to_cluster(&self) -> bool {
        self.settings.kubernetes.kubernetes && !self.is_explicit(RANGE.name)
    }

    /// Replaces the default pod CIDR by that of the cluster's mesh.
    pub fn use_cluster_range(&mut self, range: Cidr) {
        if range != self.settings.network.range
            && let Some(decision) = self.options.get_mut(RANGE.name)
        {
            self.settings.network.range = range;
            decision.add(&range.to_string(), Source::Cluster);
        }
    }

    /// Switches encryption on, because the other Nodes of the cluster have it.
    pub fn use_cluster_encryption(&mut self) {
        if let Some(decision) = self.options.get_mut(ENCRYPT.name) {
            self.settings.network.encrypt = Encrypt::Always;
            decision.add(SWITCH_ON, Source::Cluster);
        }
    }

    /// Returns the options that are set, for the log.
    pub fn summary(&self) -> String {
        let given = self.options.iter().filter(|(_, decision)| decision.chosen.source.is_explicit());
        let words = Vec::from_iter(given.map(|(name, decision)| format!("{name}={}", decision.chosen.value)));
        if words.is_empty() { "none".to_owned() } else { words.join(" ") }
    }

    /// Parses options of `weave launch`, and reads their token.
    #[cfg(any(test, feature = "testing"))]
    pub fn parse(options: &[&str]) -> anyhow::Result<Self> {
        use clap::{Args as _, FromArgMatches as _};
        let mut command = Settings::augment_args(Command::new("weave").no_binary_name(true));
        let matches = command.try_get_matches_from_mut(options)?;
        let mut settings = Settings::from_arg_matches(&matches)?;
        settings.check()?;
        settings.read_token()?;
        Ok(Self::new(settings, &command, &matches))
    }
}

/// Returns the long name of an option, or the ID of a positional argument.
fn option_name(arg: &Arg) -> &str {
    arg.get_long().unwrap_or_else(|| arg.get_id().as_str())
}

/// Returns the decision about an option that is not given. Its value is empty if the option has no default.
fn default_decision(arg: &Arg, row: Option<&Setting>) -> Decision {
    let default = match (row, arg.get_default_values().first()) {
        (Some(row), _) => row.default.into(),
        (None, Some(declared)) => declared.to_string_lossy(),
        (None, None) => "".into(),
    };
    let variable = arg.get_env().and_then(OsStr::to_str);
    Decision { is_flag: !arg.get_action().takes_values(), ..Decision::new(&default, variable) }
}

/// Returns the values of one option: its default, its variable's, and that of the command line.
fn own_decision(settings: &Settings, arg: &Arg, matches: &ArgMatches) -> Decision {
    let name = option_name(arg);
    let row = Setting::named(name);
    let mut decision = default_decision(arg, row);

    let source = match matches.value_source(arg.get_id().as_str()) {
        Some(ValueSource::CommandLine) => Source::Option,
        Some(ValueSource::EnvVariable) => Source::Variable,
        Some(_) | None => return decision,
    };
    if let Some((_, variable)) = SECRETS.iter().find(|(option, _)| option.strip_prefix("--") == Some(name)) {
        let was_option = std::env::var_os(option_marker(variable)).is_some();
        decision.add("(not shown)", if was_option { Source::Option } else { source });
        return decision;
    }

    let value = match row.and_then(|row| row.read(settings)) {
        Some(value) => value,
        None => raw_value(arg, matches),
    };
    decision.add(&value, source);

    // clap ignores the variable of an option that is given, but the operator should see that it is overruled.
    if source == Source::Option
        && let Some(text) = arg.get_env().and_then(std::env::var_os)
    {
        let text = text.to_string_lossy().into_owned();
        // The value has no effect, so an invalid one is no error. It is shown as it was written.
        let normal = row.and_then(|row| (row.normalise)(&text).ok());
        decision.add(&normal.unwrap_or(text), Source::Variable);
    }
    decision
}

/// Returns the words of an option as the operator has written them, joined by commas.
fn raw_value(arg: &Arg, matches: &ArgMatches) -> String {
    let words = matches.get_raw(arg.get_id().as_str()).unwrap_or_default();
    words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(",")
}
