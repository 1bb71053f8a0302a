//! Begins and ends the faults of an operator's rounds.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rustix::process::Signal;

use super::fleet::{Fleet, Node, agent_options, next_site};
use super::schedule::{Fault, FaultKind, HUB, NODES};
use crate::command::{self, Finished};
use crate::program::Version;
use crate::wait::pause;

/// The most invitations that are made to use up the free pages of a store. A young store needs about ten.
const MAX_FILLING_INVITATIONS: usize = 20;
/// How often a store is checked for the write that triggers a kill.
const WATCH_INTERVAL: Duration = Duration::from_millis(1);

impl Fleet<'_> {
    pub(super) fn begin_fault(&mut self, planned: Fault) -> Result<()> {
        let kind = planned.kind;
        let position = next_site(planned.node, |site| self.is_member(site)).context("no site is a member")?;
        self.announce(&format!("{kind:?} on {}", NODES[position]));
        // Only today's agent gets faults, because a bug in a release cannot be fixed.
        self.nodes[position].install(Version::Today)?;
        self.fault = Some(Fault { node: position, kind });
        if position == HUB && kind.restores() {
            self.previous_policies = None;
        }
        if kind.isolates() {
            self.cut_off(&self.nodes[position])?;
        }
        let node = &mut self.nodes[position];
        match kind {
            FaultKind::Partition | FaultKind::Kill { .. } => Ok(()),
            FaultKind::PowerCut => node.power_off(),
            FaultKind::FullDisk { has_free_pages } => {
                node.disk.fill();
                if has_free_pages { Ok(()) } else { self.use_up_store(&self.nodes[position]) }
            }
            FaultKind::Snapshot { .. } => {
                node.reinstall()?;
                copy(&snapshot_folder(node), &node.host.data_dir())?;
                node.relaunch()
            }
            FaultKind::LostMachine { is_launched_first, .. } => {
                self.rebuild_hub(is_launched_first).context("one command brings the hub back")
            }
        }
    }

    pub(super) fn end_fault(&mut self) -> Result<()> {
        let Some(Fault { node, kind }) = self.fault.take() else { return Ok(()) };
        self.announce("the fault ends");
        let node = &self.nodes[node];
        if kind.isolates() {
            self.lab.remove_rules("cable")?;
        }
        if kind == FaultKind::PowerCut {
            node.power_on()?;
            node.host.relaunch()?;
        }
        if matches!(kind, FaultKind::FullDisk { .. }) {
            node.disk.free()?;
        }
        Ok(())
    }

    /// Copies the disks of the members that have no snapshot. Their agents pause, as in a snapshot of a virtual machine.
    pub(super) fn take_missing_snapshots(&mut self) -> Result<()> {
        for position in self.members() {
            let node = &mut self.nodes[position];
            if !node.has_snapshot {
                let _ = std::fs::remove_dir_all(snapshot_folder(node));
                node.host.signal(Signal::STOP)?;
                copy(&node.host.data_dir(), &snapshot_folder(node))?;
                node.host.signal(Signal::CONT)?;
                node.has_snapshot = true;
            }
        }
        Ok(())
    }

    /// Runs `weave` on a node, and kills an agent meanwhile if that is the fault. Returns the answer, and whose agent was killed.
    pub(super) fn run_with_fault(
        &self,
        node: usize,
        arguments: &[&str],
    ) -> Result<(Finished, Option<usize>)> {
        let host = &self.nodes[node].host;
        let Some(Fault { node: target, kind: FaultKind::Kill { delay } }) = self.fault else {
            return Ok((host.try_weave(arguments)?, None));
        };
        if !self.is_member(target) {
            return Ok((host.try_weave(arguments)?, None));
        }
        let victim = &self.nodes[target].host;
        let store = victim.data_dir().join("weave.redb");
        let last_write = || store.metadata().and_then(|file| file.modified());
        let before = last_write()?;
        std::thread::scope(|scope| {
            let running = scope.spawn(|| host.try_weave(arguments));
            while !running.is_finished() && last_write()? == before {
                pause(WATCH_INTERVAL);
            }
            pause(delay);
            victim.kill_agent()?;
            victim.relaunch()?;
            let answer = running.join().map_err(|_| anyhow!("the command's thread has panicked"))??;
            Ok((answer, Some(target)))
        })
    }

    /// Drops all frames at the underlay's port that leads to a node.
    fn cut_off(&self, node: &Node) -> Result<()> {
        let port = match &node.site {
            Some(site) => site.public_address().octets()[2],
            None => node.host.address().octets()[3],
        };
        let rules = format!(
            "table bridge cable {{\n\
             chain sent {{\n type filter hook prerouting priority 0;\n iifname p{port} drop\n }}\n\
             chain received {{\n type filter hook postrouting priority 0;\n oifname p{port} drop\n }}\n}}\n"
        );
        self.lab.underlay().nft(&rules).map(drop)
    }

    /// Lets the member list grow until the node cannot store it.
    fn use_up_store(&self, node: &Node) -> Result<()> {
        for _ in 0..MAX_FILLING_INVITATIONS {
            let is_invited = self.hub().try_weave(&["invite"])?.success();
            if !is_invited || node.problems()?.concat().contains("cannot write to the store") {
                break;
            }
        }
        Ok(())
    }

    fn rebuild_hub(&mut self, is_launched_first: bool) -> Result<()> {
        let backup = self.backup_file();
        let hub = &mut self.nodes[HUB];
        hub.reinstall()?;
        hub.has_snapshot = false;
        let options = agent_options().flag("--locked").flag("--machine-id=second-hub");
        let [data_dir, ..] = hub.host.folder_flags();
        if is_launched_first {
            hub.host.launch(&options)?;
            hub.wait_answers()?;
        }
        hub.log(&hub.host.weave(&["admin", "restore", &backup, &data_dir])?);
        if !is_launched_first {
            hub.host.launch(&options)?;
        }
        hub.wait_answers()
    }
}

fn snapshot_folder(node: &Node) -> PathBuf {
    node.host.folder().join("snapshot")
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    command::succeed(command::words("cp", [Path::new("-aT"), from, to]), "").map(drop)
}
