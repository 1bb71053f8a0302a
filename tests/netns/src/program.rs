//! A node's programs, in today's version or in that of the last release, which `fetch-release.sh` builds.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Result, ensure};

use crate::settings::Settings;

/// A version of weave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The programs under test.
    Today,
    /// The last release.
    Released,
}

impl Version {
    /// Returns the number that `weave version` prints.
    pub const fn number(self) -> &'static str {
        match self {
            Self::Today => env!("CARGO_PKG_VERSION"),
            Self::Released => "0.7.0",
        }
    }
}

/// One program of a node. It has today's version at first.
#[derive(Debug)]
pub(crate) struct Program {
    /// In the order of [`Version`].
    paths: [PathBuf; 2],
    chosen: AtomicUsize,
}

impl Program {
    pub(crate) fn new(name: &str, settings: &Settings) -> Self {
        let released = settings.cache.join("weave-releases").join(Version::Released.number());
        let paths = [settings.binaries.join(name), released.join(name)];
        Self { paths, chosen: AtomicUsize::new(Version::Today as usize) }
    }

    pub(crate) fn choose(&self, version: Version) -> Result<()> {
        self.chosen.store(version as usize, Ordering::Relaxed);
        ensure!(self.path().is_file(), "{} is missing: run `make test-system`", self.path().display());
        Ok(())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.paths[self.chosen.load(Ordering::Relaxed)]
    }
}
