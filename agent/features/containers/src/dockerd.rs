//! Tells when the agent may connect to Docker's socket. If Docker is stopped, a connection makes systemd start it.

use std::path::Path;
use std::time::SystemTime;

/// One run of Docker's daemon, from its start until it has stopped completely.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct DockerRun(SystemTime);

impl DockerRun {
    pub(super) fn current() -> Option<Self> {
        std::fs::metadata("/run/docker.pid").and_then(|file| file.modified()).ok().map(Self)
    }
}

/// Returns false if a connection would start Docker.
pub(super) fn may_ask_docker() -> bool {
    may_ask_docker_after(None)
}

/// Like [`may_ask_docker`], but the run that has `ended` counts as stopped, although it may still be shutting down.
pub(super) fn may_ask_docker_after(ended: Option<DockerRun>) -> bool {
    let has_systemd = Path::new("/run/systemd/system").exists();
    !has_systemd || DockerRun::current().is_some_and(|run| Some(run) != ended)
}
