//! The settings of a run, from environment variables.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use crate::Family;

/// The settings of a run.
#[derive(Debug, Clone)]
pub struct Settings {
    /// `WEAVE_BIN_DIR`: the folder of the binaries under test. Default: that of `make build`.
    pub binaries: PathBuf,
    /// `CNI_PLUGINS`: the folder of the standard CNI plugins. Default: Debian's.
    pub plugins: PathBuf,
    /// `WEAVE_LAB_DIR`: the folder of the nodes' files. Default: the system's folder for temporary files.
    pub scratch: PathBuf,
    /// `KEEP=1`: the demonstration's nodes remain.
    pub keep: bool,
    /// `WEAVE_UPDATE_DOCS=1`: tests write the screenshots in the documentation.
    pub update_docs: bool,
    /// `WEAVE_TEST_SEED`: the seed of random numbers.
    pub seed: Option<u64>,
    /// `XDG_CACHE_HOME` or `HOME`: the folder of programs that were downloaded for tests.
    pub cache: PathBuf,
    /// `WEAVE_LOG_LEVEL`: the agent's log level.
    pub log_level: Option<String>,
    /// The family of the pods' packets. Only a test changes it.
    pub family: Family,
}

impl Settings {
    /// Reads the environment.
    pub fn read() -> Result<Self> {
        let program = std::env::current_exe().context("finding the folder of this program")?;
        Ok(Self {
            binaries: variable("WEAVE_BIN_DIR").map_or_else(|| release_folder(&program), PathBuf::from),
            plugins: variable("CNI_PLUGINS").map_or_else(|| PathBuf::from("/usr/lib/cni"), PathBuf::from),
            scratch: variable("WEAVE_LAB_DIR").map_or_else(std::env::temp_dir, PathBuf::from),
            keep: variable("KEEP").is_some_and(|value| value == "1"),
            update_docs: variable("WEAVE_UPDATE_DOCS").is_some(),
            seed: variable("WEAVE_TEST_SEED")
                .map(|value| {
                    value.parse().with_context(|| format!("WEAVE_TEST_SEED={value} is not a number"))
                })
                .transpose()?,
            cache: variable("XDG_CACHE_HOME").map_or_else(
                || PathBuf::from(variable("HOME").unwrap_or_else(|| "/root".to_owned())).join(".cache"),
                PathBuf::from,
            ),
            log_level: variable("WEAVE_LOG_LEVEL"),
            family: Family::Ipv4,
        })
    }

    /// Returns the path of a binary under test.
    ///
    /// # Errors
    /// Returns an error if the binary has not been built.
    pub fn binary(&self, name: &str) -> Result<PathBuf> {
        let path = self.binaries.join(name);
        ensure!(
            path.is_file(),
            "{} is missing: run `make build` first, or set WEAVE_BIN_DIR",
            path.display()
        );
        Ok(path)
    }
}

/// Returns the value of a variable. `None` if it is unset or empty.
#[expect(clippy::disallowed_methods, reason = "the one place where this package reads the environment")]
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the folder of the release build, next to the profile's folder of this program. Tests are in its subfolder `deps`.
fn release_folder(program: &Path) -> PathBuf {
    let folder = program.parent().unwrap_or_else(|| Path::new("."));
    if folder.ends_with("deps") { folder.parent().unwrap_or(folder) } else { folder }
        .with_file_name("release")
}
