//! The domain of the containers' names, and the names in it.

use std::fmt;
use std::str::FromStr;

use weave_proto::labels::{MAX_NAME_LEN, is_valid_name};
use weave_proto::peer::directory::MAX_NAMES;

/// The longest name that DNS allows, in bytes and without a final dot.
const MAX_FQDN_LEN: usize = 253;
/// The longest domain in bytes. It leaves room for the longest name and a dot.
const MAX_DOMAIN_LEN: usize = MAX_FQDN_LEN - MAX_NAME_LEN - 1;

/// A domain in lower case, without a final dot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain(String);

/// The error for a text that is no valid domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "write a domain such as weave.local, with at most {MAX_DOMAIN_LEN} letters, digits, '-', '_' and dots"
)]
pub struct InvalidDomain;

/// Why a name cannot be added.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// It has other characters, or is too long.
    #[error(
        "{0:?} is not a valid name: use letters, digits, '-' and '_', at most 63 between two dots and {MAX_NAME_LEN} before the domain"
    )]
    Invalid(String),
    /// It has another domain.
    #[error("{0:?} is not in the domain {1}")]
    OutsideDomain(String, Domain),
    /// The node has too many.
    #[error(
        "this node has {MAX_NAMES} addresses with names, which is the limit: remove some with `weave dns-remove`"
    )]
    TooMany,
}

impl Domain {
    /// Returns a name in lower case and without this domain. A name with a final dot must be in the domain.
    ///
    /// # Errors
    /// Returns an error if the name is invalid or has another domain.
    pub fn relative(&self, name: &str) -> Result<String, NameError> {
        let lower = name.to_ascii_lowercase();
        let relative = match self.strip(lower.strip_suffix('.').unwrap_or(&lower)) {
            Some(relative) => relative,
            None if lower.ends_with('.') => {
                return Err(NameError::OutsideDomain(name.trim_end_matches('.').to_owned(), self.clone()));
            }
            None => &lower,
        };
        if is_valid_name(relative) {
            Ok(relative.to_owned())
        } else {
            Err(NameError::Invalid(name.to_owned()))
        }
    }

    /// Returns the part of a name before this domain. It is empty for the domain itself. `None` for names
    /// outside.
    pub fn strip<'a>(&self, lowercase_name: &'a str) -> Option<&'a str> {
        let rest = lowercase_name.strip_suffix(self.0.as_str())?;
        if rest.is_empty() { Some(rest) } else { rest.strip_suffix('.') }
    }
}

impl FromStr for Domain {
    type Err = InvalidDomain;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let domain = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        if is_valid_name(&domain) && domain.len() <= MAX_DOMAIN_LEN {
            Ok(Self(domain))
        } else {
            Err(InvalidDomain)
        }
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_lose_their_domain_and_letter_case() {
        let domain: Domain = "Weave.Local.".parse().unwrap();
        for (name, relative) in [
            ("Web", "web"),
            ("a.b.WEAVE.local.", "a.b"),
            ("db.weave.local", "db"),
            ("xweave.local", "xweave.local"),
        ] {
            assert_eq!(domain.relative(name).as_deref(), Ok(relative));
        }
        for name in ["", "weave.local", "a b", "a..b", "wéb", &"x".repeat(64), &["x"; 65].join(".")] {
            assert_eq!(domain.relative(name), Err(NameError::Invalid(name.to_owned())));
        }
        assert!(matches!(domain.relative("web.example.com."), Err(NameError::OutsideDomain(..))));
        assert!(["", ".", "a..b", "a b"].iter().all(|text| text.parse::<Domain>().is_err()));
    }
}
