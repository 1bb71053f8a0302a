//! Parses lists. Commas, blanks or both separate their items.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::{Arg, Command};
use weave_os::text::trim;

/// Splits a list into its items.
pub fn list_items(text: &str) -> impl Iterator<Item = &str> {
    trim(text).split(',').flat_map(str::split_whitespace)
}

/// The items in one word of the command line. clap would take a plain `Vec` for several words.
pub type List<T> = Vec<T>;

/// Parses a [`List`] of at least one item, with the parser for an item.
#[derive(Clone)]
pub struct ListOf<P>(pub P);

impl<P: TypedValueParser> TypedValueParser for ListOf<P> {
    type Value = List<P::Value>;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        word: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        let items: Vec<&OsStr> = match word.to_str() {
            Some(text) if list_items(text).next().is_some() => list_items(text).map(OsStr::new).collect(),
            // The word has no item, or is not UTF-8. The parser for an item gets all of it, and so reports what
            // it expects.
            Some(_) | None => vec![word],
        };
        items.into_iter().map(|item| self.0.parse_ref(command, arg, item)).collect()
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}
