//! Reads the keys of the configuration one by one, so that an error can name its key and show the value.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use weave_proto::local::cni::{CniError, ErrorCode};

/// A JSON object of the configuration.
pub(super) struct Section {
    /// Precedes a key in error messages, such as `ipam.`.
    path: &'static str,
    object: Map<String, Value>,
}

impl Section {
    pub(super) const fn new(path: &'static str, object: Map<String, Value>) -> Self {
        Self { path, object }
    }

    /// Removes a key and returns its value. `None` if it is missing or null.
    pub(super) fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, CniError> {
        let Some(value) = self.object.remove(key).filter(|value| !value.is_null()) else { return Ok(None) };
        let text = value.to_string();
        serde_json::from_value(value).map(Some).map_err(|error| {
            let msg = format!("cannot read {}{key} in the configuration: {error}", self.path);
            CniError::new(ErrorCode::Decode, msg).with_details(format!("it is {}", shortened(&text)))
        })
    }
}

fn shortened(text: &str) -> String {
    /// Enough to find the value in a file.
    const MAX_SHOWN: usize = 60;
    if text.chars().count() <= MAX_SHOWN {
        text.to_owned()
    } else {
        text.chars().take(MAX_SHOWN).chain(['…']).collect()
    }
}
