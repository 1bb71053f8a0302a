//! Relates environment variables to the options of the command line.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};
use weave_os::text::trim;
use weave_settings::values::list_items;

use super::{built_in_command, command_with_defaults};
use crate::service_settings::{self, ServiceSettings};

/// EXTRA_ARGS cannot be split into words.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("EXTRA_ARGS has a quote that is not closed: write it as for a shell")]
pub(crate) struct UnclosedQuote;

/// Returns the global options, and the arguments of each command.
fn all_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().chain(command.get_subcommands().flat_map(Command::get_arguments))
}

/// Returns the names of the environment variables of all options, EXTRA_ARGS and WEAVE_PEERS. The systemd unit
/// passes the last one as arguments.
pub(crate) fn variables() -> BTreeSet<String> {
    // The parser from `command()` lacks the variables that are empty in this process.
    let command = built_in_command();
    let arguments = all_arguments(&command);
    let names = arguments.filter_map(Arg::get_env).map(|name| name.to_string_lossy().into_owned());
    names.chain(["EXTRA_ARGS", "WEAVE_PEERS"].map(str::to_owned)).collect()
}

/// Appends the words of EXTRA_ARGS to `weave launch --kubernetes`, as Weave Net's manifests expect. Quotes
/// work as in a shell. Without them, the second word of a password would count as a peer, and be logged.
pub(crate) fn with_extra(words: &[OsString], extra: &str) -> Result<Vec<OsString>, UnclosedQuote> {
    let mut words = words.to_vec();
    let is_launch = subcommand(&words).is_some_and(|name| name == "launch");
    if is_launch && words.iter().any(|word| word == "--kubernetes") {
        // A shell would keep the carriage return of a Windows line end as part of a word.
        let extra = trim(extra).replace("\r\n", "\n");
        let extra_words = shlex::split(&extra).ok_or(UnclosedQuote)?;
        words.extend(extra_words.into_iter().map(OsString::from));
    }
    Ok(words)
}

/// Returns the first word after the program's name and the global options. clap cannot find it, because it
/// may refuse a command line that still lacks EXTRA_ARGS.
fn subcommand(words: &[OsString]) -> Option<&OsStr> {
    let mut words = words.iter().skip(1);
    while let Some(word) = words.next() {
        if word == "--run-dir" {
            // Only this global option can have its value in the next word.
            words.next();
        } else if !word.as_encoded_bytes().starts_with(b"-") {
            return Some(word);
        }
    }
    None
}

/// Returns a note for an invalid value that comes from an environment variable or from the settings file.
/// `None` for any other error.
pub(crate) fn variable_note(error: &clap::Error, file: &ServiceSettings) -> Option<String> {
    let (Some(ContextValue::String(refused_option)), Some(ContextValue::String(value))) =
        (error.get(ContextKind::InvalidArg), error.get(ContextKind::InvalidValue))
    else {
        return None;
    };

    // This parser has the defaults from the settings file, like the one that has refused the value.
    let mut command = command_with_defaults(file);
    // The error names the option as clap displays it, such as `--no-dns[=<SWITCH>]`. Only the options of a
    // built command can be displayed.
    command.build();
    let is_refused = |arg: &&Arg| !arg.is_positional() && arg.to_string() == *refused_option;
    // Several commands can have the same option, and the error does not name the command.
    let options: Vec<_> = all_arguments(&command).filter(is_refused).collect();
    let name = options.iter().find_map(|arg| arg.get_env())?;

    // The built-in defaults are valid. So an invalid default comes from the settings file of the systemd
    // unit.
    if options.iter().flat_map(|arg| arg.get_default_values()).any(|default| default == value) {
        return Some(format!(
            "the value comes from {} in {}",
            name.to_string_lossy(),
            service_settings::FILE
        ));
    }

    let found = std::env::var_os(name)?.to_string_lossy().into_owned();
    let variable_has_value = found == *value || list_items(&found).any(|item| item == value);
    if !variable_has_value {
        return None;
    }
    Some(format!("the value comes from the environment variable {}", name.to_string_lossy()))
}
