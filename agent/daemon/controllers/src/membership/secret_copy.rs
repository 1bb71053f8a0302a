//! This node's copy of the mesh secret, in the data directory.

use std::io;

use weave_os::text::{self, MAX_SETTINGS_MIB};
use weave_state_files::data_dir::DataFile;

pub fn read(copy: &DataFile) -> io::Result<String> {
    let text = copy.read(|reader| text::decode(text::read_bytes(reader, MAX_SETTINGS_MIB)?))?;
    text.ok_or_else(|| {
        io::Error::other(format!("the copy of the secret, {}, is missing", copy.path().display()))
    })
}

/// Replaces the copy if it differs.
pub fn write(copy: &DataFile, text: &str) -> io::Result<()> {
    if read(copy).is_ok_and(|old| old == text) {
        return Ok(());
    }
    copy.write(text)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn copy_is_private_and_replaced_without_leftovers() {
        let dir = tempfile::tempdir().unwrap();
        let copy = weave_state_files::data_dir::SECRET.at(dir.path());
        write(&copy, "one\n").unwrap();
        write(&copy, "two\n").unwrap();
        assert_eq!(std::fs::read_to_string(copy.path()).unwrap(), "two\n");
        assert_eq!(std::fs::metadata(copy.path()).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
