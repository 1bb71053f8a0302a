//! Installs the standard CNI plugin `portmap` from weave's image on a node that has none.
//!
//! The directory [`PORTMAP_BUNDLE`] gets the plugin with its C library. The file `portmap` is a copy of the
//! shim, which starts it.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_cni_server::conflist::install_program;
use weave_proto::local::cni::PORTMAP_BUNDLE;

use super::backend::ResetItem;

const PORTMAP: &str = "portmap";

/// Installs or upgrades the plugin, and returns its path. Returns `None` if the node has its own, or if none
/// comes with `shim`.
pub(super) fn install(shim: &Path, bin_dir: &Path) -> io::Result<Option<PathBuf>> {
    let source = shim.with_file_name("../lib").join(PORTMAP_BUNDLE);
    let launcher = bin_dir.join(PORTMAP);
    let node_has_its_own = launcher.symlink_metadata().is_ok() && !is_launcher(&launcher);
    if node_has_its_own || !source.is_dir() {
        return Ok(None);
    }

    let bundle = bin_dir.join(PORTMAP_BUNDLE);
    fs::DirBuilder::new().recursive(true).mode(0o755).create(&bundle)?;
    for file in fs::read_dir(&source)? {
        let file = file?;
        install_program(&bundle.join(file.file_name()), &fs::read(file.path())?)?;
    }
    for file in fs::read_dir(&bundle)? {
        let file = file?;
        if !source.join(file.file_name()).exists() {
            fs::remove_file(file.path())?;
        }
    }

    // This comes last, because the agent adds the plugin to the network as soon as the file exists.
    install_program(&launcher, &fs::read(shim)?)?;
    Ok(Some(launcher))
}

/// Removes what [`install`] has written.
pub(super) fn remove(bin_dir: &Path) -> Vec<ResetItem> {
    let mut items = Vec::new();
    let launcher = bin_dir.join(PORTMAP);
    if is_launcher(&launcher) {
        items.push(ResetItem::remove_file(&launcher));
    }
    let bundle = bin_dir.join(PORTMAP_BUNDLE);
    if bundle.exists() {
        items.push(ResetItem::of_file(bundle.display().to_string(), fs::remove_dir_all(&bundle)));
    }
    items
}

/// Returns whether the file is a shim of any version. Only these contain the bundle's name.
fn is_launcher(path: &Path) -> bool {
    let Ok(binary) = fs::read(path) else { return false };
    !path.is_symlink() && binary.windows(PORTMAP_BUNDLE.len()).any(|text| text == PORTMAP_BUNDLE.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shipped_plugin_is_upgraded_and_removed() {
        let image = tempfile::tempdir().unwrap();
        let node = tempfile::tempdir().unwrap();
        let shim = image.path().join("bin/weave-net");
        let source = image.path().join("lib/weave-portmap");
        let launcher = node.path().join("portmap");
        fs::create_dir_all(image.path().join("bin")).unwrap();
        assert_eq!(install(&shim, node.path()).unwrap(), None);

        fs::create_dir_all(&source).unwrap();
        for version in ["weave-portmap 1", "weave-portmap 2"] {
            fs::write(&shim, version).unwrap();
            fs::write(source.join("portmap"), version).unwrap();
            install(&shim, node.path()).unwrap();
            assert_eq!(fs::read_to_string(&launcher).unwrap(), version);
            assert_eq!(fs::read_to_string(node.path().join("weave-portmap/portmap")).unwrap(), version);
        }
        remove(node.path());
        assert_eq!(fs::read_dir(node.path()).unwrap().count(), 0);

        install(&shim, node.path()).unwrap();
        fs::write(&launcher, "the node's own").unwrap();
        assert_eq!(install(&shim, node.path()).unwrap(), None);
        remove(node.path());
        assert_eq!(fs::read_to_string(&launcher).unwrap(), "the node's own");

        fs::remove_file(&launcher).unwrap();
        std::os::unix::fs::symlink("/only/on/the/node", &launcher).unwrap();
        assert_eq!(install(&shim, node.path()).unwrap(), None);
    }
}
