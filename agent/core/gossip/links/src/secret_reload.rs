//! Reads the secret file periodically, and applies its changes to the running agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use weave_reporting::notes::{Notes, ProblemKind};

use super::secret::{SecretError, Secrets};
use super::{BindError, PeerNetHandle};

/// Time between two reads of a watched secret file. Comparing the content detects every kind of change, also
/// the symbolic links that Kubernetes replaces in a parent directory.
pub const SECRETS_INTERVAL: Duration = Duration::from_secs(2);

/// Why the secrets of a changed file cannot be used.
#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    File(#[from] SecretError),
    #[error(transparent)]
    Trust(#[from] BindError),
}

/// Watches the file forever. `in_use` is its content at the start.
pub(super) async fn run(net: PeerNetHandle, path: PathBuf, mut in_use: Secrets, notes: Notes) {
    loop {
        weave_os::tick::sleep(SECRETS_INTERVAL).await;
        let warning = match apply_file(&net, &path, &mut in_use).await {
            Ok(()) => None,
            // The running agent is not affected, but its next start would fail on this file.
            Err(error) => Some(format!(
                "the agent keeps the secrets in use, but could not start again: {error}; copy the file from another node"
            )),
        };
        notes.set(ProblemKind::SecretFile, warning);
    }
}

/// Reads the file, and replaces the secrets if it has others than `in_use`.
async fn apply_file(net: &PeerNetHandle, path: &Path, in_use: &mut Secrets) -> Result<(), ReloadError> {
    let mut found = Secrets::from_file(path)?;
    // The path of the key cache is not in the file. New secrets keep it, and it must not count as a change.
    found.seed_file.clone_from(&in_use.seed_file);
    if found != *in_use {
        net.set_secrets(found.clone()).await?;
        tracing::info!(secrets = ?found, "mesh secret changed");
        *in_use = found;
    }
    Ok(())
}
