//! The image for containers, and the place of containerd's log.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::command;
use crate::lab::Lab;

/// The log's name in the node's folder.
pub const LOG: &str = "containerd.log";

/// The image of every sandbox.
pub const IMAGE: &str = "weave.test/pause:1";

/// Creates an archive with [`IMAGE`], and returns its path.
pub fn image(lab: &Lab) -> Result<PathBuf> {
    let archive = lab.scratch().join("image.tar");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cri/sandbox-image.sh");
    let mut command = command::words(script, [&archive]);
    command.arg(IMAGE);
    command::succeed(command, "").context("is busybox missing? run `make tools`")?;
    Ok(archive)
}
