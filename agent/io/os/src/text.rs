//! Decodes the text that operators write: files in the encodings of their editors, and values with blanks
//! around them.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

/// The byte order mark. Editors on Windows write it at the beginning of a file.
pub const BOM: char = '\u{feff}';

/// Maximum size of a file with secrets, a token or settings, in MiB. Such files have a few lines.
pub const MAX_SETTINGS_MIB: usize = 1;

const MIB: usize = 1024 * 1024;

/// Returns the text without the blanks, line ends and byte order marks around it.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|letter: char| letter.is_whitespace() || letter == BOM)
}

/// Reads and [decodes](decode) a file of at most `max_mib` MiB.
pub fn read_file(path: &Path, max_mib: usize) -> io::Result<String> {
    decode(read_bytes(File::open(path)?, max_mib)?)
}

/// Reads at most `max_mib` MiB. Returns an error if there is more.
pub fn read_bytes(source: impl Read, max_mib: usize) -> io::Result<Vec<u8>> {
    let limit = max_mib * MIB;
    let mut bytes = Vec::new();
    // One more byte shows whether the source exceeds the limit.
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(io::Error::new(
            ErrorKind::FileTooLarge,
            format!("it exceeds the limit of {max_mib} MiB"),
        ));
    }
    Ok(bytes)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. The mark of UTF-8 stays in the text, because the keys
/// that are derived from a file of secrets depend on it (`weave_links::Secrets`). [`trim`] removes it.
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    let text = match Encoding::for_bom(&bytes) {
        Some((encoding, mark_len)) if encoding != UTF_8 => encoding
            .decode_without_bom_handling_and_without_replacement(&bytes[mark_len..])
            .map(Cow::into_owned),
        _ => String::from_utf8(bytes).ok(),
    };
    // UTF-16 without a mark can be valid UTF-8, with a NUL next to each letter.
    match text {
        Some(text) if !text.contains('\0') => Ok(text),
        _ => {
            let message = "it is neither UTF-8 text nor UTF-16 with a byte order mark: save it as UTF-8";
            Err(io::Error::new(ErrorKind::InvalidData, message))
        }
    }
}

/// Returns the text as editors save it: in UTF-8, and with CRLF and a byte order mark in UTF-8 and both kinds
/// of UTF-16.
#[cfg(any(test, feature = "testing"))]
pub fn encodings(text: &str) -> [Vec<u8>; 4] {
    let marked = format!("{BOM}{}", text.replace('\n', "\r\n"));
    let utf16 = |to_bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(to_bytes).collect();
    [text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_encodings_give_the_same_text() {
        for bytes in encodings("grün 🕸\n") {
            assert_eq!(trim(&decode(bytes).unwrap()), "grün 🕸");
        }
    }

    #[test]
    fn only_the_mark_of_utf8_stays_in_the_text() {
        assert_eq!(encodings("a").map(|bytes| decode(bytes).unwrap()), ["a", "\u{feff}a", "a", "a"]);
    }

    #[test]
    fn other_encodings_and_damaged_text_are_refused() {
        for bytes in [&b"gr\xfcn"[..], b"a\0b\0", b"\xff\xfea", b"\xff\xfe\0\xd8", b"\xff\xfe\0\0a\0\0\0"] {
            assert!(decode(bytes.to_vec()).unwrap_err().to_string().contains("save it as UTF-8"));
        }
    }

    #[test]
    fn endless_input_is_refused_at_the_limit() {
        assert_eq!(read_bytes(io::repeat(b'x').take(1 << 20), 1).unwrap().len(), 1 << 20);
        assert!(read_bytes(io::repeat(b'x'), 1).unwrap_err().to_string().contains("limit of 1 MiB"));
    }
}
