//! The join token: everything that a node needs to join a mesh, as one argument of a command.
//!
//! A token is a prefix and a [`payload`] in base64url. This module finds it in what the operator has pasted.
//!
//! A *locked* mesh admits only the nodes on its signed member list. Its token is an *invitation*, and begins
//! with `weave-invite-`, so that an agent without member lists refuses it.
//!
//! The *universe* identifies a mesh by the initial allocation of its pod CIDR. A node that already belongs to
//! a mesh compares its own with the token's.

mod payload;

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use weave_proto::PeerKey;
use weave_proto::peer::UniverseId;
use weave_topology::Target;
use zeroize::{Zeroize as _, Zeroizing};

use super::secret::Secrets;

const PREFIX: &str = "weave-join-";
const INVITATION_PREFIX: &str = "weave-invite-";
/// The first characters of a token, and those of an invitation.
pub const PREFIXES: [&str; 2] = [PREFIX, INVITATION_PREFIX];

/// The fewest characters after [`PREFIX`] with which a text counts as a token. A shorter piece of a token has
/// no secret in it, and a file name such as `weave-join-token.txt` stays below the limit.
const MIN_LEN: usize = 32;

/// What a node must know to join a mesh. Its `Debug` form does not show the secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Identifies the mesh.
    pub universe: UniverseId,
    /// Addresses of nodes of the mesh.
    pub peers: Vec<Target>,
    /// The cluster secrets.
    pub secrets: Secrets,
    /// Whether the node joins as a machine outside a Kubernetes cluster.
    pub is_outside: bool,
    /// The options of `weave launch` on which the nodes must agree, such as `--encrypt --ipv6-prefix auto`.
    pub options: String,
    /// `None` unless the mesh is locked.
    pub invitation: Option<InvitationKeys>,
}

/// What an invitation has beyond a plain token. Its `Debug` form does not show the seed.
#[derive(Clone, PartialEq, Eq)]
pub struct InvitationKeys {
    /// The public key that signs the member list.
    pub admin_key: PeerKey,
    /// The private key with which the new node signs its request to join.
    pub seed: [u8; 32],
}

impl Drop for InvitationKeys {
    fn drop(&mut self) {
        self.seed.zeroize();
    }
}

impl fmt::Debug for InvitationKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InvitationKeys").field("admin_key", &self.admin_key).finish_non_exhaustive()
    }
}

/// Why a text is not a [`JoinToken`]. The message does not repeat the text, because it may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token's file cannot be read: its path, and the reason.
    #[error("cannot read the join token from {0}: {1}")]
    Unreadable(String, String),
    /// The text has only blanks.
    #[error(
        "the join token is empty: check the variable, file or command that it comes from. `weave token` prints one on a node \
         of the mesh"
    )]
    Empty,
    /// The text contains no token.
    #[error(
        "this is not a join token: run `weave token` on a node of the mesh to get one; it begins with {PREFIX}. In a locked \
         mesh, `weave invite` prints one that begins with {INVITATION_PREFIX}. To name a file, use --token-file"
    )]
    Missing,
    /// The token is interrupted by a character that no token has.
    #[error(
        "the join token contains the character {0:?} (U+{code:04X}), which no token has: copy only the line that `weave token` \
         or `weave invite` prints",
        code = u32::from(*.0)
    )]
    Character(char),
    /// The token is incomplete or changed.
    #[error(
        "the join token is damaged or cut off: copy the whole line that `weave token` prints on a node of the mesh, \
         or pass it on in a file with --token-file"
    )]
    Damaged,
    /// The invitation is incomplete or changed.
    #[error(
        "the invitation is mistyped, damaged or cut off: copy the whole line that `weave invite` has printed, or pass it on \
         in a file with --token-file"
    )]
    DamagedInvitation,
}

impl JoinToken {
    /// Returns a text that identifies this token, and with which no node can join.
    pub fn fingerprint(&self) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, Zeroizing::new(self.to_string()).as_bytes()))
    }

    /// Returns whether a text contains a token, also a damaged one. Such a text must not be printed.
    pub fn is_in(text: &str) -> bool {
        let text = Zeroizing::new(text.to_ascii_lowercase());
        PREFIXES.iter().flat_map(|prefix| text.split(prefix).skip(1)).any(|rest| token_len(rest) >= MIN_LEN)
    }
}

/// Counts the characters after a prefix that may belong to a token.
fn token_len(rest: &str) -> usize {
    // A token has no slash. So in a path, only the rest of the file's or directory's name counts.
    rest.chars().take_while(|&letter| letter != '/').filter(|&letter| is_base64url(letter)).count()
}

const fn is_base64url(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_')
}

/// Parses a token. Accepts line breaks in it, the whole command that `weave token` prints, and punctuation
/// around it, such as quotes or the fence of a Markdown block. The options of such a command are appended to
/// the token's own.
impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(command: &str) -> Result<Self, Self::Err> {
        let text = Zeroizing::new(String::from_iter(command.split_whitespace()));
        if weave_os::text::trim(&text).is_empty() {
            return Err(TokenError::Empty);
        }

        let (kind, encoded) = find_encoded(&text)?;
        let mut token = payload::decode(encoded).map_err(|part| {
            // The part does not help the operator, who can only copy the token again.
            tracing::debug!(?part, "join token is invalid");
            kind.damaged()
        })?;
        // The tokens of 0.2.0 have no options, but their commands can have some.
        let words: Vec<_> = token.options.split_whitespace().chain(options_before_token(command)).collect();
        token.options = words.join(" ");
        Ok(token)
    }
}

/// What the prefix of a token announces.
#[derive(Clone, Copy)]
enum TokenKind {
    Plain,
    Invitation,
}

impl TokenKind {
    const fn damaged(self) -> TokenError {
        match self {
            Self::Plain => TokenError::Damaged,
            Self::Invitation => TokenError::DamagedInvitation,
        }
    }
}

/// Returns the base64url characters after a token's prefix, without the punctuation that may follow them.
fn find_encoded(text: &str) -> Result<(TokenKind, &str), TokenError> {
    let (kind, rest) = if let Some((_, rest)) = text.split_once(INVITATION_PREFIX) {
        (TokenKind::Invitation, rest)
    } else if let Some((_, rest)) = text.split_once(PREFIX) {
        (TokenKind::Plain, rest)
    } else {
        return Err(TokenError::Missing);
    };

    let encoded = rest.trim_end_matches(|letter| !is_base64url(letter));
    match encoded.chars().find(|&letter| !is_base64url(letter)) {
        Some(other) => Err(TokenError::Character(other)),
        None => Ok((kind, encoded)),
    }
}

/// Returns the words between `launch` and `--token`, without quotes and the backslashes of continued lines.
fn options_before_token(command: &str) -> Vec<&str> {
    let Some((before_token, _)) = command.rsplit_once("--token") else { return Vec::new() };
    let Some((_, options)) = before_token.rsplit_once("weave launch") else { return Vec::new() };

    let words = options.split_whitespace().map(|word| word.trim_matches(['\\', '"', '\'']));
    words.filter(|word| !word.is_empty()).skip_while(|word| !word.starts_with("--")).collect()
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let encoded = payload::encode(self)?;
        let prefix = if self.invitation.is_some() { INVITATION_PREFIX } else { PREFIX };
        write!(f, "{prefix}{}", *encoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken {
            universe: UniverseId(0x1f),
            peers: vec![
                "10.0.0.1:6783".parse().unwrap(),
                "[fd00::7]:7000".parse().unwrap(),
                "tcp://hub:443".parse().unwrap(),
            ],
            secrets: Secrets::from_lines("the first\nthe second", "a test").unwrap(),
            is_outside: true,
            options: "--encrypt".to_owned(),
            invitation: None,
        }
    }

    #[test]
    fn token_parses_with_line_breaks_and_with_its_command() {
        let (written, token) = (token().to_string(), token());
        let broken = format!("weave launch --token {}\n  {}\r\n", &written[..30], &written[30..]);
        for text in [written, broken] {
            let read: JoinToken = text.parse().unwrap();
            assert_eq!((read.universe, &read.peers, read.is_outside), (token.universe, &token.peers, true));
            assert_eq!(*read.secrets.to_lines(), "the first\nthe second\n");
        }
        assert!(!format!("{token:?}").contains("the first"));
    }

    #[test]
    fn invitation_keeps_its_keys_apart_from_the_secrets() {
        let keys = InvitationKeys { admin_key: PeerKey([1; 32]), seed: [171; 32] };
        let written = JoinToken { invitation: Some(keys.clone()), ..token() }.to_string();
        assert!(written.starts_with(INVITATION_PREFIX) && JoinToken::is_in(&written));
        let read: JoinToken = written.parse().unwrap();
        assert!(!format!("{:?}", read.invitation).contains("171"));
        assert_eq!((read.invitation, read.peers), (Some(keys), token().peers));
        assert_eq!(read.secrets.to_lines(), token().secrets.to_lines());
        assert_eq!(written[..written.len() - 1].parse::<JoinToken>(), Err(TokenError::DamagedInvitation));
    }

    #[test]
    fn options_of_the_command_follow_those_in_the_token() {
        let command = format!("sudo weave launch --ipv6-prefix 'auto' \\\r\n --token={}", token());
        assert_eq!(command.parse::<JoinToken>().unwrap().options, "--encrypt --ipv6-prefix auto");
    }

    #[test]
    fn punctuation_is_accepted_around_a_token_and_named_inside() {
        let written = token().to_string();
        for (before, after) in
            [("\"", "\""), ("“", "”"), ("", "."), ("```sh\nweave launch --token\u{a0}", "\u{a0}\n```\n")]
        {
            let read: JoinToken = format!("{before}{written}{after}").parse().unwrap();
            assert_eq!(read.to_string(), written);
        }
        let error = format!("{}\u{200b}{}", &written[..30], &written[30..]).parse::<JoinToken>().unwrap_err();
        assert!(error.to_string().contains("(U+200B)"), "{error}");
        for text in ["", "\u{feff} \r\n"] {
            assert_eq!(text.parse::<JoinToken>(), Err(TokenError::Empty));
        }
    }

    #[test]
    fn changed_token_is_recognised_but_not_a_file_name() {
        let written = token().to_string();
        assert!([&written, &written.to_uppercase(), &written[..50]].into_iter().all(JoinToken::is_in));
        for path in
            ["/root/weave-join-token.txt", "/srv/weave-join-files/production/cluster-one/current-token"]
        {
            assert!(!JoinToken::is_in(path), "{path}");
        }
    }

    #[test]
    fn incomplete_or_changed_token_is_refused() {
        let written = token().to_string();
        for end in PREFIX.len()..written.len() {
            assert_eq!(written[..end].parse::<JoinToken>(), Err(TokenError::Damaged), "{end}");
            let mut changed = written.clone().into_bytes();
            changed[end] = if changed[end] == b'A' { b'Q' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(changed.parse::<JoinToken>(), Err(TokenError::Damaged), "{end}");
        }
        for text in ["weave-join", "hunter2", "10.0.0.1"] {
            assert_eq!(text.parse::<JoinToken>(), Err(TokenError::Missing), "{text}");
        }
    }
}
