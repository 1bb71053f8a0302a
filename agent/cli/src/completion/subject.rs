//! Finds out what the next word of an unfinished command line names.
//!
//! clap cannot parse such a line. So this module walks through clap's description of the commands, and decides by
//! the placeholder that the help shows for the argument, such as `NODE`.

use clap::{Arg, Command};

/// The first arguments of `weave trace` and `weave policy why` are the source and the destination.
const ENDS_OF_CONNECTION: usize = 2;

/// What an argument names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subject {
    Node,
    Container,
    /// A node or a container.
    Endpoint,
    Setting,
}

/// The argument to which the next word of a command line belongs.
struct NextArgument<'a> {
    command: &'a Command,
    arg: &'a Arg,
    /// How many positional words precede it.
    position: usize,
}

/// Finds the argument of the word after `words`. `None` if the command takes no further word.
fn next_argument<'a>(parser: &'a Command, words: &[String]) -> Option<NextArgument<'a>> {
    let mut command = parser;
    let mut open_option = None;
    let mut position = 0;
    for word in words.iter().skip(1) {
        if open_option.is_some() {
            // The word is the option's value.
            open_option = None;
        } else if word.starts_with('-') {
            open_option = command.get_arguments().find(|arg| takes_next_word(arg, word));
        } else if let Some(below) = command.find_subcommand(word) {
            command = below;
        } else {
            position += 1;
        }
    }

    // A last argument with several values takes all further words.
    let repeated = command.get_positionals().last().filter(|arg| is_repeated(arg));
    let arg = open_option.or_else(|| command.get_positionals().nth(position)).or(repeated)?;
    Some(NextArgument { command, arg, position })
}

/// Returns what the word after `words` names. The first word is the program.
pub(super) fn subject(parser: &Command, words: &[String]) -> Option<Subject> {
    let NextArgument { command, arg, position } = next_argument(parser, words)?;
    let value_name = arg.get_value_names().and_then(<[_]>::first).map(|name| name.as_str());
    match (command.get_name(), value_name) {
        // The agent does not know the container yet.
        ("attach", _) => None,
        ("set", _) => Some(Subject::Setting),
        ("trace" | "why", _) if arg.is_positional() && position < ENDS_OF_CONNECTION => {
            Some(Subject::Endpoint)
        }
        // For `connect` and `forget`, PEER is an address instead.
        ("rmpeer", Some("PEER")) | (_, Some("NODE")) => Some(Subject::Node),
        // Addresses may precede the container.
        ("detach" | "dns-add" | "dns-remove", _) if arg.is_positional() => Some(Subject::Container),
        (_, Some("CONTAINER" | "POD")) => Some(Subject::Container),
        _ => None,
    }
}

/// Returns whether `word` is the option `arg`, and its value is the next word.
fn takes_next_word(arg: &Arg, word: &str) -> bool {
    let is_long = arg.get_long().is_some_and(|long| word == format!("--{long}"));
    let is_short = arg.get_short().is_some_and(|short| word == format!("-{short}"));
    (is_long || is_short) && arg.get_action().takes_values() && !arg.is_require_equals_set()
}

fn is_repeated(arg: &Arg) -> bool {
    arg.get_num_args().is_some_and(|count| count.max_values() > 1)
}
