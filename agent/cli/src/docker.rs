//! Registers weave's network driver and IPAM driver with Docker, by a file that names the agent's socket.
//!
//! Unlike a socket, the file exists after a reboot. So if Docker starts before the agent, it knows the
//! drivers and waits.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use weave_settings::DOCKER_SOCKET;

/// The directory in which Docker looks for such files.
const PLUGINS: &str = "/etc/docker/plugins";
/// The file's name. Docker takes the part before the dot as the name of the drivers.
const FILE: &str = "weave.spec";
/// Where packages install Docker's daemon.
const DAEMONS: [&str; 3] = ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd"];

/// The options of `weave setup-cni` and `weave reset` for Docker.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct DockerArgs {
    /// Directory in which Docker looks for plugins [default: /etc/docker/plugins, if Docker is installed]
    #[arg(long, value_name = "DIR", env = "WEAVE_DOCKER_PLUGIN_DIR")]
    pub docker_plugin_dir: Option<PathBuf>,
}

impl DockerArgs {
    /// Returns whether Docker is installed, or the operator has named its directory.
    pub(super) fn needs_driver(&self) -> bool {
        self.docker_plugin_dir.is_some() || DAEMONS.iter().any(|path| Path::new(path).exists())
    }

    pub(super) fn install(&self, run_dir: &Path) -> io::Result<()> {
        let file = self.file();
        if let Some(directory) = file.parent() {
            fs::create_dir_all(directory)?;
        }
        weave_files::replace(&file, content(run_dir)?.as_bytes(), 0o644)
    }

    /// Returns whether the file exists, and names the socket in `run_dir` and not that of another agent.
    pub(super) fn is_installed(&self, run_dir: &Path) -> io::Result<bool> {
        use io::ErrorKind::{NotADirectory, NotFound};
        match fs::read(self.file()) {
            Ok(found) => Ok(found == content(run_dir)?.as_bytes()),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) fn file(&self) -> PathBuf {
        self.docker_plugin_dir.as_deref().unwrap_or_else(|| Path::new(PLUGINS)).join(FILE)
    }
}

fn content(run_dir: &Path) -> io::Result<String> {
    Ok(format!("unix://{}\n", std::path::absolute(run_dir.join(DOCKER_SOCKET))?.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_file_is_reported_and_missing_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let args = DockerArgs { docker_plugin_dir: Some(dir.path().to_owned()) };
        assert!(!args.is_installed(dir.path()).unwrap());

        fs::create_dir(args.file()).unwrap();
        assert_eq!(args.is_installed(dir.path()).unwrap_err().kind(), io::ErrorKind::IsADirectory);
    }
}
