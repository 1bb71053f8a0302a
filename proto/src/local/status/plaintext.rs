//! The peers without encryption in a mesh that has it elsewhere.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Nickname;

/// The most peers that are named.
const MAX_NAMED: usize = 8;

/// The peers that allow unencrypted packets, although other peers require encryption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PlaintextPeers {
    /// Their number. One such peer alone has no unencrypted path, because all others require encryption.
    pub count: usize,
    /// The host names of the first eight.
    pub nicknames: Vec<Nickname>,
}

impl PlaintextPeers {
    /// Counts `all` such peers, and keeps the first names in sorted order. `None` if there is no such peer.
    pub fn new(mut all: Vec<&Nickname>) -> Option<Self> {
        if all.is_empty() {
            return None;
        }
        all.sort_unstable_by_key(|nickname| nickname.as_str());
        let count = all.len();
        let nicknames = all.into_iter().take(MAX_NAMED).cloned().collect();
        Some(Self { count, nicknames })
    }

    /// Returns whether packets between two of these peers can be unencrypted.
    pub const fn has_pair(&self) -> bool {
        self.count > 1
    }
}

/// Writes `a and b`, `a, b and c`, or `a, b and 7 more`.
impl fmt::Display for PlaintextPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names: Vec<_> = self.nicknames.iter().map(ToString::to_string).collect();
        if self.count > names.len() {
            names.push(format!("{} more", self.count - names.len()));
        }
        match names.as_slice() {
            [] => Ok(()),
            [only] => f.write_str(only),
            [others @ .., last] => write!(f, "{} and {last}", others.join(", ")),
        }
    }
}
