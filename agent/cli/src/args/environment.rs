//! Relates environment variables to the options of the command line.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command, CommandFactory};
use weave_os::text::trim;
use weave_settings::values::list_items;

use super::{CommandLine, command};
use crate::service_settings;

/// Returns the global options, and the arguments of each command.
fn all_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().chain(command.get_subcommands().flat_map(Command::get_arguments))
}

/// Returns the environment variables of all options, EXTRA_ARGS, and the peers that the systemd unit passes
/// as arguments.
pub(crate) fn variables() -> BTreeSet<String> {
    let command = CommandLine::command();
    let arguments = all_arguments(&command);
    let names = arguments.filter_map(Arg::get_env).map(|name| name.to_string_lossy().into_owned());
    names.chain(["EXTRA_ARGS", "WEAVE_PEERS"].map(str::to_owned)).collect()
}

/// Appends the words of EXTRA_ARGS to `weave launch --kubernetes`, as Weave Net's manifests expect. Quotes
/// work as in a shell. Without them, the second word of a password would count as a peer, and be logged.
/// Returns `None` if a quote is not closed.
pub(crate) fn with_extra(mut words: Vec<OsString>, extra: &str) -> Option<Vec<OsString>> {
    let has = |wanted: &str| words.iter().skip(1).any(|word| word == wanted);
    if has("launch") && has("--kubernetes") {
        words.extend(shlex::split(&trim(extra).replace("\r\n", "\n"))?.into_iter().map(OsString::from));
    }
    Some(words)
}

/// Returns a note for an invalid value that comes from an environment variable.
pub(crate) fn variable_note(error: &clap::Error) -> Option<String> {
    let (Some(ContextValue::String(flag)), Some(ContextValue::String(value))) =
        (error.get(ContextKind::InvalidArg), error.get(ContextKind::InvalidValue))
    else {
        return None;
    };

    let flag = flag.split(' ').next()?.strip_prefix("--")?;
    let command = command();
    let arguments = all_arguments(&command);
    let options: Vec<_> = arguments.filter(|arg| arg.get_long() == Some(flag)).collect();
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
    let is_from_there = found == *value || list_items(&found).any(|item| item == value);
    if !is_from_there {
        return None;
    }
    Some(format!("the value comes from the environment variable {}", name.to_string_lossy()))
}
