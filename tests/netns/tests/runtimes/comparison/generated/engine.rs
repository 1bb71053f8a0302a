//! Runs the projects of one host with Compose. For podman, Compose uses podman's API, as `podman compose` does.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use weave_netns::command::ChildGuard;
use weave_netns::containerd::{IMAGE, image};
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::userland::Userland;
use weave_netns::{Docker, Host, Lab, Podman, eventually};

use super::application::{Application, Membership, Replica, SHARED, Service};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EngineKind {
    Docker26,
    Docker28,
    Podman,
}

enum Daemon {
    Docker(Docker),
    Podman { _api: ChildGuard, podman: Podman },
}

pub(super) struct Engine {
    daemon: Daemon,
    pub(super) host: Arc<Host>,
    /// The node's number. `None` on the single host, which has no agent.
    node: Option<usize>,
}

/// A running replica.
pub(super) struct Container<'a> {
    pub(super) replica: Replica<'a>,
    pub(super) host: &'a Host,
    pub(super) ns: Netns,
    /// Its address in each network.
    pub(super) addresses: BTreeMap<&'a str, IpAddr>,
    /// Its `/etc`, as the machine can open it.
    pub(super) etc: PathBuf,
}

impl Engine {
    pub(super) fn start(lab: &Lab, kind: EngineKind, host: Arc<Host>, node: Option<usize>) -> Result<Self> {
        let daemon = match kind {
            EngineKind::Docker26 => Daemon::Docker(Docker::start(lab, &host)?),
            EngineKind::Docker28 => Daemon::Docker(Docker::start_unstable(lab, &host)?),
            EngineKind::Podman => {
                let podman = Podman::with_netavark(&host, &image(lab)?)?;
                // podman's API drops the options of a network, so the driver looks for the agent in the default directories.
                for (target, link) in [(host.run_dir(), "/run/weave"), (host.data_dir(), "/var/lib/weave")] {
                    podman.userland().run("ln", &["-s", &target.display().to_string(), link])?;
                }
                Daemon::Podman { _api: podman.serve_api(&host.folder().join("podman.sock"))?, podman }
            }
        };
        let engine = Self { daemon, host, node };
        eventually("the engine's API answers", || engine.docker("version"))?;
        Ok(engine)
    }

    /// Starts the replicas that belong to this host.
    pub(super) fn up(&self, application: &Application) -> Result<()> {
        if let Some(Membership { name, is_internal, .. }) = application.shared_network() {
            let (driver, ipam) = self.drivers();
            self.docker(&format!(
                "network create --driver={driver} --ipam-driver={ipam} --internal={is_internal} {name}"
            ))?;
        }
        for (project, services) in application.projects(self.node) {
            let file = self.host.folder().join(format!("{project}.yaml"));
            std::fs::write(&file, self.compose_file(&services).to_string())?;
            self.docker(&format!("compose --file {} --project-name {project} up --detach", file.display()))?;
        }
        Ok(())
    }

    pub(super) fn down(&self, application: &Application) -> Result<()> {
        for project in application.projects(self.node).keys() {
            self.docker(&format!("compose --project-name {project} down"))?;
        }
        let remove = |shared: &Membership| self.docker(&format!("network rm {}", shared.name)).map(drop);
        application.shared_network().map_or(Ok(()), remove)
    }

    /// Returns the containers of this host.
    pub(super) fn containers<'a>(&'a self, application: &'a Application) -> Result<Vec<Container<'a>>> {
        let processes = self.userland().machine_path("/proc")?;
        let mut containers = Vec::new();
        for service in &application.services {
            for (number, replica) in (1..).zip(service.replicas(self.node)) {
                let name = format!("{}-{}-{number}", service.project, service.name);
                let described: Value = serde_json::from_str(&self.docker(&format!("inspect {name}"))?)?;
                let process = processes.join(described[0]["State"]["Pid"].to_string());
                let address = |network: &'a Membership| {
                    let shown = &described[0]["NetworkSettings"]["Networks"][&network.name]["IPAddress"];
                    let address = shown.as_str().and_then(|text| text.parse().ok());
                    let address =
                        address.with_context(|| format!("{name} has no address in {}", network.name));
                    Ok((network.name.as_str(), address?))
                };
                containers.push(Container {
                    replica,
                    host: &self.host,
                    ns: Netns::at(&process.join("ns/net"), &replica.to_string())?,
                    addresses: service.networks.iter().map(address).collect::<Result<_>>()?,
                    etc: process.join("root/etc"),
                });
            }
        }
        Ok(containers)
    }

    /// Returns the network driver and the IPAM driver.
    const fn drivers(&self) -> (&'static str, &'static str) {
        if self.node.is_some() { ("weave", "weave") } else { ("bridge", "default") }
    }

    fn service_definition(&self, service: &Service) -> Value {
        let mut definition = json!({
            "image": IMAGE,
            "scale": service.replicas(self.node).len(),
            "ports": Vec::from_iter(service.port.map(|port| port.to_string())),
            "cgroup_parent": self.userland().cgroup(),
            "security_opt": ["apparmor=unconfined"],
            "stop_signal": "SIGKILL",
            "dns": if self.node.is_some() { "169.254.67.83" } else { OUTSIDE },
            // The search domains of the machine must not matter.
            "dns_search": ".",
        });
        for network in &service.networks {
            definition["networks"][network.key] = json!({"aliases": network.alias.as_slice()});
        }
        if self.node.is_some() && service.has_search_domain {
            definition["dns_search"] = "weave.local.".into();
            definition["dns_opt"] = json!(["ndots:1"]);
        }
        definition
    }

    /// Returns a Compose file as JSON, which is valid YAML.
    fn compose_file(&self, services: &[&Service]) -> Value {
        let (driver, ipam) = self.drivers();
        let mut file = json!({});
        for service in services {
            file["services"][service.name] = self.service_definition(service);
            for network in &service.networks {
                file["networks"][network.key] = if network.key == SHARED {
                    json!({"external": true, "name": network.name})
                } else {
                    json!({"driver": driver, "ipam": {"driver": ipam}, "internal": network.is_internal})
                };
            }
        }
        file
    }

    const fn userland(&self) -> &Userland {
        match &self.daemon {
            Daemon::Docker(docker) => docker.userland(),
            Daemon::Podman { podman, .. } => podman.userland(),
        }
    }

    /// Runs Docker's client with these arguments, and returns its output.
    fn docker(&self, line: &str) -> Result<String> {
        let socket = match self.daemon {
            Daemon::Docker(_) => PathBuf::from("/run/docker.sock"),
            Daemon::Podman { .. } => self.host.folder().join("podman.sock"),
        };
        let line = format!("DOCKER_HOST=unix://{} docker {line}", socket.display());
        let output = self.userland().run("env", &Vec::from_iter(line.split(' ')));
        output.with_context(|| format!("on {}", self.host.name()))
    }
}
