//! Reads names as people type and paste them, and finds the name that a mistyped one stands for.

use std::collections::BTreeSet;

use url::Position;
use weave_os::text::trim;

/// A suggestion differs by at most one typo per this many letters.
const LETTERS_PER_TYPO: usize = 3;
/// Long names often share a namespace or a domain, so their length does not allow more typos.
const MAX_TYPOS: usize = 2;

/// The parts of a URL that say where it leads.
pub struct Url {
    pub scheme: String,
    /// The host with its port.
    pub(crate) authority: String,
    /// The name or address, without brackets.
    pub host: String,
    pub port: Option<u16>,
}

impl Url {
    /// Returns `None` if the text is not a URL with a host.
    pub fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = trim(text).split_once("://")?;
        // With a scheme that it knows, the parser would drop the default port, and change the host's spelling.
        let url = url::Url::parse(&format!("any://{rest}")).ok()?;
        Some(Self {
            scheme: scheme.to_ascii_lowercase(),
            authority: url[Position::BeforeHost..Position::AfterPort].to_owned(),
            host: url.host_str()?.trim_matches(['[', ']']).to_owned(),
            port: url.port(),
        })
    }
}

/// Returns the host of a URL, or any other text without the blanks around it.
pub fn host_or_text(text: &str) -> String {
    Url::parse(text).map_or_else(|| trim(text).to_owned(), |url| url.host)
}

/// Returns a name in small letters and without a final dot. Of a URL, it returns the host.
pub fn plain_name(text: &str) -> String {
    let name = host_or_text(text);
    name.strip_suffix('.').unwrap_or(&name).to_ascii_lowercase()
}

/// Returns a suffix for an error message that suggests the name nearest to `text`. Without a suggestion it is
/// empty, so callers can always append it.
pub fn did_you_mean(text: &str, names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    nearest_name(text, names).map_or_else(String::new, |name| format!(". Did you mean {name}?"))
}

/// Returns the name that differs from `text` by the fewest typos. `None` if none is near, or several are
/// equally near. A name without any typo is left out, because the operator has just tried it.
fn nearest_name(text: &str, names: impl IntoIterator<Item = impl AsRef<str>>) -> Option<String> {
    let text = plain_name(text);
    let max_typos = (text.len() / LETTERS_PER_TYPO).clamp(1, MAX_TYPOS);
    let mut near = BTreeSet::new();
    for name in names {
        let typos = strsim::osa_distance(&text, &plain_name(name.as_ref()));
        if (1..=max_typos).contains(&typos) {
            near.insert((typos, name.as_ref().to_owned()));
        }
    }
    let (fewest, name) = near.pop_first()?;
    let is_tied = near.iter().any(|(typos, _)| *typos == fewest);
    if is_tied { None } else { Some(name) }
}
