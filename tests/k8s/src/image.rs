//! The container images of the nodes: that of `make image`, and small ones from programs of this machine.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use weave_netns::Lab;
use weave_netns::command;

use crate::programs::in_repository;

/// Full name of the agent's image in the manifest.
pub const WEAVE: &str = concat!("docker.io/library/weave-net:", env!("CARGO_PKG_VERSION"));
/// Image for test pods with busybox and `web` (src/bin/web.rs). Its default command serves HTTP on port 8080.
pub const TOOLS: &str = "weave.test/tools:1";

/// Returns a copy of the archive of `make image`. Nodes do not see a clone in /usr or /opt.
pub(crate) fn weave(lab: &Lab) -> Result<PathBuf> {
    let copy = lab.scratch().join("weave-image.tar");
    fs::copy(in_repository("target/weave-image.tar"), &copy)
        .context("copying target/weave-image.tar; if it is missing, run `make image`")?;
    Ok(copy)
}

/// Builds the image [`TOOLS`]. Returns its archive.
pub(crate) fn tools(lab: &Lab) -> Result<PathBuf> {
    let root = lab.scratch().join("tools");
    let binaries = root.join("bin");
    fs::create_dir_all(&binaries)?;
    fs::create_dir_all(root.join("tmp"))?;
    fs::copy("/bin/busybox", binaries.join("busybox")).context("is busybox missing? run `make tools`")?;
    for applet in ["sh", "sleep", "ping", "ip", "cat", "hostname", "nc"] {
        symlink("busybox", binaries.join(applet))?;
    }
    let web = web_program()?;
    fs::copy(&web, binaries.join("web"))?;
    copy_libraries(&web, &root)?;
    let archive = lab.scratch().join("tools.tar");
    let mut recipe = command::words(in_repository("deploy/image/archive.sh"), [&archive]);
    recipe.arg(TOOLS).arg(&root).args(["--", "/bin/web"]);
    command::succeed(recipe, "").context("building the image for test pods")?;
    fs::remove_dir_all(root)?;
    Ok(archive)
}

/// Returns the path of `web`. Cargo puts it next to other programs, and one folder above tests.
fn web_program() -> Result<PathBuf> {
    let own = std::env::current_exe()?;
    let found = own.ancestors().skip(1).take(2).map(|folder| folder.join("web")).find(|it| it.is_file());
    found.context("the program web is missing: run `cargo build -p weave-k8s`")
}

/// Copies the libraries of a program into `root`, at the same paths as on this machine.
fn copy_libraries(program: &Path, root: &Path) -> Result<()> {
    let shown = command::succeed(command::words("ldd", [program]), "")?;
    for file in shown.split_whitespace().filter(|word| word.starts_with('/')) {
        let target = root.join(file.trim_start_matches('/'));
        fs::create_dir_all(target.parent().context("a file has a folder")?)?;
        fs::copy(file, target).with_context(|| format!("copying {file}"))?;
    }
    Ok(())
}
