//! The results of the checks of `weave doctor`, and the repairs that some of them offer.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::Serialize;

/// How bad a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The check cannot run here or now.
    Skipped,
    /// The check found no fault.
    Ok,
    /// It may disturb pods, or a feature is missing.
    Warning,
    /// Pods or nodes cannot communicate.
    Problem,
}

/// What a check has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check.
    pub check: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// What was found, and its effect.
    pub text: String,
    /// What the operator can do. Commands are in backticks.
    pub remedy: Option<String>,
    /// A change that repairs it.
    #[serde(skip)]
    pub fix: Option<Fix>,
}

/// A repair that is safe while pods are connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fix {
    /// Changes a kernel setting, which takes effect at once.
    KernelSetting {
        path: PathBuf,
        value: String,
    },
    NewFile(ConfigFile),
}

/// A file that makes another program leave the agent's devices alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFile {
    pub path: PathBuf,
    pub content: String,
    /// The command by which the other program reads the file.
    pub reload: &'static str,
}

impl Fix {
    pub fn path(&self) -> &Path {
        match self {
            Self::KernelSetting { path, .. } | Self::NewFile(ConfigFile { path, .. }) => path,
        }
    }

    /// Writes the file.
    ///
    /// # Errors
    /// Returns an error if the file or its directory cannot be written. A configuration file that exists is
    /// not replaced.
    pub fn apply(&self) -> io::Result<()> {
        match self {
            Self::KernelSetting { path, value } => std::fs::write(path, value),
            Self::NewFile(ConfigFile { path, content, .. }) => {
                if let Some(directory) = path.parent() {
                    std::fs::create_dir_all(directory)?;
                }
                std::fs::File::create_new(path)?.write_all(content.as_bytes())
            }
        }
    }
}

impl Finding {
    pub(super) fn ok(check: &'static str, text: impl Into<String>) -> Self {
        Self { check, severity: Severity::Ok, text: text.into(), remedy: None, fix: None }
    }

    pub(super) fn skipped(check: &'static str, reason: impl Into<String>) -> Self {
        Self { severity: Severity::Skipped, ..Self::ok(check, reason) }
    }

    /// Creates a warning without a remedy, or one whose text includes it.
    pub(super) fn bare_warning(check: &'static str, text: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::ok(check, text) }
    }

    /// Creates a problem without a remedy, or one whose text includes it.
    pub(super) fn bare_problem(check: &'static str, text: impl Into<String>) -> Self {
        Self { severity: Severity::Problem, ..Self::ok(check, text) }
    }

    pub(super) fn warning(check: &'static str, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..Self::bare_warning(check, text) }
    }

    pub(super) fn problem(check: &'static str, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..Self::bare_problem(check, text) }
    }

    /// Creates the finding of a check that failed with an error.
    pub(super) fn from_error(check: &'static str, error: String) -> Self {
        if rustix::process::geteuid().is_root() {
            Self::bare_warning(check, error)
        } else {
            Self::warning(check, error, "run this command as root")
        }
    }

    pub(super) fn fixed_by(self, fix: Fix) -> Self {
        Self { fix: Some(fix), ..self }
    }
}

/// Returns the faults that a check has found, or else one finding that says `text`.
pub(super) fn or_ok(faults: Vec<Finding>, check: &'static str, text: impl Into<String>) -> Vec<Finding> {
    if faults.is_empty() { vec![Finding::ok(check, text)] } else { faults }
}
