//! A node's programs, in today's version or in that of the last release.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};

use crate::settings::Settings;

/// The last release. `fetch-release.sh` builds it.
const LAST_RELEASE: &str = "0.2.0";

/// A version of weave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The programs under test.
    Today,
    /// The development build of the last release.
    Released,
}

/// One program of a node. It has today's version at first.
#[derive(Debug)]
pub(crate) struct Program {
    today: PathBuf,
    released: PathBuf,
    is_released: AtomicBool,
}

impl Program {
    pub(crate) fn new(name: &str, settings: &Settings) -> Self {
        let released = settings.cache.join("weave-releases").join(LAST_RELEASE).join(name);
        Self { today: settings.binaries.join(name), released, is_released: AtomicBool::new(false) }
    }

    pub(crate) fn choose(&self, version: Version) -> Result<()> {
        self.is_released.store(version == Version::Released, Ordering::Relaxed);
        ensure!(self.path().is_file(), "{} is missing: run `make test-netns`", self.path().display());
        Ok(())
    }

    pub(crate) fn path(&self) -> &Path {
        if self.is_released.load(Ordering::Relaxed) { &self.released } else { &self.today }
    }
}
