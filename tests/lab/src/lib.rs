//! What the tests of several crates share: network namespaces, commands, waiting, damaged inputs, the names of releases,
//! and a sample of a hello.
//!
//! The modules [`ns`], [`command`] and [`wait`] return errors, so that `tests/netns` can add a diagnosis and clean up. A unit test
//! stops at its first error. It uses [`TempNetns`], [`sh`] and [`until`], which call those modules and panic.
#![expect(clippy::unwrap_used, reason = "tests stop at the first error")]

pub mod command;
pub mod damage;
pub mod ns;
pub mod releases;
mod temp_netns;
pub mod wait;

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Result, ensure};
pub use temp_netns::TempNetns;
use weave_proto::peer::{Features, Hello, SUPPORTED_VERSIONS};
use weave_proto::{Nickname, PeerName, PeerUid};

/// Returns an error unless this process runs as root. The error advises to run `command`.
pub fn require_root(command: &str) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "network namespaces need root: run `{command}`");
    Ok(())
}

/// Runs a shell script that must succeed, and returns its output.
#[track_caller]
pub fn sh(script: &str) -> String {
    command::succeed(command::words("sh", ["-ec", script]), "").unwrap()
}

/// Calls `observe` until its value satisfies `is_expected`, and returns that value. Panics after [`wait::deadline`].
#[track_caller]
pub fn until<T: Debug>(
    expected: &str,
    mut observe: impl FnMut() -> T,
    mut is_expected: impl FnMut(&T) -> bool,
) -> T {
    // Most conditions of unit tests hold within microseconds, and some tests wait for hundreds of them.
    let attempt = || wait::accept(observe(), &mut is_expected);
    wait::poll(Duration::ZERO, wait::deadline(), expected, attempt).unwrap()
}

/// Returns the hello of a peer without a data plane and without a range.
pub fn hello(name: PeerName, uid: PeerUid) -> Hello {
    let ((lowest, highest), nickname) = (SUPPORTED_VERSIONS, Nickname::lossy("a-host"));
    let (range, universe, founders, features) = (None, None, None, Features::REQUIRED);
    Hello { lowest, highest, name, uid, instance: 1, nickname, nonce: 0, range, universe, founders, features }
}
