//! The settings in a join token, which has them as words of a command line. A node that joins saves these
//! words.

use std::path::Path;

use anyhow::{Context as _, Result};
use weave_os::text::{self, MAX_SETTINGS_MIB};
use weave_peer::JoinToken;
use weave_state_files::data_dir::MESH_OPTIONS;

use crate::table::{DNS_DOMAIN, SECOND_NAMES, TABLE, Values};

/// Returns values as options.
pub fn line(values: &Values) -> String {
    let mut options = Vec::new();
    for setting in TABLE {
        let name = setting.name;
        let Some(value) = values.get(name) else { continue };
        if name == DNS_DOMAIN.name {
            // A domain may begin with a hyphen.
            options.push(format!("--{name}={value}"));
        } else if value == "true" {
            options.push(format!("--{name}"));
        } else {
            options.push(format!("--{name} {value}"));
        }
    }
    options.join(" ")
}

/// Returns the last value of each option in `--switch --name value --name=value`.
pub fn parse(line: &str) -> Result<Values> {
    let mut values = Values::new();
    let mut words = line.split_whitespace().peekable();
    while let Some(word) = words.next() {
        let option = word.strip_prefix("--").context("a word is neither an option nor its value")?;
        let (name, value) = match option.split_once('=') {
            Some(parts) => parts,
            None => (option, words.next_if(|next| !next.starts_with("--")).unwrap_or("true")),
        };
        values.insert(name.to_owned(), value.to_owned());
    }
    Ok(values)
}

/// Returns the values of the last token. `None` if the node has saved none.
pub fn load(data_dir: &Path) -> Result<Option<Values>> {
    let file = MESH_OPTIONS.at(data_dir);
    let line = file.read(|reader| text::decode(text::read_bytes(reader, MAX_SETTINGS_MIB)?))?;
    line.as_deref().map(parse).transpose().with_context(|| file.path().display().to_string())
}

/// Returns whether the agent gets `--second-names` from the token in this process's environment, or from an
/// earlier one.
///
/// An invalid token or an unreadable file counts as no. Commands must work for users who cannot read the data
/// directory, and the agent reports these errors when it starts.
pub fn inherits_second_names(data_dir: &Path) -> bool {
    let token = std::env::var_os("WEAVE_TOKEN").and_then(|text| text.to_str()?.parse::<JoinToken>().ok());
    let values = match token {
        Some(token) => parse(&token.options).ok(),
        None => load(data_dir).unwrap_or_default(),
    };
    values.unwrap_or_default().get(SECOND_NAMES.name).is_some_and(|value| value == "true")
}
