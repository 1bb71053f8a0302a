//! Injects and heals faults.

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::cluster::{self, Cluster};
use super::schedule::{COLOURS, Fault, NODES};
use crate::{Host, command};

impl Cluster<'_> {
    /// Starts the faults of a round.
    pub(super) fn inject(&mut self, faults: &[Fault]) -> Result<()> {
        for fault in faults {
            match *fault {
                Fault::Loss { node, percent } => {
                    let (these, those) = self.split(&[node]);
                    self.lab.lose(percent, &these, &those)?;
                }
                Fault::Partition { nodes } => {
                    let (these, those) = self.split(&nodes);
                    self.lab.cut(&these, &those)?;
                }
                Fault::FullDisk { node } => {
                    self.nodes[node].disk.fill();
                    self.replace_pod(node, COLOURS[0], faults);
                }
                Fault::ChangePolicy => self.change_policy(),
                Fault::FlushRules { node } => {
                    // The kernel may refuse to delete tables that the agent owns.
                    self.nodes[node].host.ns()?.finish(command::line("nft flush ruleset"), "")?;
                }
                Fault::DeleteDevice { node, choice } => delete_device(&self.nodes[node].host, choice)?,
                Fault::Pause { node } => self.nodes[node].host.signal(Signal::STOP)?,
                Fault::Kill { node } => self.nodes[node].host.kill_agent()?,
                Fault::ChurnPods { colour } => {
                    (0..NODES).for_each(|node| self.replace_pod(node, colour, faults))
                }
                Fault::Replace { node } => self.destroy_node(node)?,
            }
        }
        Ok(())
    }

    /// Ends the faults of a round. The agents must restore rules and devices, and [`Self::recover`] replaces nodes and pods.
    pub(super) fn heal(&self, faults: &[Fault]) -> Result<()> {
        for fault in faults.iter().rev() {
            match *fault {
                Fault::Loss { .. } | Fault::Partition { .. } => self.lab.heal()?,
                Fault::FullDisk { node } => self.nodes[node].disk.free()?,
                Fault::Pause { node } if self.nodes[node].is_on() => {
                    self.nodes[node].host.signal(Signal::CONT)?
                }
                Fault::Kill { node } if self.nodes[node].is_on() => self.nodes[node].host.relaunch()?,
                Fault::Pause { .. }
                | Fault::Kill { .. }
                | Fault::ChangePolicy
                | Fault::FlushRules { .. }
                | Fault::DeleteDevice { .. }
                | Fault::ChurnPods { .. }
                | Fault::Replace { .. } => {}
            }
        }
        Ok(())
    }

    fn replace_pod(&mut self, node: usize, colour: &str, faults: &[Fault]) {
        self.delete_pods(node, |pod| cluster::colour(pod) == colour);
        // The shim would wait for a paused agent for longer than the round lasts.
        if !faults.contains(&Fault::Pause { node }) {
            // A fault may prevent this. It must succeed after healing.
            let _ = self.sync_pods(node);
        }
    }

    /// Returns the nodes at these positions, and the others.
    fn split(&self, positions: &[usize]) -> (Vec<&Host>, Vec<&Host>) {
        let side = |is_inside| {
            let selected = (0..NODES).filter(|position| positions.contains(position) == is_inside);
            selected.map(|position| &*self.nodes[position].host).collect()
        };
        (side(true), side(false))
    }
}

fn delete_device(host: &Host, choice: usize) -> Result<()> {
    let devices: Vec<_> = host.links()?.into_iter().filter(|link| link.starts_with("weave")).collect();
    ensure!(!devices.is_empty(), "{} has no device of weave", host.name());
    host.ns()?.ip(&format!("link del {}", devices[choice % devices.len()])).map(drop)
}
