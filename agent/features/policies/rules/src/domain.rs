//! Domain names, and the patterns by which policies name them.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use arcstr::ArcStr;
use serde::{Deserialize, Serialize};

/// The longest name and the longest label, in characters (RFC 1035).
const MAX_NAME_LEN: usize = 253;
const MAX_LABEL_LEN: usize = 63;
/// How a pattern with a wildcard begins.
const WILDCARD: &str = "*.";

/// The name of a host, in lower case and without a final dot. The default is the empty name, which sorts
/// first.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DomainName(ArcStr);

/// A name such as `example.com`, which matches only itself, or `*.example.com`, which matches all names below
/// that one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DomainPattern(ArcStr);

/// A text that is no [`DomainName`] or [`DomainPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a domain name such as api.example.com or *.example.com{hint}", hint = advice(&self.0))]
pub struct InvalidDomain(String);

/// Says how to correct the usual mistakes. A URL is refused, because a policy would open more than its path.
fn advice(text: &str) -> &'static str {
    if text.contains('/') {
        "; write only the host, without scheme and path"
    } else if !text.is_ascii() {
        "; write an international name in its form with xn--, which the program idn2 prints"
    } else {
        ""
    }
}

impl DomainName {
    /// Joins the labels of a name in a DNS message. `None` if the name or a label is empty or too long, or
    /// has other characters than letters, digits, `-` and `_`.
    pub fn from_labels<'a>(labels: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
        let mut name = String::new();
        for label in labels {
            if label.is_empty() || label.len() > MAX_LABEL_LEN || !label.iter().all(is_allowed) {
                return None;
            }
            name.extend(label.iter().map(|byte| char::from(byte.to_ascii_lowercase())));
            name.push('.');
        }

        let name = name.strip_suffix('.')?;
        if name.len() > MAX_NAME_LEN {
            return None;
        }
        Some(Self(name.into()))
    }

    /// Returns whether this name is in a domain, which is in lower case.
    pub(crate) fn is_below(&self, domain: &str) -> bool {
        self.0.strip_suffix(domain.trim_end_matches('.')).is_some_and(|rest| rest.ends_with('.'))
    }
}

/// Parses a name of at least two labels, as policies have them.
impl FromStr for DomainName {
    type Err = InvalidDomain;

    fn from_str(text: &str) -> Result<Self, InvalidDomain> {
        let labels = text.strip_suffix('.').unwrap_or(text).split('.');
        match Self::from_labels(labels.map(str::as_bytes)) {
            Some(name) if name.0.contains('.') && name.0.parse::<IpAddr>().is_err() => Ok(name),
            Some(_) | None => Err(InvalidDomain(text.to_owned())),
        }
    }
}

impl DomainPattern {
    /// Returns whether the pattern matches the name. The wildcard stands for one or more whole labels.
    pub fn matches(&self, name: &DomainName) -> bool {
        match self.0.strip_prefix('*') {
            Some(dot_and_parent) => name.0.ends_with(dot_and_parent),
            None => self.0 == name.0,
        }
    }

    /// Returns a name that stands for all names of this pattern. Only patterns that match all of them match
    /// it.
    ///
    /// The name keeps the `*` as a label, which no real name has. It serves only to evaluate policies.
    pub fn representative(&self) -> DomainName {
        DomainName(self.0.clone())
    }
}

impl FromStr for DomainPattern {
    type Err = InvalidDomain;

    fn from_str(text: &str) -> Result<Self, InvalidDomain> {
        let (wildcard, rest) = match text.strip_prefix(WILDCARD) {
            Some(parent) => (WILDCARD, parent),
            None => ("", text),
        };
        // The error quotes the whole pattern, with its wildcard.
        let name: DomainName = rest.parse().map_err(|InvalidDomain(_)| InvalidDomain(text.to_owned()))?;
        Ok(Self(format!("{wildcard}{name}").into()))
    }
}

impl fmt::Display for DomainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for DomainPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
