//! Writes and parses the settings in a join token.
//!
//! The token has them as a command line, such as `--encrypt --ipalloc-range 10.64.0.0/16`. A node that joins
//! saves this line, so that later starts need no token.

use std::io;
use std::path::{Path, PathBuf};

use weave_os::text::{self, MAX_SETTINGS_MIB};
use weave_state_files::data_dir::MESH_OPTIONS;

use crate::table::{Setting, TABLE, Values};
use crate::values::{OptionForm, SWITCH_ON};

/// What each option begins with.
const PREFIX: &str = "--";

/// A line is not a sequence of options.
#[derive(Debug, thiserror::Error)]
#[error("a word is neither an option nor its value")]
pub struct ParseError;

/// Why the saved line cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("{}: {error}", path.display())]
    Parse { path: PathBuf, error: ParseError },
}

/// Returns values as a line of options, in the order of the table. Leaves out unknown names.
pub fn line(values: &Values) -> String {
    let mut options = Vec::new();
    for setting in TABLE {
        if let Some(value) = values.get(setting.name) {
            options.push(format_option(setting, value));
        }
    }
    options.join(" ")
}

fn format_option(setting: &Setting, value: &str) -> String {
    let name = setting.name;
    match (setting.option.map(|option| option.form), value) {
        (Some(OptionForm::Switch), SWITCH_ON) => format!("{PREFIX}{name}"),
        (Some(OptionForm::OneWord), _) => format!("{PREFIX}{name}={value}"),
        (Some(OptionForm::Switch | OptionForm::TwoWords) | None, _) => format!("{PREFIX}{name} {value}"),
    }
}

/// Returns the last value of each option in a line such as `--switch --name value --name=value`.
///
/// Names and values are not checked, because the token of a later version may have unknown ones.
///
/// # Errors
/// Returns an error if a value follows no option.
pub fn parse(line: &str) -> Result<Values, ParseError> {
    let mut values = Values::new();
    let mut words = line.split_whitespace().peekable();
    while let Some(word) = words.next() {
        let option = word.strip_prefix(PREFIX).ok_or(ParseError)?;
        let (name, value) = if let Some(parts) = option.split_once('=') {
            parts
        } else if let Some(value) = words.next_if(|next| !next.starts_with(PREFIX)) {
            (option, value)
        } else {
            (option, SWITCH_ON)
        };
        values.insert(name.to_owned(), value.to_owned());
    }
    Ok(values)
}

/// Returns the values of the last token. `None` if the node has saved none.
///
/// # Errors
/// Returns an error if the file is unreadable or damaged.
pub fn load(data_dir: &Path) -> Result<Option<Values>, LoadError> {
    let file = MESH_OPTIONS.at(data_dir);
    let Some(line) = file.read(|reader| text::decode(text::read_bytes(reader, MAX_SETTINGS_MIB)?))? else {
        return Ok(None);
    };
    let values = parse(&line).map_err(|error| LoadError::Parse { path: file.path().to_owned(), error })?;
    Ok(Some(values))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_an_option_is_written_as_it_was_read() {
        let text = "--encrypt --multicast false --ipalloc-range 10.64.0.0/16 --dns-domain=--a.b";
        assert_eq!(line(&parse(text).unwrap()), text);
    }

    #[test]
    fn value_without_an_option_is_refused() {
        assert!(parse("--mtu 1400 1500").is_err());
    }
}
