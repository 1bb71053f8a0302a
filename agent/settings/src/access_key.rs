//! The access key, which a browser needs to read the flow log.
//!
//! Every user of a node can connect to the HTTP port, but only root may see who talks to whom. So `weave ui`
//! writes a random key into a file that only root can read, and prints it. The server reads that file at each
//! request. Without the file, it refuses all requests, so deleting the file revokes the key.

use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_os::random::random_bytes;
use zeroize::Zeroizing;

/// The length of a key in hexadecimal digits: 128 bits.
const KEY_LEN: usize = 32;
/// Only the owner, root, may read the key.
const FILE_MODE: u32 = 0o600;

/// The file with the access key. It need not exist.
#[derive(Debug, Clone)]
pub struct AccessKeyFile(PathBuf);

impl AccessKeyFile {
    /// Returns the file of the agent that has its sockets in `run_dir`.
    pub fn at(run_dir: &Path) -> Self {
        Self(run_dir.join("ui-key"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the key. Creates a new one if the file is missing, damaged or unreadable.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written, for example by another user than root.
    pub fn read_or_create(&self) -> io::Result<Zeroizing<String>> {
        match self.read() {
            Ok(Some(key)) => return Ok(key),
            Ok(None) => {}
            // No data depends on the old key. Browsers only need the new link.
            Err(error) => {
                tracing::debug!(%error, file = %self.0.display(), "replacing an unreadable access key");
            }
        }
        let key = Zeroizing::new(format!("{:0KEY_LEN$x}", u128::from_be_bytes(random_bytes())));
        weave_files::replace(&self.0, key.as_bytes(), FILE_MODE)?;
        Ok(key)
    }

    /// Returns true if `offered` is the key. While the file is unreadable, no key is accepted.
    pub fn accepts(&self, offered: &str) -> bool {
        let key = match self.read() {
            Ok(Some(key)) => key,
            Ok(None) => return false,
            Err(error) => {
                // Every user can send requests, so a warning would let them fill the log.
                tracing::debug!(%error, file = %self.0.display(), "cannot read the access key");
                return false;
            }
        };
        // All digits are compared, so that the time of a refusal does not show how many were right.
        let differences = key.bytes().zip(offered.bytes()).fold(0, |bits, (own, other)| bits | (own ^ other));
        offered.len() == KEY_LEN && differences == 0
    }

    /// Returns the key, or `None` if the file is missing or contains anything else.
    fn read(&self) -> io::Result<Option<Zeroizing<String>>> {
        let bytes = match fs::read(&self.0) {
            Ok(bytes) => Zeroizing::new(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        if bytes.len() != KEY_LEN || !bytes.iter().all(u8::is_ascii_hexdigit) {
            return Ok(None);
        }
        Ok(Some(Zeroizing::new(String::from_utf8_lossy(&bytes).into_owned())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_key_is_replaced() {
        let run_dir = tempfile::tempdir().unwrap();
        let file = AccessKeyFile::at(run_dir.path());
        // Even root cannot read a link to itself.
        std::os::unix::fs::symlink(file.path(), file.path()).unwrap();
        assert!(file.read().is_err());

        let key = file.read_or_create().unwrap();
        assert!(file.accepts(&key));
    }
}
