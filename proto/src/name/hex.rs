//! Writes and parses bytes and MAC addresses in hexadecimal.

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

/// Returns the MAC address in the usual notation.
pub fn mac_to_text([a, b, c, d, e, f]: [u8; 6]) -> String {
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}

/// Parses a MAC address: six bytes with colons between.
pub fn mac_from_text(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    let mut parts = text.split(':');
    for byte in &mut mac {
        [*byte] = bytes_from_hex(parts.next()?)?;
    }
    if parts.next().is_none() { Some(mac) } else { None }
}

/// Returns two hexadecimal digits for each byte.
pub fn bytes_to_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Parses `N` bytes of two hexadecimal digits each, in upper or lower case.
pub fn bytes_from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    // The decoder panics on another length.
    (text.len() == 2 * N && HEXLOWER_PERMISSIVE.decode_mut(text.as_bytes(), &mut bytes).is_ok())
        .then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_number_of_digits_is_parsed() {
        assert_eq!(bytes_from_hex("0aFf"), Some([10, 255]));
        for text in ["", "0a", "0af", "0aff0", "0aff00", "+aff", "0a f", "0aä"] {
            assert_eq!(bytes_from_hex::<2>(text), None, "{text:?}");
        }
    }
}
