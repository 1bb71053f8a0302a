//! The arithmetic of the Internet checksum (RFC 1071): sums of 16-bit words in ones' complement.

/// Adds up the 16-bit words of at most 64 KiB. An odd last byte is the high half of a word.
#[inline]
pub(crate) fn sum_words(bytes: &[u8]) -> u32 {
    let (words, rest) = bytes.as_chunks::<2>();
    let sum: u32 = words.iter().map(|&word| u32::from(u16::from_be_bytes(word))).sum();
    sum + rest.first().map_or(0, |&last| u32::from(last) << 8)
}

/// Reduces a sum to 16 bits by adding the carries back in.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "folded to 16 bits just before")]
pub(crate) const fn fold(mut sum: u32) -> u16 {
    while sum >> 16 != 0 {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}
