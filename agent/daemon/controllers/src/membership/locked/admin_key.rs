//! Keeps the private admin key in a file. Another key in that file is renamed, and never overwritten.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use weave_os::text;
use weave_proto::PeerUid;
use weave_proto::peer::Signer;
use weave_state_files::data_dir::{ADMIN_KEY, DataFile};
use weave_state_files::identity::Identity;
use weave_store::backup::{MAX_BACKUP_MIB, key_to_text, parse_key};
use zeroize::Zeroizing;

/// The UID in the [`Identity`] of an admin key or an invitation. These belong to no peer, so it has no meaning.
pub(super) const UNUSED_UID: PeerUid = PeerUid(1);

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

    /// Saves a key, and calls `store`. Returns the new path of the former file, or `None` if no file was moved.
    ///
    /// If either step fails, this tries to put the former file back, and logs a failure to do so.
    pub(super) fn replace(
        &self,
        key: &Identity,
        store: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Option<PathBuf>> {
        // A file that cannot be read may have another key, so it is moved aside like one.
        let is_saved = matches!(self.read(), Ok(Some(found)) if found.key() == key.key());
        if is_saved {
            return store().map(|()| None);
        }

        let former = if self.0.exists() { Some(self.move_aside()?) } else { None };

        let text = Zeroizing::new(key_to_text(key));
        if let Err(error) = self.0.write(text.as_bytes()).and_then(|()| store()) {
            self.roll_back(former.as_deref());
            return Err(error);
        }
        Ok(former)
    }

    /// Puts the `former` file back, or removes the new one if there was no file before.
    fn roll_back(&self, former: Option<&Path>) {
        let restored = match former {
            Some(former) => fs::rename(former, self.path()),
            None => self.remove(),
        };
        if let Err(error) = restored {
            tracing::warn!(file = %self.path().display(), %error, "cannot undo the change of the admin key");
        }
    }

    /// Renames the file to the first free path with the extension `former-N`, and returns that path.
    fn move_aside(&self) -> io::Result<PathBuf> {
        let mut paths = (1..u32::MAX).map(|number| self.path().with_extension(format!("former-{number}")));
        let unused = paths.find(|path| !path.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
        fs::rename(self.path(), &unused)?;
        Ok(unused)
    }
}

pub(super) fn signer(key: Identity) -> Arc<dyn Signer> {
    Arc::new(key)
}

#[cfg(test)]
mod tests {
    use weave_lab::releases::{archives_with, unpack};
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
