//! Damages valid inputs for the properties of parsers. Random bytes rarely pass a parser's first check.

use serde_json::{Value, json};

/// The kind of a change, its position, and its argument. All values are valid.
pub type Edit = (u8, u16, u8);

/// Half of all edits hit this many bytes at the start, where the headers are.
const HEAD_LEN: usize = 64;
/// Bytes at which a length or a sign changes its meaning.
const LIMITS: [u8; 8] = [0, 1, 3, 4, 5, 0x7f, 0x80, 0xff];

/// Returns `valid` with bytes changed, inserted or removed, cut off, or continued by a part of `other`.
pub fn damaged(valid: &[u8], other: &[u8], edits: &[Edit]) -> Vec<u8> {
    let mut bytes = valid.to_vec();
    for &(kind, position, argument) in edits {
        if bytes.is_empty() {
            break;
        }
        let reach = if kind < 0x80 { bytes.len() } else { bytes.len().min(HEAD_LEN) };
        let (at, number) = (usize::from(position) % reach, usize::from(argument));
        match kind % 8 {
            0 | 1 => bytes[at] ^= 1 << (argument % 8),
            2 => bytes[at] = argument,
            3 => bytes[at] = LIMITS[number % LIMITS.len()],
            4 => bytes.insert(at, argument),
            5 => drop(bytes.drain(at..bytes.len().min(at + 1 + number % 8))),
            6 => bytes.truncate(at),
            _ => {
                bytes.truncate(at);
                bytes.extend_from_slice(&other[other.len() * number / 256..]);
            }
        }
    }
    bytes
}

/// Returns `valid` with some values replaced: by those of other types, by extreme ones, or by damaged texts.
pub fn damaged_json(valid: &Value, edits: &[Edit]) -> Value {
    let mut document = valid.clone();
    for &(kind, position, argument) in edits {
        let pointers = pointers(&document);
        let pointer = &pointers[usize::from(position) % pointers.len()];
        let Some(value) = document.pointer_mut(pointer) else { continue };
        *value = match value.as_str() {
            Some(text) if kind < 0x80 => {
                let bytes = damaged(text.as_bytes(), text.as_bytes(), &[(kind, position / 64, argument)]);
                Value::from(String::from_utf8_lossy(&bytes))
            }
            Some(_) | None => odd_value(argument),
        };
    }
    document
}

/// Returns the JSON pointers (RFC 6901) of a value and of all values in it.
fn pointers(value: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(object) => {
            object.iter().map(|(key, child)| (key.replace('~', "~0").replace('/', "~1"), child)).collect()
        }
        Value::Array(items) => items.iter().enumerate().map(|(at, child)| (at.to_string(), child)).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    };
    let mut all = vec![String::new()];
    for (key, child) in children {
        all.extend(pointers(child).iter().map(|rest| format!("/{key}{rest}")));
    }
    all
}

fn odd_value(choice: u8) -> Value {
    let long_text = "é".repeat(100);
    let values =
        json!([null, true, 0, -1, 65_536, u64::MAX, 1.5, "", "/", "::/129", long_text, [], [null], {}]);
    let count = values.as_array().map_or(1, Vec::len);
    values[usize::from(choice) % count].clone()
}
