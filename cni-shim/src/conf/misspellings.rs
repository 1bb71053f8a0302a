//! Finds misspelled keys in the network configuration, which would otherwise be ignored silently.

use serde_json::{Map, Value};

/// Keys of this plugin that the CNI specification does not define.
const OWN_KEYS: [&str; 7] = ["bridge", "mtu", "hairpinMode", "isGateway", "ipMasq", "runDir", "dataDir"];

/// The shortest key that counts as a part of another. A shorter one may be that by chance.
const MIN_PART_LEN: usize = 5;

/// Returns a warning for each unknown key that resembles one of [`OWN_KEYS`], such as `MTU` or `hairpin`.
pub(crate) fn warnings(input: &[u8]) -> Vec<String> {
    let Ok(object) = serde_json::from_slice::<Map<String, Value>>(input) else { return Vec::new() };

    let mut warnings = Vec::new();
    for key in object.keys() {
        if !OWN_KEYS.contains(&key.as_str())
            && let Some(own) = OWN_KEYS.into_iter().find(|own| resembles(key, own))
        {
            warnings.push(format!("the key {key:?} of the configuration is ignored: did you mean {own:?}?"));
        }
    }
    warnings
}

/// Returns true if two keys differ only in case, `_` and `-`, or if one contains the other.
fn resembles(key: &str, own: &str) -> bool {
    let key = normalized(key);
    let own = normalized(own);
    key == own || (key.len() >= MIN_PART_LEN && (key.contains(&own) || own.contains(&key)))
}

fn normalized(key: &str) -> String {
    key.to_lowercase().replace(['_', '-'], "")
}
