//! Keeps the private admin key in a file. Another key in that file is renamed, and never overwritten.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use weave_os::text;
use weave_proto::peer::Signer;
use weave_state_files::data_dir::{ADMIN_KEY, DataFile};
use weave_state_files::identity::Identity;
use weave_store::backup::{MAX_BACKUP_MIB, key_to_text, parse_key};
use zeroize::Zeroizing;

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
            let text = Zeroizing::new(text::decode(text::read_bytes(reader, MAX_BACKUP_MIB)?)?);
            parse_key(&text).ok_or_else(|| io::Error::other("it is damaged"))
        })
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.0.remove()
    }

    /// Saves a key, and calls `store`. If either fails, the file is as before. Returns the new path of the former file.
    pub(super) fn replace(
        &self,
        key: &Identity,
        store: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Option<PathBuf>> {
        if self.read().is_ok_and(|found| found.is_some_and(|found| found.key() == key.key())) {
            return store().map(|()| None);
        }

        let former = if self.0.exists() { self.unused_former_path() } else { None };
        if let Some(former) = &former {
            fs::rename(self.path(), former)?;
        }

        let text = Zeroizing::new(key_to_text(key));
        if let Err(error) = self.0.write(text.as_bytes()).and_then(|()| store()) {
            // If this fails too, the status reports the wrong key.
            let _ = match former {
                Some(former) => fs::rename(former, self.path()),
                None => self.remove(),
            };
            return Err(error);
        }
        Ok(former)
    }

    /// Returns the first path with the extension `former-N` that does not exist.
    fn unused_former_path(&self) -> Option<PathBuf> {
        let mut paths = (1..u32::MAX).map(|number| self.path().with_extension(format!("former-{number}")));
        paths.find(|path| !path.exists())
    }
}

pub(super) fn signer(key: Identity) -> Arc<dyn Signer> {
    Arc::new(key)
}

#[cfg(test)]
mod tests {
    use weave_lab::releases::{archives_with, unpack};
    use weave_proto::PeerUid;
    use weave_proto::name::bytes_to_hex;

    use super::*;

    #[test]
    fn former_key_survives_a_failed_and_a_successful_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let file = AdminKeyFile::at(dir.path());
        let [old, new] = [1, 2].map(|byte| Identity::from_seed([byte; 32], PeerUid(1)).unwrap());
        assert_eq!(file.replace(&old, || Ok(())).unwrap(), None);
        file.replace(&new, || Err(io::Error::other("full"))).unwrap_err();
        assert_eq!(file.read().unwrap().unwrap().key(), old.key());
        let former = file.replace(&new, || Ok(())).unwrap().unwrap();
        assert_eq!(fs::read_to_string(former).unwrap(), key_to_text(&old));
    }

    #[test]
    fn released_key_and_its_backup_are_the_trusted_key() {
        for archive in archives_with(ADMIN_KEY.name) {
            let dir = tempfile::tempdir().unwrap();
            let report = unpack(&archive, dir.path());
            let backup = fs::read_to_string(dir.path().join("admin-key.backup")).unwrap();
            for key in [AdminKeyFile::at(dir.path()).read().unwrap(), parse_key(&backup)] {
                assert_eq!(report["membership"]["admin_key"], bytes_to_hex(&key.unwrap().key().0));
            }
        }
    }
}
