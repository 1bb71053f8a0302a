//! The rules for the values of all options and their environment variables.
//!
//! An empty variable counts as not set. Paths are trimmed, and keywords ignore letter case. `weave launch`
//! also refuses most empty options, and warns if a switch has a value that is neither true nor false.

use std::any::TypeId;
use std::ffi::OsStr;
use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use weave_os::text::trim;
use weave_settings::Encrypt;
use weave_settings::values::{parse_switch, trim_path};

use crate::error::{CommandError, CommandResult};

/// Variables that count as set if they have only blanks. Otherwise a damaged value would switch encryption
/// off.
const SET_BY_BLANKS: [&str; 2] = ["WEAVE_PASSWORD", "WEAVE_ENCRYPT"];

/// Options of `weave launch` for which an empty value means "none".
const MAY_BE_EMPTY: [&str; 6] =
    ["http-addr", "metrics-addr", "docker-api", "podman-api", "no-masquerade", "kube-peers"];

/// Applies the rules to all options of a command and of its subcommands.
pub(super) fn with_common_rules(command: Command) -> Command {
    command.mut_args(with_rules).mut_subcommands(with_common_rules)
}

fn with_rules(arg: Arg) -> Arg {
    let arg = if arg.get_env().is_some_and(counts_as_unset) {
        // clap would take the empty text for the option's value, so the option loses its variable.
        arg.env(None::<&'static str>)
    } else {
        // `--help` would print the value, which can be a secret.
        arg.hide_env_values(true)
    };
    if has_type::<PathBuf>(&arg) {
        return arg.value_parser(PathBufValueParser::new().try_map(trim_path));
    }
    let has_choices = !has_type::<bool>(&arg) && !arg.get_possible_values().is_empty();
    arg.ignore_case(has_choices)
}

/// Returns whether an environment variable exists, but counts as not set.
fn counts_as_unset(name: &OsStr) -> bool {
    let Some(value) = std::env::var_os(name) else { return false };
    if SET_BY_BLANKS.iter().any(|variable| name == *variable) {
        value.is_empty()
    } else {
        trim(&value.to_string_lossy()).is_empty()
    }
}

/// Returns whether an option takes `true` and `false`.
pub(super) fn is_switch(arg: &Arg) -> bool {
    has_type::<bool>(arg) || has_type::<Encrypt>(arg)
}

pub(super) fn has_type<T: 'static>(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<T>()
}

/// Returns a warning for each switch of the command that an unknown word has turned on.
pub(super) fn unclear_switches(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let switches = command.get_arguments().filter(|arg| is_switch(arg));
    switches.filter_map(|switch| unclear_switch(switch, matches)).collect()
}

fn unclear_switch(switch: &Arg, matches: &ArgMatches) -> Option<String> {
    let value = matches.get_raw(switch.get_id().as_str())?.next()?.to_str()?;
    let flag = switch.get_long()?;
    let variable = switch.get_env()?.to_str()?;
    let is_auto = has_type::<Encrypt>(switch) && trim(value).eq_ignore_ascii_case(Encrypt::AUTO);
    if value.is_empty() || is_auto || parse_switch(value).is_ok() {
        return None;
    }
    Some(format!("{variable} (or --{flag}) is {value:?}, which counts as true: write true or false"))
}

/// Refuses an empty option of `weave launch`. It usually comes from a variable of the shell that is not set.
pub(super) fn refuse_empty(command: &Command, launch: &ArgMatches) -> CommandResult {
    // The hidden options are those of Weave Net, whose script passes empty ones.
    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
        if is_given_blank(arg, launch)
            && let Some(flag) = arg.get_long()
            && !MAY_BE_EMPTY.contains(&flag)
        {
            return Err(CommandError::usage(empty_option(flag)));
        }
    }
    Ok(())
}

/// Returns whether the command line gives the option a value that has only blanks.
fn is_given_blank(arg: &Arg, matches: &ArgMatches) -> bool {
    let id = arg.get_id().as_str();
    if matches.value_source(id) != Some(ValueSource::CommandLine) {
        return false;
    }
    let Some(mut values) = matches.get_raw(id) else { return false };
    values.any(|value| trim(&value.to_string_lossy()).is_empty())
}

pub(super) fn empty_option(flag: &str) -> String {
    format!("--{flag} is empty: is a variable not set? Give the option a value, or leave it out")
}
