//! Finds the options for the API server in a command line that the parser may refuse as a whole.
//!
//! An agent that fails to start reports the reason at its Kubernetes Node object. That must also work if the
//! reason is an invalid option.

use std::ffi::OsString;

use clap::{Arg, FromArgMatches};
use weave_settings::Settings;

use crate::args::{self, Action, CommandLine};

/// The options that name the Node, and say how to reach the API server.
const NEEDED_OPTIONS: [&str; 10] = [
    "node-name",
    "hostname",
    "api-server",
    "kubernetes-service-host",
    "kubernetes-service-port",
    "service-account",
    "https-proxy",
    "lower-https-proxy",
    "no-proxy",
    "lower-no-proxy",
];

/// Parses only [`NEEDED_OPTIONS`] and their variables. All other settings have their defaults.
///
/// Returns `None` if one of these options is invalid itself. The parser of the whole command line runs
/// afterwards, and prints the error.
pub(super) fn needed_settings(words: &[OsString]) -> Option<Settings> {
    let parser =
        args::command().mut_subcommand("launch", |launch| launch.mut_args(without_unneeded_variable));
    let matches = parser.try_get_matches_from(needed_words(words)).ok()?;
    let Action::Launch(launch) = CommandLine::from_arg_matches(&matches).ok()?.command else { return None };
    Some(launch.settings)
}

/// Returns a command line with only the needed options and their values.
fn needed_words(words: &[OsString]) -> Vec<&str> {
    let mut kept = vec!["weave", "launch"];
    let mut words = words.iter().filter_map(|word| word.to_str()).peekable();
    while let Some(word) = words.next() {
        let name = word.strip_prefix("--").and_then(|option| option.split('=').next());
        if !is_needed(name) {
            continue;
        }

        kept.push(word);
        // All needed options take a value. Without `=`, that is the next word.
        if !word.contains('=') {
            kept.extend(words.next_if(|value| !value.starts_with('-')));
        }
    }
    kept
}

/// Stops clap from reading the environment variable of an unneeded option, whose value may be invalid.
fn without_unneeded_variable(arg: Arg) -> Arg {
    if is_needed(arg.get_long()) { arg } else { arg.env(None::<&'static str>) }
}

fn is_needed(option: Option<&str>) -> bool {
    option.is_some_and(|name| NEEDED_OPTIONS.contains(&name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn needed_options_are_found_among_wrong_ones() {
        let line = "weave launch --kubernetes --mtu big --node-name n1 --typo --second-names --api-server=https://a:1";
        let settings = needed_settings(&Vec::from_iter(line.split(' ').map(OsString::from))).unwrap();
        assert_eq!(settings.kubernetes.node_name(), Some("n1"));
        assert_eq!(settings.kubernetes.api_server().as_deref(), Some("https://a:1"));
    }
}
