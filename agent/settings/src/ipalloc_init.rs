//! `--ipalloc-init`: who takes part in the first split of the range.

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use weave_os::text::trim;
use weave_proto::PeerName;

use super::values::list_items;

/// Who takes part in the first split of the range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IpallocInit {
    /// The founders agree. If their number is given, all peers need the same.
    Consensus(Option<NonZeroU16>),
    /// These peers split the range without an agreement. All peers need the same list.
    Seed(BTreeSet<PeerName>),
    /// This peer waits for the others and then requests a share.
    Observer,
}

/// A text that is no [`IpallocInit`].
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is no valid mode: {reason}; write consensus, consensus=3, seed=NAME,NAME or observer")]
pub struct IpallocInitError {
    text: String,
    reason: Reason,
}

#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error("there is no such mode")]
    UnknownMode,
    #[error("the number of founders must be from 1 to 65535")]
    Founders,
    #[error("{0}; write the name that `weave status --verbose` prints on that node, not its host name")]
    InvalidName(<PeerName as FromStr>::Err),
    #[error("{0} is listed twice")]
    RepeatedName(PeerName),
    #[error("the names of the seed peers are missing")]
    NoNames,
}

impl FromStr for IpallocInit {
    type Err = IpallocInitError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_mode(&trim(text).to_ascii_lowercase())
            .map_err(|reason| IpallocInitError { text: text.to_owned(), reason })
    }
}

fn parse_mode(text: &str) -> Result<IpallocInit, Reason> {
    let Some((mode, argument)) = text.split_once('=') else {
        return match text {
            "consensus" => Ok(IpallocInit::Consensus(None)),
            "observer" => Ok(IpallocInit::Observer),
            "seed" => Err(Reason::NoNames),
            _ => Err(Reason::UnknownMode),
        };
    };

    match mode.trim() {
        "consensus" => {
            let founders = argument.trim().parse().map_err(|_| Reason::Founders)?;
            Ok(IpallocInit::Consensus(Some(founders)))
        }
        "seed" => Ok(IpallocInit::Seed(parse_names(argument.trim())?)),
        _ => Err(Reason::UnknownMode),
    }
}

fn parse_names(text: &str) -> Result<BTreeSet<PeerName>, Reason> {
    let mut names = BTreeSet::new();
    for name in list_items(text) {
        let name = name.parse().map_err(Reason::InvalidName)?;
        if !names.insert(name) {
            return Err(Reason::RepeatedName(name));
        }
    }
    if names.is_empty() {
        return Err(Reason::NoNames);
    }
    Ok(names)
}

impl fmt::Display for IpallocInit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Consensus(None) => f.write_str("consensus"),
            Self::Consensus(Some(founders)) => write!(f, "consensus={founders}"),
            Self::Observer => f.write_str("observer"),
            Self::Seed(names) => {
                let names: Vec<_> = names.iter().map(ToString::to_string).collect();
                write!(f, "seed={}", names.join(","))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsed_mode_prints_as_the_same_text() {
        for text in ["consensus", "consensus=3", "observer", "seed=02:00:00:00:00:01,02:00:00:00:00:02"] {
            assert_eq!(text.parse::<IpallocInit>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_mode_is_refused_with_the_reason() {
        for (text, reason) in [
            ("", "no such mode"),
            ("quorum", "no such mode"),
            ("observer=1", "no such mode"),
            ("consensus=0", "number of founders"),
            ("consensus=", "number of founders"),
            ("consensus=70000", "number of founders"),
            ("seed", "missing"),
            ("seed=", "missing"),
            ("seed=node1", "is not a peer name"),
            ("seed=02:00:00:00:00:01,02:00:00:00:00:01", "twice"),
        ] {
            let error = text.parse::<IpallocInit>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text:?} gave {error:?}");
        }
    }
}
