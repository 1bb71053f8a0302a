//! Saves a DEL as a file while the agent is down. The agent performs it when it is back.
//!
//! DEL reports success to the runtime, which will not repeat it. So the file must survive a crash: it is on
//! the disk before DEL returns. If it cannot be written, DEL fails and the runtime tries again.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use weave_proto::local::cni::{CniError, ErrorCode, PENDING_DELS, PendingDel};

// Only root may use the agent's data directory.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Writes the DEL to the agent's data directory.
pub(crate) fn save(data_dir: &Path, pending: &PendingDel) -> Result<(), CniError> {
    let dir = data_dir.join(PENDING_DELS);
    write(&dir, pending).map_err(|error| {
        let msg = format!("cannot save the pending DEL in {}: {error}", dir.display());
        CniError::new(ErrorCode::TryAgain, msg).with_details("the weave agent does not answer either")
    })
}

fn write(dir: &Path, pending: &PendingDel) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir)?;
    let mut document = serde_json::to_vec(pending)?;
    document.push(b'\n');
    weave_files::replace(&dir.join(PendingDel::file_name(&pending.del.key)), &document, FILE_MODE)
}
