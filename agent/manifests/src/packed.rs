//! Reads the stream in which `kubectl weave` sends the operator's files. The agent's image has no shell and
//! no tar.
//!
//! ```text
//! given SIZE NAME      a file that the operator has named. Its SIZE bytes follow this line
//! found SIZE NAME      the same for a file in a folder
//! end
//! ```

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use weave_os::text;

use super::files::{FoundFile, MAX_FILE_MIB, found_in_folder, from_text};

/// Maximum length of the line before a file. Linux allows 4,096 bytes for a path.
const MAX_HEADER_BYTES: u64 = 8192;

/// The line before a file.
struct Header {
    origin: Origin,
    /// The length of the file in bytes.
    size: u64,
    name: PathBuf,
}

enum Origin {
    /// The operator has named the file, so it counts whatever its name is.
    Given,
    InFolder,
}

/// Calls `visit` for each file of the stream at `path`. A stream that is cut short lacks the line `end`, and
/// gives an error. `visit` may have got an incomplete file before that.
pub(super) fn unpack(path: &Path, visit: &mut impl FnMut(&Path, FoundFile)) -> io::Result<()> {
    let mut stream = BufReader::new(File::open(path)?);
    while let Some(Header { origin, size, name }) = read_header(&mut stream)? {
        let mut content = (&mut stream).take(size);
        let found = match origin {
            Origin::Given => Some(from_text(read_text(&mut content, MAX_FILE_MIB))),
            Origin::InFolder => found_in_folder(&name, |max_mib| read_text(&mut content, max_mib)),
        };
        if let Some(found) = found {
            visit(&name, found);
        }
        // A file that is skipped or too large is not read to its end.
        io::copy(&mut content, &mut io::sink())?;
    }
    Ok(())
}

/// Reads the line before a file. `None` if it is the last line of the stream.
fn read_header(stream: impl BufRead) -> io::Result<Option<Header>> {
    let mut line = Vec::new();
    stream.take(MAX_HEADER_BYTES).read_until(b'\n', &mut line)?;
    let line = String::from_utf8_lossy(line.strip_suffix(b"\n").ok_or_else(damaged)?);

    let words: Vec<_> = line.splitn(3, ' ').collect();
    let (origin, size, name) = match words[..] {
        ["end"] => return Ok(None),
        ["given", size, name] => (Origin::Given, size, name),
        ["found", size, name] => (Origin::InFolder, size, name),
        _ => return Err(damaged()),
    };
    let size = size.parse().map_err(|_| damaged())?;
    Ok(Some(Header { origin, size, name: name.into() }))
}

fn read_text(content: impl Read, max_mib: usize) -> io::Result<String> {
    text::decode(text::read_bytes(content, max_mib)?)
}

fn damaged() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the files from `kubectl weave` are incomplete or damaged: try again",
    )
}
