//! Keeps secrets out of messages, and out of the agent's command line, which every user of the machine can
//! read.
//!
//! `hide` runs first. It executes the program again, with the options in `SECRETS` moved into environment
//! variables. `refusal` runs before the parser. It finds misplaced and damaged tokens, which the parser would
//! print in its errors.

mod refusal;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt;

use weave_os::exec::NextRun;
use weave_settings::sources::{SECRETS, option_marker};

pub(super) use self::refusal::{Refusal, has_token_prefix, refusal};

/// Executes this program again, with the secrets of its command line in environment variables. Only root and
/// the agent's own user can read those. Returns if the command line has no secrets, if they are refused, or
/// with a warning if the execution fails.
pub(super) fn hide() {
    let all: Vec<_> = std::env::args_os().collect();
    let (words, variables) = split(&all);
    // A refused secret stays in the command line, so that it is reported. As a variable, an empty one would
    // count as not set.
    if variables.is_empty() || refusal(&all).is_some() {
        restore_process_name();
        return;
    }

    let mut next_run = NextRun::running_binary(words);
    for (variable, value) in variables {
        // The marker shows the next run that the operator has given the value as an option.
        next_run = next_run.with_variable(option_marker(variable), "1").with_variable(variable, value);
    }
    // `exec` returns only if it fails, for example because /proc is missing.
    let error = next_run.exec();
    warn(&format!(
        "cannot hide the secrets of the command line, so all users of this machine can read them: {error}"
    ));
}

/// Names the process. The second execution runs as /proc/self/exe, so `ps` and `top` would call it "exe".
fn restore_process_name() {
    let Err(error) = rustix::thread::set_name(c"weave") else { return };
    // A first execution still has the name of its binary, so the failure does no harm there.
    let is_second_execution =
        SECRETS.iter().any(|(_, variable)| std::env::var_os(option_marker(variable)).is_some());
    if is_second_execution {
        warn(&format!("cannot set the name of this process: {error}"));
    }
}

/// Prints a warning before logging is set up.
fn warn(message: &str) {
    // If standard error fails, no stream is left for reporting that. `eprintln!` would panic.
    let _ = writeln!(io::stderr(), "warning: {message}");
}

/// Splits a command line into the remaining arguments and the environment variables for its secrets.
///
/// Unlike the parser, this does not stop at `--`. No peer, node or container is called like an option in
/// `SECRETS`, and a secret behind `--` must stay out of messages and of the process list, too.
fn split(words: &[OsString]) -> (Vec<OsString>, Vec<(&'static str, OsString)>) {
    let mut rest = Vec::new();
    let mut variables = Vec::new();
    let mut words = words.iter().cloned();
    while let Some(word) = words.next() {
        let (flag, inline_value) = split_option(&word);
        let Some((_, variable)) = SECRETS.iter().find(|(secret, _)| flag == secret.as_bytes()) else {
            rest.push(word);
            continue;
        };
        let value = if inline_value.is_some() { inline_value } else { words.next() };
        match value {
            Some(value) => variables.push((*variable, value)),
            // An option without a value stays, so that the parser reports the error.
            None => rest.push(word),
        }
    }
    (rest, variables)
}

/// Splits `--option=value` at its first `=`. A word without one has no value.
fn split_option(word: &OsStr) -> (&[u8], Option<OsString>) {
    let mut parts = word.as_bytes().splitn(2, |&byte| byte == b'=');
    (parts.next().unwrap_or_default(), parts.next().map(|value| OsStr::from_bytes(value).to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(Into::into).collect()
    }

    #[test]
    fn secrets_of_the_command_line_become_variables() {
        let (rest, variables) =
            split(&words("weave launch --token t1 --resume --password=p2 --token-file f node1"));
        assert_eq!(rest, words("weave launch --resume --token-file f node1"));
        assert_eq!(variables, [("WEAVE_TOKEN", "t1".into()), ("WEAVE_PASSWORD", "p2".into())]);
        for line in ["weave launch --token", "weave status --json"] {
            assert_eq!(split(&words(line)), (words(line), vec![]));
        }
    }

    #[test]
    fn secret_behind_two_hyphens_is_hidden_too() {
        let (rest, variables) = split(&words("weave launch -- node1 --password p1"));
        assert_eq!(rest, words("weave launch -- node1"));
        assert_eq!(variables, [("WEAVE_PASSWORD", "p1".into())]);
    }
}
