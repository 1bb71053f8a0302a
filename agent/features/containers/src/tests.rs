use serde::de::DeserializeOwned;
use serde_json::Value;

/// Parses a response of a runtime. `null` gives the default.
pub(super) fn parse<T: DeserializeOwned + Default>(json: Value) -> T {
    serde_json::from_value::<Option<T>>(json).unwrap().unwrap_or_default()
}
