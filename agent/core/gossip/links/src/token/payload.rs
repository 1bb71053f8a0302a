//! Encodes and decodes the part of a join token after its prefix.
//!
//! ```text
//!   payload  = base64url( checksum | text )
//!   text     = universe, in hexadecimal \n UDP addresses, separated by blanks \n secrets, one per line
//!              [ #outside \n ] [ #options OPTIONS \n ] [ #invitation ADMIN-KEY SEED \n ] [ # TCP targets ]
//!   checksum = the first four bytes of SHA-256(text)
//! ```
//!
//! The last four lines are comments among the secrets, so an agent skips those that it does not know.
//!
//! The *universe* identifies the mesh. An *invitation* is a token for a mesh with a signed member list.

use std::fmt::{self, Write as _};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use weave_proto::PeerKey;
use weave_proto::name::{bytes_from_hex, bytes_to_hex};
use weave_proto::peer::UniverseId;
use weave_topology::Target;
use zeroize::Zeroizing;

use super::{InvitationKeys, JoinToken};
use crate::secret::Secrets;

/// The beginning of the line with the TCP targets.
const TCP_LINE: &str = "# ";
/// The line of a token for machines outside a cluster.
const OUTSIDE_LINE: &str = "#outside";
/// The beginning of the line with the options of the mesh.
const OPTIONS_LINE: &str = "#options ";
/// The beginning of the line with the keys of an invitation.
const INVITATION_LINE: &str = "#invitation ";

/// The bytes of the checksum, which detects typing errors and tokens that are cut off.
const CHECKSUM_LEN: usize = 4;

/// The capacity for a token's text. A string that grows would leave copies of the secrets in freed memory.
const USUAL_TEXT_LEN: usize = 2048;

/// The part of a payload that is invalid. It has no details, because those could quote a secret.
#[derive(Debug, Clone, Copy)]
pub(super) enum InvalidPart {
    Base64,
    Checksum,
    Invitation,
    Secrets,
    Target,
    /// The text is not UTF-8, or has too few lines.
    Text,
    Universe,
}

/// Returns the payload of a token.
pub(super) fn encode(token: &JoinToken) -> Result<Zeroizing<String>, fmt::Error> {
    let (tcp, udp): (Vec<_>, Vec<_>) = token.peers.iter().partition(|target| target.is_tcp());
    let mut text = Zeroizing::new(String::with_capacity(USUAL_TEXT_LEN));
    writeln!(text, "{:x}", token.universe.0)?;
    writeln!(text, "{}", join_targets(&udp))?;
    text.push_str(&token.secrets.to_lines());
    if token.is_outside {
        writeln!(text, "{OUTSIDE_LINE}")?;
    }
    if !token.options.is_empty() {
        writeln!(text, "{OPTIONS_LINE}{}", token.options)?;
    }
    if let Some(InvitationKeys { admin_key, seed }) = &token.invitation {
        let seed = Zeroizing::new(bytes_to_hex(seed));
        writeln!(text, "{INVITATION_LINE}{} {}", bytes_to_hex(&admin_key.0), *seed)?;
    }
    if !tcp.is_empty() {
        write!(text, "{TCP_LINE}{}", join_targets(&tcp))?;
    }

    let bytes = Zeroizing::new([&checksum(text.as_bytes())[..], text.as_bytes()].concat());
    Ok(Zeroizing::new(URL_SAFE_NO_PAD.encode(&*bytes)))
}

/// Returns the token with this payload.
pub(super) fn decode(payload: &str) -> Result<JoinToken, InvalidPart> {
    let bytes = Zeroizing::new(URL_SAFE_NO_PAD.decode(payload).map_err(|_| InvalidPart::Base64)?);
    let (expected, text) = bytes.split_first_chunk().ok_or(InvalidPart::Checksum)?;
    if *expected != checksum(text) {
        return Err(InvalidPart::Checksum);
    }
    parse(std::str::from_utf8(text).map_err(|_| InvalidPart::Text)?)
}

/// Parses the text of the module's diagram.
fn parse(text: &str) -> Result<JoinToken, InvalidPart> {
    let (universe, rest) = text.split_once('\n').ok_or(InvalidPart::Text)?;
    let (udp_targets, secrets) = rest.split_once('\n').ok_or(InvalidPart::Text)?;
    let extensions = Extensions::find(secrets);

    let mut peers = Vec::new();
    for target in udp_targets.split_whitespace().chain(extensions.tcp_targets) {
        peers.push(target.parse().map_err(|_| InvalidPart::Target)?);
    }

    Ok(JoinToken {
        universe: UniverseId(u64::from_str_radix(universe, 16).map_err(|_| InvalidPart::Universe)?),
        peers,
        secrets: Secrets::from_lines(secrets, "the join token").map_err(|_| InvalidPart::Secrets)?,
        is_outside: extensions.is_outside,
        // A token without options has no such line.
        options: extensions.options.unwrap_or_default().to_owned(),
        invitation: extensions.invitation.map(parse_invitation).transpose()?,
    })
}

fn parse_invitation(keys: &str) -> Result<InvitationKeys, InvalidPart> {
    let (admin_key, seed) = keys.split_once(' ').ok_or(InvalidPart::Invitation)?;
    Ok(InvitationKeys {
        admin_key: PeerKey(bytes_from_hex(admin_key).ok_or(InvalidPart::Invitation)?),
        seed: bytes_from_hex(seed).ok_or(InvalidPart::Invitation)?,
    })
}

/// The optional parts of a token, which are comments among its secrets.
#[derive(Default)]
struct Extensions<'a> {
    is_outside: bool,
    options: Option<&'a str>,
    invitation: Option<&'a str>,
    tcp_targets: Vec<&'a str>,
}

impl<'a> Extensions<'a> {
    /// Skips the secrets, and the comments of later versions.
    fn find(lines: &'a str) -> Self {
        let mut found = Self::default();
        for line in lines.lines() {
            if line == OUTSIDE_LINE {
                found.is_outside = true;
            } else if let Some(options) = line.strip_prefix(OPTIONS_LINE) {
                found.options.get_or_insert(options);
            } else if let Some(keys) = line.strip_prefix(INVITATION_LINE) {
                found.invitation.get_or_insert(keys);
            } else if let Some(targets) = line.strip_prefix(TCP_LINE) {
                found.tcp_targets.extend(targets.split_whitespace());
            }
        }
        found
    }
}

fn checksum(text: &[u8]) -> [u8; CHECKSUM_LEN] {
    let digest = digest(&SHA256, text);
    std::array::from_fn(|at| digest.as_ref()[at])
}

fn join_targets(targets: &[&Target]) -> String {
    Vec::from_iter(targets.iter().map(ToString::to_string)).join(" ")
}

#[cfg(test)]
mod tests;
