//! Encodes a signed member list as its difference from one that the receiver has. So a join costs each link a
//! few hundred bytes.

use super::{DecodeError, EncodeError, Kind, append, decode_exactly, difference};
use crate::peer::members::SignedList;

/// Returns the bytes of a list, to which differences refer.
///
/// # Errors
/// Returns an error if bincode cannot encode the list.
pub fn encode_list(list: &SignedList) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = Vec::new();
    append(&mut bytes, Kind::Members, list)?;
    Ok(bytes)
}

/// Returns the difference between two results of [`encode_list`]. `base` may also be empty.
///
/// # Errors
/// Returns an error if bincode cannot encode the difference.
pub fn list_difference(base: &[u8], list: &[u8]) -> Result<Vec<u8>, EncodeError> {
    difference::between(Kind::Members, base, list)
}

/// Reverses [`list_difference`] and [`encode_list`]. It does not verify the signature.
///
/// # Errors
/// Returns an error unless the result is exactly one list within its limits.
pub fn decode_list(base: &[u8], difference: &[u8]) -> Result<SignedList, DecodeError> {
    let kind = Kind::Members;
    let signed: SignedList = decode_exactly(kind, &difference::apply(kind, base, difference)?)?;
    if !signed.list.is_valid() {
        let reason = "its list exceeds a limit, or is out of order".to_owned();
        return Err(DecodeError::Malformed { kind, reason });
    }
    Ok(signed)
}
