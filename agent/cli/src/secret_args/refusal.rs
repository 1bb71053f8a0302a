//! Finds misplaced and damaged join tokens and passwords before clap parses the command line. clap's errors would
//! print them.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use weave_links::{JoinToken, TOKEN_PREFIXES, TokenError};
use weave_os::text::trim;
use weave_settings::sources::{PASSWORD, TOKEN};

use super::split;

/// Why the secrets of a command line or of the environment cannot be used. No message has a part of a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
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
    #[error("{}", crate::values::empty_option("password"))]
    EmptyPassword,
    #[error("--password is followed by an option: is a variable not set? Write --password=PASSWORD")]
    MissingPassword,
}

/// Checks the secrets of a command line and of the environment. This must precede the parser, whose errors
/// repeat the words.
pub(crate) fn refusal(words: &[OsString]) -> Option<Refusal> {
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

/// Returns whether the beginning of a join token occurs anywhere in the text.
pub(crate) fn has_token_prefix(text: &str) -> bool {
    TOKEN_PREFIXES.iter().any(|prefix| text.contains(prefix))
}

fn has_token(word: &OsStr) -> bool {
    JoinToken::is_in(&word.to_string_lossy())
}

/// Checks the value of `--token`. `words` are the whole command line, which may have further pieces of the
/// token.
fn token_refusal(token: &OsStr, words: &[OsString]) -> Option<Refusal> {
    let error = token.to_string_lossy().parse::<JoinToken>().err()?;
    let is_damaged = matches!(error, TokenError::Damaged | TokenError::DamagedInvitation);
    if is_damaged && is_cut(words) {
        return Some(Refusal::CutToken);
    }
    // The option's value is no token, but other words form one.
    if matches!(error, TokenError::Missing) && is_cut(words) {
        return Some(Refusal::MisplacedToken);
    }
    Some(Refusal::InvalidToken(error))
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
            && crate::args::variables().contains(name)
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
