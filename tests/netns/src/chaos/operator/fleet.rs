//! The nodes of a locked fleet, and what their operator can read on them.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::model::{Model, Subject, Values};
use super::probes::{self, Container};
use super::schedule::{Command, Fault, GUARDED_PORTS, HUB, NODES, SETTINGS};
use crate::disk::Disk;
use crate::program::Version;
use crate::site::{Nat, Site};
use crate::wait::pause;
use crate::{AgentOptions, Host, Lab, eventually};

pub(super) struct Node {
    pub(super) host: Arc<Host>,
    /// `None` if the node has a public address.
    pub(super) site: Option<Site>,
    pub(super) disk: Disk,
    pub(super) version: Version,
    pub(super) container: Option<Container>,
    /// The peer's name when the node was last seen as a member.
    pub(super) peer: String,
    pub(super) has_snapshot: bool,
    /// The length of the log before the present round.
    pub(super) round_start: usize,
}

pub(super) struct Fleet<'a> {
    pub(super) lab: &'a Lab,
    pub(super) nodes: Vec<Node>,
    pub(super) model: Model,
    pub(super) fault: Option<Fault>,
    /// The commands that the operator repeats after the fault.
    pub(super) failed_commands: Vec<Command>,
    /// The sites whose `weave reset` has asked for `weave revoke`.
    pub(super) advised_revocations: Vec<usize>,
    /// The policies to which the hub must be able to go back. `None` if a fault has left that open.
    pub(super) previous_policies: Option<String>,
    seed: u64,
    started: Instant,
}

impl<'a> Fleet<'a> {
    /// Founds a mesh of all nodes but the last one.
    pub(super) fn start(lab: &'a Lab, seed: u64, has_public_site: bool) -> Result<Self> {
        let mut nodes = Vec::new();
        for (position, name) in NODES.into_iter().enumerate() {
            nodes.push(Node::new(lab, name, position <= usize::from(has_public_site))?);
        }
        probes::count_plaintext(lab)?;
        let hub = &nodes[HUB];
        hub.host.launch(&agent_options().flag("--locked"))?;
        hub.wait_ready()?;
        for node in &nodes[1..NODES.len() - 1] {
            node.launch_with_token(&hub.host.invite(&[])?)?;
            node.wait_ready()?;
        }
        let model = Model::new(hub.state()?);
        Ok(Self {
            lab,
            nodes,
            model,
            fault: None,
            failed_commands: Vec::new(),
            advised_revocations: Vec::new(),
            previous_policies: None,
            seed,
            started: Instant::now(),
        })
    }

    pub(super) fn hub(&self) -> &Host {
        &self.nodes[HUB].host
    }

    /// Returns the file of `weave admin backup`.
    pub(super) fn backup_file(&self) -> String {
        self.lab.scratch().join("backup").display().to_string()
    }

    /// Returns whether all nodes must count this one as a member.
    pub(super) fn is_member(&self, node: usize) -> bool {
        self.model.requires(Subject::Members(NODES[node]), "1")
    }

    /// Returns whether no node may count this one as a member.
    pub(super) fn is_stranger(&self, node: usize) -> bool {
        self.model.requires(Subject::Members(NODES[node]), "0")
    }

    pub(super) fn members(&self) -> Vec<usize> {
        (0..NODES.len()).filter(|node| self.is_member(*node)).collect()
    }

    /// Returns whether the fault may keep this node from the others.
    pub(super) fn is_absent(&self, node: usize) -> bool {
        self.fault.is_some_and(|fault| fault.node == node && (fault.kind.isolates() || fault.kind.restores()))
    }

    /// Returns whether the hub lists two sites. After a snapshot, a hub that revokes the only one takes the addresses of later sites.
    pub(super) fn may_revoke(&self) -> bool {
        let status = wait_for("the hub answers", || self.hub().status(&[])).unwrap_or_default();
        status["membership"]["members"].as_array().is_some_and(|members| members.len() > 2)
    }

    /// Prints a step, and adds it to the agents' logs.
    pub(super) fn announce(&self, step: &str) {
        let line = format!("seed {} {:4} s: {step}", self.seed, self.started.elapsed().as_secs());
        println!("{line}");
        self.nodes.iter().for_each(|node| node.log(&line));
    }

    /// Adds each node's status to its log.
    pub(super) fn log_statuses(&self) {
        for node in &self.nodes {
            for arguments in [&["status"][..], &["status", "connections"], &["status", "ipam"], &["nodes"]] {
                node.log(&node.host.try_weave(arguments).map(|answer| answer.output()).unwrap_or_default());
            }
        }
    }
}

impl Node {
    fn new(lab: &Lab, name: &str, is_public: bool) -> Result<Self> {
        let site = if is_public { None } else { Some(Site::new(lab, name, Nat::Dropping)?) };
        let host = match &site {
            Some(site) => Arc::clone(&site.node),
            None => lab.host(name)?,
        };
        let disk = Disk::mount(host.data_dir())?;
        Ok(Self {
            host,
            site,
            disk,
            version: Version::Today,
            container: None,
            peer: String::new(),
            has_snapshot: false,
            round_start: 0,
        })
    }

    /// Returns the settings, policies and members that this node shows.
    pub(super) fn state(&self) -> Result<Values> {
        let membership = self.host.status(&[])?["membership"].take();
        let members = membership["members"].as_array();
        let members = members.with_context(|| format!("{} has no member list", self.host.name()))?;
        let mut state = Values::new();
        for (key, _) in SETTINGS {
            state.insert(Subject::Setting(key), text(&membership["settings"][key]).to_owned());
        }
        for name in NODES {
            let count = members.iter().filter(|member| member["nickname"] == name).count();
            state.insert(Subject::Members(name), count.to_string());
        }
        let policies = if membership["policies"].is_null() {
            String::new()
        } else {
            self.host.weave(&["policy", "show"])?
        };
        let port = GUARDED_PORTS.iter().find(|port| policies.contains(&format!("port: {port}")));
        state.insert(Subject::Policies, port.map(u16::to_string).unwrap_or_default());
        Ok(state)
    }

    /// Returns the problems in this node's status, each after its kind.
    pub(super) fn problems(&self) -> Result<Vec<String>> {
        let status = self.host.status(&[])?;
        let problems = status["problems"].as_array().context("the status lacks its problems")?;
        let line = |problem: &Value| {
            ["kind", "summary", "detail", "remedy"].map(|field| text(&problem[field])).join(": ")
        };
        Ok(problems.iter().map(line).collect())
    }

    pub(super) fn launch_with_token(&self, token: &str) -> Result<()> {
        self.host.launch(&agent_options().flag(&format!("--token={token}")))
    }

    fn wait_ready(&self) -> Result<()> {
        wait_for("the node is ready", || self.host.weave(&["status"]).map(drop))
    }

    /// Starts the agent as before, and waits until it answers.
    pub(super) fn relaunch(&self) -> Result<()> {
        self.host.relaunch()?;
        self.wait_answers()
    }

    pub(super) fn wait_answers(&self) -> Result<()> {
        wait_for("the agent starts", || self.state().map(drop))
    }

    /// Restarts the agent if it has another version.
    pub(super) fn install(&mut self, version: Version) -> Result<()> {
        if self.version == version {
            return Ok(());
        }
        self.version = version;
        self.host.stop_agent()?;
        self.host.install(version, version)?;
        self.relaunch()
    }

    pub(super) fn power_off(&mut self) -> Result<()> {
        self.container = None;
        self.host.power_off()
    }

    pub(super) fn power_on(&self) -> Result<()> {
        self.site.as_ref().map_or_else(|| self.host.power_on(), Site::power_on)
    }

    /// Reboots the node with an empty disk, today's programs and no agent.
    pub(super) fn reinstall(&mut self) -> Result<()> {
        self.power_off()?;
        self.disk.erase()?;
        self.version = Version::Today;
        self.host.install(self.version, self.version)?;
        self.power_on()
    }

    pub(super) fn log(&self, line: &str) {
        // A node without an agent has no log yet.
        if let Ok(mut file) = OpenOptions::new().append(true).open(self.host.log_file()) {
            let _ = file.write_all(format!("== {line}\n").as_bytes());
        }
    }
}

/// Returns the options of all agents. They must not ask the Docker of this machine.
pub(super) fn agent_options() -> AgentOptions {
    AgentOptions::secured().flag("--docker-api=")
}

/// Returns the first site that fits, from the position `first` on and around.
pub(super) fn next_site(first: usize, fits: impl Fn(usize) -> bool) -> Option<usize> {
    (first..NODES.len()).chain(1..first).find(|site| fits(*site))
}

/// Calls `attempt` until it succeeds. An attempt starts several programs, so the pauses grow to seconds.
pub(super) fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    eventually(what, || {
        pause((start.elapsed() / 2).min(Duration::from_secs(4)));
        attempt()
    })
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
