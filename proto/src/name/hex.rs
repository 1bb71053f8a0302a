//! Writes and parses bytes and MAC addresses in hexadecimal.

const RADIX: u32 = 16;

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
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Parses `N` bytes of two hexadecimal digits each. Unlike `u8::from_str_radix`, it refuses a sign.
pub fn bytes_from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let mut digits = text.chars();
    for byte in &mut bytes {
        let high = digits.next()?.to_digit(RADIX)?;
        let low = digits.next()?.to_digit(RADIX)?;
        *byte = u8::try_from(high * RADIX + low).ok()?;
    }
    if digits.next().is_none() { Some(bytes) } else { None }
}
