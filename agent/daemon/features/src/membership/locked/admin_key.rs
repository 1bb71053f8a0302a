//! Keeps the private admin key in a file. A backup is a copy of that file.

use std::io;
use std::path::Path;
use std::sync::Arc;

use weave_base::data_dir::{ADMIN_KEY, DataFile};
use weave_base::identity::Identity;
use weave_base::text::{self, MAX_SETTINGS_MIB};
use weave_proto::PeerUid;
use weave_proto::name::{bytes_from_hex, bytes_to_hex};
use weave_proto::peer::Signer;

/// Tells the private key from the public one, which has as many digits.
const PREFIX: &str = "weave-admin-secret-";

#[derive(Debug)]
pub struct AdminKeyFile(DataFile);

impl AdminKeyFile {
    pub fn at(data_dir: &Path) -> Self {
        Self(ADMIN_KEY.at(data_dir))
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(super) fn read(&self) -> io::Result<Option<Identity>> {
        self.0.read(|reader| {
            let text = text::decode(text::read_bytes(reader, MAX_SETTINGS_MIB)?)?;
            parse(&text).ok_or_else(|| io::Error::other("it is damaged"))
        })
    }

    /// Replaces the key. `None` removes the file.
    pub(super) fn write(&self, key: Option<&Identity>) -> io::Result<()> {
        key.map_or_else(|| self.0.remove(), |key| self.0.write(to_text(key)))
    }
}

pub(super) fn to_text(key: &Identity) -> String {
    format!("{PREFIX}{}\n", bytes_to_hex(key.seed()))
}

pub(super) fn parse(text: &str) -> Option<Identity> {
    Identity::from_seed(bytes_from_hex(text::trim(text).strip_prefix(PREFIX)?)?, PeerUid(1)).ok()
}

pub(super) fn signer(key: Identity) -> Arc<dyn Signer> {
    Arc::new(key)
}

#[cfg(test)]
mod tests {
    use weave_lab::releases::{archives_with, unpack};

    use super::*;

    #[test]
    fn released_key_and_its_backup_are_the_trusted_key() {
        for archive in archives_with(ADMIN_KEY.name) {
            let dir = tempfile::tempdir().unwrap();
            let report = unpack(&archive, dir.path());
            let backup = std::fs::read_to_string(dir.path().join("admin-key.backup")).unwrap();
            for key in [AdminKeyFile::at(dir.path()).read().unwrap(), parse(&backup)] {
                assert_eq!(report["membership"]["admin_key"], bytes_to_hex(&key.unwrap().key().0));
            }
        }
    }
}
