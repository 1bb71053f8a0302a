//! Finds the programs of Kubernetes and of its nodes, and downloads them if they are missing.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use weave_netns::userland::Userland;
use weave_netns::{Host, command};

/// Folder of the programs of Kubernetes inside of a [`userland`].
pub(crate) const PROGRAMS: &str = "/run/programs";

/// Mounts the folder $1 at $2, and $3 over /usr. $1 comes first, because it may be in /usr.
const MOUNT: &str = r#"mkdir "$2" && mount --bind "$1" "$2" && mount --bind "$3" /usr"#;

/// Returns the path of a program of Kubernetes.
pub fn program(name: &str) -> Result<PathBuf> {
    Ok(Path::new(&fetch("kubernetes")?).join(name))
}

/// Returns the path of a file of this repository.
pub fn in_repository(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)
}

/// Starts a userland with the programs of Debian unstable and those of Kubernetes.
pub(crate) fn userland(host: &Host) -> Result<Userland> {
    let userland = Userland::start(host)?;
    userland.run("bash", &["-c", MOUNT, "mount", &fetch("kubernetes")?, PROGRAMS, &fetch("node")?])?;
    Ok(userland)
}

/// Runs `fetch-NAME.sh`. Returns the folder that it prints.
fn fetch(name: &str) -> Result<String> {
    let script = Command::new(in_repository(&format!("tests/k8s/fetch-{name}.sh")));
    Ok(command::succeed(script, "")?.trim_end().to_owned())
}
