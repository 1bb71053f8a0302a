//! Compares the fleet with the model.

use anyhow::{Result, ensure};

use super::fleet::{Fleet, text, wait_for};
use super::model::{Model, Subject, Values, differences};
use super::probes::{self, Container, NEIGHBOUR, OPEN_PORT, Probe, ProbeResults};
use super::schedule::{GUARDED_PORTS, HUB, NODES};

/// How often an agent may restart for settings in one round: for each command, for its repetition, and for an old snapshot.
const MAX_RESTARTS: usize = 5;

impl Fleet<'_> {
    /// Checks that a change with the exit status 0 is on all members, except those that the answer calls offline.
    pub(super) fn check_confirmed(&self, change: &Values, answer: &str) -> Result<()> {
        for position in self.members() {
            let name = NODES[position];
            ensure!(
                !answer.contains(&format!("{name}: has not")),
                "the exit status is 0, but {name} is late"
            );
            // A restored hub cannot name the members that it has forgotten.
            let is_apart = self.is_absent(position) || self.is_absent(HUB);
            if is_apart || answer.contains(&format!("{name}: offline")) {
                continue;
            }
            let state = wait_for("the agent answers", || self.nodes[position].state())?;
            let missing = differences(change, &state).join(", and ");
            ensure!(missing.is_empty(), "the command has succeeded, but on {name}, {missing}");
        }
        Ok(())
    }

    /// Checks during a fault that the other members' containers talk, and that new ones start.
    pub(super) fn check_uninvolved(&self) -> Result<()> {
        self.check_restarts()?;
        let mut nodes = self.members();
        nodes.retain(|node| self.fault.is_none_or(|fault| fault.node != *node));
        // The hub may be the only relay between two sites.
        let has_relay = !self.is_absent(HUB) || nodes.iter().any(|node| self.nodes[*node].site.is_none());
        self.check_packets(if has_relay { &nodes } else { &[] })?;
        for node in nodes {
            let host = &self.nodes[node].host;
            wait_for("an uninvolved node starts a container", || host.pod("job")?.detach(host))?;
        }
        Ok(())
    }

    /// Waits until the members agree on a state that the model allows, and checks that packets obey it.
    pub(super) fn settle(&mut self) -> Result<()> {
        let state = wait_for("each confirmed change is in force or named as lost", || {
            self.follow_advice()?;
            self.agreed_state()
        })?;
        self.advised_revocations.clear();
        self.model = Model::new(state);
        let losses = self.losses()?;
        let awaited = wait_for("the hub answers", || self.hub().status(&[]))?["waiting_for"].to_string();
        if !losses.is_empty() || awaited.contains("restored from a backup") {
            self.announce(&format!("the operator accepts: {losses}"));
            // The merge that has dropped the change may also restart the agent.
            wait_for("the hub accepts the losses", || self.hub().weave(&["admin", "accept"]))?;
        }
        for position in self.members() {
            let node = &mut self.nodes[position];
            let status = wait_for("the agent answers", || node.host.status(&[]))?;
            node.peer = text(&status["name"]).to_owned();
            if node.container.is_none() {
                node.container = Some(wait_for("a container starts", || Container::start(&node.host))?);
            }
        }
        let mut ports = vec![OPEN_PORT];
        ports.extend(GUARDED_PORTS.into_iter().filter(|port| self.may_be_open(*port)));
        wait_for("packets obey the settings, policies and revocations", || {
            let results = self.probe()?;
            let breaches = self.breaches(&results);
            ensure!(breaches.is_empty(), "{breaches:?}");
            self.check_ended_protections(&results)?;
            ensure_arrived(&results, &self.members(), &ports)
        })
    }

    /// Checks the protections that the operator has switched off. This also shows that the probes can detect a breach.
    fn check_ended_protections(&self, results: &ProbeResults) -> Result<()> {
        let is_off = |key| self.model.requires(Subject::Setting(key), "false");
        let is_open = results.arrived.contains(&Probe { from: NEIGHBOUR, to: HUB, port: OPEN_PORT });
        ensure!(is_open || !is_off("no-gateway"), "the hub is still closed to its network");
        // Packets through a NAT are always encrypted.
        let public_members =
            self.members().into_iter().filter(|node| self.nodes[*node].site.is_none()).count();
        if is_off("encrypt") && public_members > 1 {
            ensure!(results.plaintext_senders.contains(&HUB), "the hub still encrypts");
        }
        Ok(())
    }

    /// Checks that all problems end without a command on a site.
    pub(super) fn check_healed(&mut self) -> Result<()> {
        for position in self.members() {
            wait_for("the fleet heals by commands on the hub", || {
                let problems = self.nodes[position].problems()?;
                ensure!(problems.is_empty(), "{} has {problems:?}", NODES[position]);
                Ok(())
            })?;
        }
        self.check_restarts()?;
        self.nodes.iter_mut().for_each(|node| node.round_start = node.host.log().len());
        Ok(())
    }

    fn check_restarts(&self) -> Result<()> {
        for node in &self.nodes {
            let restarts = node.host.log()[node.round_start..].matches("restarts to apply").count();
            ensure!(restarts <= MAX_RESTARTS, "{} has restarted {restarts} times", node.host.name());
        }
        Ok(())
    }

    /// Revokes the nodes whose `weave reset` has asked for that, if the hub still lists them.
    fn follow_advice(&self) -> Result<()> {
        for site in self.advised_revocations.iter().filter(|_| self.may_revoke()) {
            // The command fails until a restored hub knows the node again, and after its first success.
            self.hub().try_weave(&["revoke", "--yes", "--no-wait", &self.nodes[*site].peer])?;
        }
        Ok(())
    }

    /// Returns the state of the hub, if all its members have the same and the model allows it.
    fn agreed_state(&self) -> Result<Values> {
        let state = self.nodes[HUB].state()?;
        self.model.check(&state, &self.losses()?)?;
        for (node, name) in self.nodes.iter().zip(NODES).skip(1) {
            if state[&Subject::Members(name)] != "0" {
                let missing = differences(&state, &node.state()?).join(", and ");
                ensure!(missing.is_empty(), "{name} differs from the hub: {missing}");
            }
        }
        Ok(state)
    }

    /// Returns the hub's problems that name dropped changes.
    fn losses(&self) -> Result<String> {
        let mut problems = wait_for("the hub answers", || self.nodes[HUB].problems())?;
        problems.retain(|problem| problem.contains("has undone changes"));
        Ok(problems.join("\n"))
    }

    /// Waits until the nodes' containers reach each other. Fails at once if a protection has ended on a node without problems.
    fn check_packets(&self, nodes: &[usize]) -> Result<()> {
        let silent_breach = wait_for("uninvolved containers talk", || {
            let results = self.probe()?;
            for (node, breach) in self.breaches(&results) {
                if self.nodes[node].problems()?.is_empty() {
                    return Ok(breach);
                }
            }
            ensure_arrived(&results, nodes, &[OPEN_PORT]).map(|()| String::new())
        })?;
        ensure!(silent_breach.is_empty(), "{silent_breach}, and its status shows no problem");
        Ok(())
    }

    fn probe(&self) -> Result<ProbeResults> {
        let nodes = self.nodes.iter().enumerate();
        let containers = nodes.filter_map(|(position, node)| Some((position, node.container.as_ref()?)));
        probes::send(self.lab, self.hub(), &Vec::from_iter(containers))
    }

    /// Returns the members on which a protection has ended without a command, each with a description.
    fn breaches(&self, results: &ProbeResults) -> Vec<(usize, String)> {
        let is_on = |key| self.model.requires(Subject::Setting(key), "true");
        let mut breaches = Vec::new();
        for &node in results.plaintext_senders.iter().filter(|_| is_on("encrypt")) {
            breaches.push((node, format!("{} sends plaintext", NODES[node])));
        }
        for &Probe { from, to, port } in &results.arrived {
            let name = NODES[to];
            if from == NEIGHBOUR && is_on("no-gateway") {
                breaches.push((to, format!("{name} is open to its network")));
            } else if from != NEIGHBOUR && self.is_stranger(from) {
                breaches.push((to, format!("{name} accepts packets of the revoked {}", NODES[from])));
            } else if port != OPEN_PORT && !self.may_be_open(port) {
                breaches.push((to, format!("{name} accepts packets at the closed port {port}")));
            }
        }
        breaches.retain(|(node, _)| self.is_member(*node));
        breaches
    }

    fn may_be_open(&self, port: u16) -> bool {
        self.model.allows(Subject::Policies, "") || self.model.allows(Subject::Policies, &port.to_string())
    }
}

fn ensure_arrived(results: &ProbeResults, nodes: &[usize], ports: &[u16]) -> Result<()> {
    for &from in nodes {
        for &to in nodes.iter().filter(|to| **to != from) {
            for &port in ports {
                let has_arrived = results.arrived.contains(&Probe { from, to, port });
                ensure!(has_arrived, "{} does not reach port {port} on {}", NODES[from], NODES[to]);
            }
        }
    }
    Ok(())
}
