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

impl FromStr for IpallocInit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let refused = |reason: String| {
            format!(
                "{text:?} is no valid mode: {reason}; write consensus, consensus=3, seed=NAME,NAME or observer"
            )
        };
        let text = trim(text).to_ascii_lowercase();
        match text.split_once('=').map(|(mode, rest)| (mode.trim(), rest.trim())) {
            None if text == "consensus" => Ok(Self::Consensus(None)),
            None if text == "observer" => Ok(Self::Observer),
            None if text == "seed" => parse_names("").map(Self::Seed).map_err(refused),
            Some(("consensus", founders)) => founders
                .parse()
                .map(|founders| Self::Consensus(Some(founders)))
                .map_err(|_| refused("the number of founders must be from 1 to 65535".to_owned())),
            Some(("seed", names)) => parse_names(names).map(Self::Seed).map_err(refused),
            Some(_) | None => Err(refused("there is no such mode".to_owned())),
        }
    }
}

fn parse_names(text: &str) -> Result<BTreeSet<PeerName>, String> {
    let mut names = BTreeSet::new();
    for name in list_items(text) {
        let name = name.parse::<PeerName>().map_err(|error| {
            format!(
                "{error}; write the name that `weave status --verbose` prints on that node, not its host name"
            )
        })?;
        if !names.insert(name) {
            return Err(format!("{name} is listed twice"));
        }
    }
    if names.is_empty() {
        return Err("the names of the seed peers are missing".to_owned());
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
            let error = text.parse::<IpallocInit>().unwrap_err();
            assert!(error.contains(reason), "{text:?} gave {error:?}");
        }
    }
}
