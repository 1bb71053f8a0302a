//! Recognises the plugin `portmap` that the image of 0.5.0 installed on nodes without one.
//!
//! The directory [`PORTMAP_BUNDLE`] has that plugin, and the file `portmap` is a *launcher* for it: a copy of
//! that release's shim. New pods do not use them. But the plugin must remove the rules of the pods that it has
//! served, and CRI-O calls it for each pod that started with it in the chain.

use std::fs;
use std::path::{Path, PathBuf};

use weave_proto::local::cni::PORTMAP_BUNDLE;

/// Returns the launcher in `bin_dir`. `None` if `portmap` is missing, or may be the node's own.
pub fn portmap_launcher(bin_dir: &Path) -> Option<PathBuf> {
    let path = bin_dir.join("portmap");
    if !bin_dir.join(PORTMAP_BUNDLE).is_dir() || path.is_symlink() {
        return None;
    }
    // Only shims contain the bundle's name.
    let binary = fs::read(&path).ok()?;
    binary.windows(PORTMAP_BUNDLE.len()).any(|text| text == PORTMAP_BUNDLE.as_bytes()).then_some(path)
}
