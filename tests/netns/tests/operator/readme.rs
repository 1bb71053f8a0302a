//! Runs the blocks `sh` of README.md and docs/start/install.md on two new nodes. They install, start, check, update and remove weave.
//!
//! `make test-install` runs this test again, with the programs of `cargo install`.

use anyhow::{Context as _, Result, ensure};
use weave_netns::{eventually, run_in_lab};

use crate::installation::{self, Shell as _};
use crate::machine::Machine;

pub(crate) const README: &str = include_str!("../../../../README.md");
const INSTALL: &str = include_str!("../../../../docs/start/install.md");
/// Where the README's commands install the CNI plugin.
pub(crate) const PLUGINS: &str = "/opt/cni/bin";
/// The command of the README that follows the installation.
const CHECK: &str = "weave check";

/// Returns the commands of all blocks `sh`, without comments.
fn commands(page: &str) -> Vec<&str> {
    let mut is_command = false;
    let mut commands = Vec::new();
    for line in page.lines().map(str::trim) {
        if line.starts_with("```") {
            is_command = line == "```sh";
        } else if is_command {
            commands.push(line.split(" #").next().unwrap_or_default().trim());
        }
    }
    commands
}

/// Runs the commands of a page. The first machine founds the mesh, and invites the others.
pub(crate) fn follow(machines: &mut [Machine], page: &str) -> Result<()> {
    ensure!(commands(page).contains(&CHECK), "the README does not check the installation");
    let mut invitations = Vec::new();
    for line in commands(page) {
        if line == "weave launch --locked" {
            machines[0].launch(line)?;
        } else if line == "weave invite" {
            for _ in 1..machines.len() {
                invitations.push(eventually(line, || machines[0].run(line))?);
            }
        } else if line.starts_with("weave admin backup") {
            eventually(line, || machines[0].run(line))?;
        } else if line.starts_with("weave launch --token ") {
            for machine in &mut machines[1..] {
                let invitation: String = invitations.pop().context("the node has no invitation")?;
                machine.join(line, &invitation)?;
            }
        } else if line.starts_with("weave reset") {
            // The admin node is the last.
            for machine in machines.iter().rev() {
                eventually(line, || machine.run(line))?;
            }
        } else {
            for machine in &*machines {
                // The agents need a moment to start and to connect.
                eventually(line, || machine.run(line))?;
            }
        }
        if line == CHECK {
            installation::ensure_pods_communicate([&machines[0], &machines[1]], PLUGINS)?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn commands_of_the_readme_install_update_and_remove_weave() {
    run_in_lab(|lab| {
        let mut machines = [Machine::new(lab, "first")?, Machine::new(lab, "other")?];
        follow(&mut machines, &[README, INSTALL].concat())?;
        for machine in &machines {
            machine
                .run("test ! -e /sys/class/net/weave && ! ls /opt/cni/bin/weave* /etc/cni/net.d/*weave*")?;
        }
        Ok(())
    });
}
