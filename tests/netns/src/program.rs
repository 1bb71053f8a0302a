//! A node's programs, in today's version or in that of a release. `fetch-release.sh` builds the releases.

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
    /// The newest release that ignores the labels of nodes, avoids no faulty offloads, and must be given its pod CIDR. The names of
    /// its tests start with `long_`.
    V0_4,
    /// The only release with member lists, but without handover and full backups. The names of its tests start with `long_`.
    V0_3,
    /// The oldest release that today's agents accept. Only `make test-long` builds it, so the names of its tests start with `long_`.
    Oldest,
}

impl Version {
    /// Returns the number that `weave version` prints.
    pub const fn number(self) -> &'static str {
        match self {
            Self::Today => env!("CARGO_PKG_VERSION"),
            Self::Released => "0.5.0",
            Self::V0_4 => "0.4.0",
            Self::V0_3 => "0.3.0",
            Self::Oldest => "0.2.0",
        }
    }
}

/// One program of a node. It has today's version at first.
#[derive(Debug)]
pub(crate) struct Program {
    /// In the order of [`Version`].
    paths: [PathBuf; 5],
    chosen: AtomicUsize,
}

impl Program {
    pub(crate) fn new(name: &str, settings: &Settings) -> Self {
        let released =
            |version: Version| settings.cache.join("weave-releases").join(version.number()).join(name);
        let paths = [
            settings.binaries.join(name),
            released(Version::Released),
            released(Version::V0_4),
            released(Version::V0_3),
            released(Version::Oldest),
        ];
        Self { paths, chosen: AtomicUsize::new(Version::Today as usize) }
    }

    pub(crate) fn choose(&self, version: Version) -> Result<()> {
        self.chosen.store(version as usize, Ordering::Relaxed);
        let target =
            if matches!(version, Version::Today | Version::Released) { "test-system" } else { "test-long" };
        ensure!(self.path().is_file(), "{} is missing: run `make {target}`", self.path().display());
        Ok(())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.paths[self.chosen.load(Ordering::Relaxed)]
    }
}
