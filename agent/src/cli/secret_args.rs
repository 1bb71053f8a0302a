//! Moves secrets from the agent's command line, which every user of the machine can read, to its environment.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Options that hold a secret, and the environment variable for each.
const SECRETS: [(&str, &str); 2] = [("--token", "WEAVE_TOKEN"), ("--password", "WEAVE_PASSWORD")];

/// Executes this program again, with the secrets of its command line in environment variables. Only root and the
/// agent's own user can read those. Returns if the command line has no secrets, or if the execution fails.
pub(super) fn hide() {
    let (words, variables) = split(std::env::args_os().collect());
    if variables.is_empty() {
        // After the second execution, `ps` and `top` would call the process "exe".
        let _unnamed = rustix::thread::set_name(c"weave");
        return;
    }
    let mut words = words.into_iter();
    let mut command = Command::new("/proc/self/exe");
    command.arg0(words.next().unwrap_or_default()).args(words).envs(variables);
    // `exec` returns only if it fails, for example because /proc is missing. Then the secrets stay visible.
    let _error = command.exec();
}

/// Splits a command line into the remaining arguments and the environment variables for its secrets.
fn split(words: Vec<OsString>) -> (Vec<OsString>, Vec<(&'static str, OsString)>) {
    let (mut rest, mut variables) = (Vec::new(), Vec::new());
    let mut words = words.into_iter();
    while let Some(word) = words.next() {
        match SECRETS.iter().find_map(|(flag, name)| Some((*name, value(&word, flag)?))) {
            // Without a value, keep the option: the command line's parser reports the error.
            Some((name, value)) => match value.or_else(|| words.next()) {
                Some(value) => variables.push((name, value)),
                None => rest.push(word),
            },
            None => rest.push(word),
        }
    }
    (rest, variables)
}

/// Returns whether `word` is this option, and its value if it has the form `--option=value`.
fn value(word: &OsStr, flag: &str) -> Option<Option<OsString>> {
    match word.as_bytes().strip_prefix(flag.as_bytes())? {
        [] => Some(None),
        [b'=', value @ ..] => Some(Some(OsString::from_vec(value.to_vec()))),
        _ => None,
    }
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
            split(words("weave launch --token t1 --resume --password=p2 --token-file f node1"));
        assert_eq!(rest, words("weave launch --resume --token-file f node1"));
        assert_eq!(variables, [("WEAVE_TOKEN", "t1".into()), ("WEAVE_PASSWORD", "p2".into())]);
        for line in ["weave launch --token", "weave status --json"] {
            assert_eq!(split(words(line)), (words(line), vec![]));
        }
    }
}
