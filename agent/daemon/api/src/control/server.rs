//! Creates the control socket, and accepts its connections.

use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::net::UnixListener;
use weave_proto::local::control::SOCKET;
use weave_status::StatusReceiver;

use super::backend::Control;
use super::connection::{Timeouts, serve_connection};

/// Maximum number of connections. Others wait in the socket's queue.
const MAX_CONNECTIONS: usize = 32;

/// Time to wait after a failed accept, for example if there are no more file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The listening socket. Its file is removed when it is dropped.
#[derive(Debug)]
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Distinguishes this socket's file from that of a later agent at the same path.
    inode: u64,
    pub(super) timeouts: Timeouts,
}

/// Why the control socket cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "another agent is already running: it listens on {0}. Stop it first, or start this one with another --run-dir and \
         --data-dir"
    )]
    InUse(PathBuf),
    #[error("cannot create the control socket {path}: creating its directory: {source}")]
    CreateDirectory { path: PathBuf, source: io::Error },
    #[error("cannot create the control socket {path}: listening: {source}")]
    Listen { path: PathBuf, source: io::Error },
}

impl ControlSocket {
    /// Creates the socket in `run_dir`, and the directory if needed. Replaces the socket of an agent that no
    /// longer runs.
    pub fn bind(run_dir: &Path) -> Result<Self, BindError> {
        let path = run_dir.join(SOCKET);
        if let Err(source) = fs::create_dir_all(run_dir) {
            return Err(BindError::CreateDirectory { path, source });
        }
        if StdStream::connect(&path).is_ok() {
            return Err(BindError::InUse(path));
        }

        match listen(&path) {
            Ok((listener, inode)) => Ok(Self { listener, path, inode, timeouts: Timeouts::DEFAULT }),
            Err(source) => Err(BindError::Listen { path, source }),
        }
    }

    /// Removes the socket's file, unless another agent has replaced it.
    fn remove_file(&self) -> io::Result<()> {
        if fs::metadata(&self.path)?.ino() == self.inode {
            fs::remove_file(&self.path)?;
        }
        Ok(())
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Serves connections until the future is dropped.
    pub async fn serve<C: Control>(&self, status: StatusReceiver, control: C) {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, _)) => connections.push(serve_connection(stream, self.timeouts, &status, &control)),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection on the control socket");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                Some(()) = connections.next() => {}
            }
        }
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        match self.remove_file() {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "cannot remove the control socket"),
        }
    }
}

/// Opens the socket. Returns it with the inode of its file.
fn listen(path: &Path) -> io::Result<(UnixListener, u64)> {
    let listener = weave_files::listen(path)?;
    listener.set_nonblocking(true)?;
    Ok((UnixListener::from_std(listener)?, fs::metadata(path)?.ino()))
}
