//! Parses YAML and JSON within fixed limits, so that no file can exhaust the memory.

use serde_json::Value;

/// Maximum number of keys, values and collections in a file. Real manifests have about one per 15 bytes.
const MAX_VALUES: usize = 10_000_000;
/// Maximum nesting. The deepest real objects are CustomResourceDefinitions, with about 40 levels.
const MAX_DEPTH: usize = 64;
/// How many MiB of text the aliases of a file may add. Real ones repeat labels or a container.
const MAX_ALIAS_MIB: usize = 16;
/// How many values the aliases of a file may add. Each can take some hundred bytes of memory.
const MAX_ALIAS_VALUES: usize = 250_000;

/// Why a text is not read as YAML or JSON.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("{0}; put a value that begins with * in quotes, such as \"*.example.com\"")]
    UnknownAnchor(Box<serde_saphyr::Error>),
    #[error(
        "it exceeds a limit: {MAX_VALUES} values and {MAX_DEPTH} levels; aliases may add {MAX_ALIAS_VALUES} values \
         and {MAX_ALIAS_MIB} MiB"
    )]
    TooLarge,
    #[error("{0}")]
    Malformed(Box<serde_saphyr::Error>),
}

impl From<serde_saphyr::Error> for ParseError {
    fn from(error: serde_saphyr::Error) -> Self {
        use serde_saphyr::Error;

        // The parser wraps an error in others if an alias causes it.
        let mut cause = &error;
        while let Error::AliasError { error: inner, .. } | Error::WithSnippet { error: inner, .. } = cause {
            cause = inner;
        }

        if matches!(cause, Error::UnknownAnchor { .. }) {
            Self::UnknownAnchor(Box::new(error))
        } else if matches!(cause, Error::Budget { .. }) {
            Self::TooLarge
        } else {
            Self::Malformed(Box::new(error))
        }
    }
}

/// Returns the first document of a text in YAML. `None` if the text has no document.
pub fn first_document(text: &str) -> Result<Option<Value>, ParseError> {
    Ok(parse(text)?.into_iter().next())
}

/// Returns all documents of a text.
pub(super) fn parse(text: &str) -> Result<Vec<Value>, ParseError> {
    // The parser's limits include what YAML aliases repeat. Without aliases, a file has fewer values than
    // bytes. So the file's length plus an allowance limits what the aliases add.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: MAX_VALUES.min(text.len() + MAX_ALIAS_VALUES),
            max_total_scalar_bytes: text.len() + (MAX_ALIAS_MIB << 20),
            max_depth: MAX_DEPTH,
            // The limits above bound the memory, so the parser's other limits are lifted.
            max_events: usize::MAX,
            max_documents: usize::MAX,
            max_aliases: usize::MAX,
            max_anchors: usize::MAX,
            max_merge_keys: usize::MAX,
            enforce_alias_anchor_ratio: false,
        },
        with_snippet: false,
    };
    Ok(serde_saphyr::from_multiple_with_options(text, options)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_text_differs_from_an_empty_one() {
        assert!(matches!(first_document(""), Ok(None)));
        assert!(matches!(first_document("a: ["), Err(ParseError::Malformed(_))));
    }

    #[test]
    fn parser_errors_are_told_apart_by_their_cause() {
        assert!(matches!(parse("a: *.example.com"), Err(ParseError::UnknownAnchor(_))));
        assert!(matches!(parse("a: ["), Err(ParseError::Malformed(_))));

        let deep = format!("{}{}", "[".repeat(100), "]".repeat(100));
        assert!(matches!(parse(&deep), Err(ParseError::TooLarge)));
        let repeated = format!("a: &a {}\nb: [{}]\n", "x".repeat(100_000), "*a,".repeat(1000));
        assert!(matches!(parse(&repeated), Err(ParseError::TooLarge)));
    }
}
