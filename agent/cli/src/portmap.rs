//! Installs the standard CNI plugin `portmap` from weave's image on a node that has none.
//!
//! The directory [`PORTMAP_BUNDLE`] gets the plugin with its C library. The file `portmap` is a copy of the
//! *shim*, weave's own CNI plugin. Under that name it is a *launcher*: it starts the plugin in the bundle.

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
    if !source.is_dir() || examine(&launcher)? == Installed::Foreign {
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
    match examine(&launcher) {
        Ok(Installed::Launcher) => items.push(ResetItem::remove_file(&launcher)),
        Ok(Installed::Nothing | Installed::Foreign) => {}
        Err(error) => items.push(ResetItem::of_file(launcher.display().to_string(), Err(error))),
    }
    let bundle = bin_dir.join(PORTMAP_BUNDLE);
    if bundle.exists() {
        items.push(ResetItem::of_file(bundle.display().to_string(), fs::remove_dir_all(&bundle)));
    }
    items
}

/// What the node has under the name `portmap`.
#[derive(PartialEq, Eq)]
enum Installed {
    Nothing,
    /// A copy of the shim, of any version.
    Launcher,
    /// The node's own plugin, which stays untouched.
    Foreign,
}

fn examine(path: &Path) -> io::Result<Installed> {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    // `install` writes only regular files that it can read.
    let content = match path.symlink_metadata() {
        Ok(metadata) if metadata.is_file() => fs::read(path),
        Ok(_) => return Ok(Installed::Foreign),
        Err(error) => Err(error),
    };
    let binary = match content {
        Ok(binary) => binary,
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(Installed::Nothing),
        Err(error) if error.kind() == PermissionDenied => return Ok(Installed::Foreign),
        Err(error) => return Err(error),
    };
    // Only shims contain the bundle's name.
    let is_shim = binary.windows(PORTMAP_BUNDLE.len()).any(|text| text == PORTMAP_BUNDLE.as_bytes());
    Ok(if is_shim { Installed::Launcher } else { Installed::Foreign })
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
