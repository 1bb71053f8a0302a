//! Starts the standard plugin `portmap` that weave's image has installed.
//!
//! Distributions link that plugin dynamically. The node may have an older C library, or musl, and then no pod
//! would start. So the plugin runs with the loader and the libraries that came with it.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use weave_proto::local::cni::{CniError, ErrorCode, PORTMAP_BUNDLE};

/// Replaces this process with the plugin. Returns only if that fails.
pub(crate) fn execute() -> CniError {
    let error = match command() {
        Ok(mut command) => command.exec(),
        Err(error) => error,
    };
    let message = format!(
        "cannot start {PORTMAP_BUNDLE}/portmap: {error}; delete this node's pod of weave to install it again"
    );
    CniError::new(ErrorCode::Io, message)
}

fn command() -> io::Result<Command> {
    let bundle = std::env::current_exe()?.with_file_name(PORTMAP_BUNDLE);
    let plugin = bundle.join("portmap");
    let loader = bundle.join("ld.so");
    // The CNI project's own builds are static, and come without a loader.
    if !loader.exists() {
        return Ok(Command::new(plugin));
    }
    let mut command = Command::new(loader);
    // Unlike LD_LIBRARY_PATH, this option does not affect the node's iptables, which the plugin starts.
    command.arg("--library-path").arg(bundle).arg(plugin);
    Ok(command)
}
