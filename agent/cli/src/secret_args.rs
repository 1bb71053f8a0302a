//! Keeps secrets out of messages, and out of the agent's command line, which every user of the machine can
//! read.
//!
//! `hide` runs first. It executes the program again, with the options in `SECRETS` moved into environment
//! variables. `refusal` runs before the parser. It finds misplaced and damaged tokens, which the parser would
//! print in its errors.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use weave_os::exec::NextRun;
use weave_os::text::trim;
use weave_peer::{JoinToken, TOKEN_PREFIXES, TokenError};
use weave_settings::sources::{PASSWORD, SECRETS, TOKEN, option_marker};

/// Why the secrets of a command line or of the environment cannot be used. No message has a part of a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error(transparent)]
    InvalidToken(TokenError),
    #[error("the join token is cut into several words: remove the blanks from it, or put it in quotes")]
    CutToken,
    #[error(
        "a join token is in the wrong place: write `weave launch --token TOKEN`, with two hyphens and the token as one word"
    )]
    MisplacedToken,
    #[error("the command has a no-break or other special space (U+{code_point:04X}): type a normal one")]
    SpecialSpace { code_point: u32 },
    #[error("the variable {name} contains a join token: set {TOKEN} instead")]
    TokenInVariable { name: String },
    #[error("the password is a join token: write --token instead of --password")]
    TokenAsPassword,
    #[error("{}", super::values::empty_option("password"))]
    EmptyPassword,
    #[error("--password is followed by an option: is a variable not set? Write --password=PASSWORD")]
    MissingPassword,
}

/// Checks the secrets of a command line and of the environment. This must precede the parser, whose errors
/// repeat the words.
pub(super) fn refusal(words: &[OsString]) -> Option<Refusal> {
    let (other_words, secrets) = split(words);
    let invalid_secret = secrets.iter().find_map(|(variable, value)| match *variable {
        TOKEN => token_refusal(value, words),
        PASSWORD => password_refusal(value),
        _ => None,
    });
    invalid_secret
        .or_else(|| missing_password(words))
        .or_else(|| misplaced_token(&other_words))
        .or_else(token_in_wrong_variable)
}

pub(super) fn has_token_prefix(text: &str) -> bool {
    TOKEN_PREFIXES.iter().any(|prefix| text.contains(prefix))
}

fn has_token(word: &OsStr) -> bool {
    JoinToken::is_in(&word.to_string_lossy())
}

/// Checks the value of `--token`. `words` are the whole command line, which may have further pieces of the
/// token.
fn token_refusal(token: &OsStr, words: &[OsString]) -> Option<Refusal> {
    let error = token.to_string_lossy().parse::<JoinToken>().err()?;
    Some(if matches!(error, TokenError::Damaged | TokenError::DamagedInvitation) && is_cut(words) {
        Refusal::CutToken
    } else if matches!(error, TokenError::Missing) && is_cut(words) {
        Refusal::MisplacedToken
    } else {
        Refusal::InvalidToken(error)
    })
}

fn password_refusal(password: &OsStr) -> Option<Refusal> {
    if has_token(password) {
        return Some(Refusal::TokenAsPassword);
    }
    if trim(&password.to_string_lossy()).is_empty() {
        return Some(Refusal::EmptyPassword);
    }
    None
}

/// Finds `--password $UNSET --other`. The shell drops the variable, and the next option would become the
/// password.
fn missing_password(words: &[OsString]) -> Option<Refusal> {
    let is_missing =
        words.windows(2).any(|pair| pair[0] == "--password" && pair[1].as_bytes().starts_with(b"--"));
    if is_missing { Some(Refusal::MissingPassword) } else { None }
}

/// Finds a token among words that are not the value of `--token`.
fn misplaced_token(words: &[OsString]) -> Option<Refusal> {
    let Some(word) = words.iter().find(|word| has_token(word)) else {
        return if is_cut(words) { Some(Refusal::MisplacedToken) } else { None };
    };
    // The shell does not split words at a special space, so the option and the token arrive as one word.
    let special_space = word.to_string_lossy().chars().find(|c| c.is_whitespace() && !c.is_ascii());
    Some(match special_space.map(u32::from) {
        Some(code_point) => Refusal::SpecialSpace { code_point },
        None => Refusal::MisplacedToken,
    })
}

/// Finds a token in the variable of another option. The words of EXTRA_ARGS are checked as a part of the
/// command line.
fn token_in_wrong_variable() -> Option<Refusal> {
    for (name, value) in std::env::vars_os() {
        if has_token(&value)
            && let Some(name) = name.to_str()
            && name != TOKEN
            && name != "EXTRA_ARGS"
            && super::args::variables().contains(name)
        {
            return Some(Refusal::TokenInVariable { name: name.to_owned() });
        }
    }
    None
}

/// Returns whether the words contain a valid token if they are joined, as when blanks have cut a token into
/// pieces.
fn is_cut(words: &[OsString]) -> bool {
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy()).collect();
    let Some(first) = words.iter().position(|word| has_token_prefix(word)) else { return false };
    let mut joined = String::new();
    for word in &words[first..] {
        joined.push_str(word);
        if joined.parse::<JoinToken>().is_ok() {
            return true;
        }
    }
    false
}

/// Executes this program again, with the secrets of its command line in environment variables. Only root and
/// the agent's own user can read those. Returns if the command line has no secrets, if they are refused, or
/// if the execution fails.
pub(super) fn hide() {
    let all: Vec<_> = std::env::args_os().collect();
    let (words, variables) = split(&all);
    // A refused secret stays in the command line, so that it is reported. As a variable, an empty one would
    // count as not set.
    if variables.is_empty() || refusal(&all).is_some() {
        // The second execution also ends up here. It runs as /proc/self/exe, so `ps` and `top` would call the
        // process "exe".
        let _unnamed = rustix::thread::set_name(c"weave");
        return;
    }

    let mut next_run = NextRun::running_binary(words);
    for (variable, value) in variables {
        next_run = next_run.with_variable(option_marker(variable), "1").with_variable(variable, value);
    }
    // `exec` returns only if it fails, for example because /proc is missing. Then the secrets stay visible.
    let _error = next_run.exec();
}

/// Splits a command line into the remaining arguments and the environment variables for its secrets.
fn split(words: &[OsString]) -> (Vec<OsString>, Vec<(&'static str, OsString)>) {
    let mut rest = Vec::new();
    let mut variables = Vec::new();
    let mut words = words.iter().cloned();
    while let Some(word) = words.next() {
        let (flag, inline_value) = split_option(&word);
        if let Some((_, variable)) = SECRETS.iter().find(|(secret, _)| flag == secret.as_bytes())
            && let Some(value) = inline_value.or_else(|| words.next())
        {
            variables.push((*variable, value));
        } else {
            // A secret's option without a value also stays, so that the parser reports the error.
            rest.push(word);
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
}
