//! Two nodes with one pod each, and how weave and Docker Swarm connect them.

use std::any::Any;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::Result;
use weave_netns::agent::SHIPPED_CAPABILITIES;
use weave_netns::containerd::IMAGE;
use weave_netns::measure::Path;
use weave_netns::ns::Netns;
use weave_netns::pair::PASSWORD;
use weave_netns::{AgentOptions, Docker, Host, Lab, Pod, eventually, probe};

/// A network under test.
pub(super) struct Network {
    pub(super) name: &'static str,
    pub(super) version: String,
    pub(super) hosts: [Arc<Host>; 2],
    pub(super) pods: [Netns; 2],
    /// The address of the second pod.
    pub(super) address: Ipv4Addr,
    /// The program of each node that can carry packets.
    pub(super) pids: Vec<u32>,
    /// The method that weave must use. `None` for other networks.
    pub(super) method: Option<&'static str>,
    /// Processes and pods that end when they are dropped.
    pub(super) _owned: Box<dyn Any>,
}

pub(super) fn two_hosts(lab: &Lab, name: &str) -> Result<[Arc<Host>; 2]> {
    Ok([lab.host(&format!("{name}-a"))?, lab.host(&format!("{name}-b"))?])
}

impl Network {
    /// Starts two agents whose `flags` lead to this method.
    pub(super) fn weave(lab: &Lab, method: &'static str, flags: &[&str]) -> Result<Self> {
        Self::with_agents(two_hosts(lab, method)?, method, flags)
    }

    pub(super) fn weave_with_one_port(lab: &Lab) -> Result<Self> {
        let hosts = two_hosts(lab, "port")?;
        let ends = format!("{}, {}", hosts[0].address(), hosts[1].address());
        lab.add_rules("one-port", &format!("ip saddr {{ {ends} }} udp dport != 6783 drop"))?;
        Ok(Self { name: "one port", ..Self::with_agents(hosts, "sleeve", &[PASSWORD])? })
    }

    fn with_agents(hosts: [Arc<Host>; 2], method: &'static str, flags: &[&str]) -> Result<Self> {
        let [a, b] = &hosts;
        for (host, peer) in [(a, b), (b, a)] {
            host.launch(&AgentOptions::founder(2, &[peer]).capabilities(&SHIPPED_CAPABILITIES).flags(flags))?;
        }
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        let pods = [a.pod("a")?, b.pod("b")?];
        // An agent loads its BPF programs when a pod has traffic.
        a.wait_path_alive(b, method)?;
        (0..100).try_for_each(|_| probe::send_udp(pods[0].ns(), pods[1].service(), b"x"))?;
        let namespace = |pod: &Pod| Netns::at(&pod.ns().path(), method);
        Self {
            name: method,
            version: a.weave(&["--version"])?.trim().to_owned(),
            pods: [namespace(&pods[0])?, namespace(&pods[1])?],
            address: pods[1].address(),
            pids: vec![a.pid()?, b.pid()?],
            method: Some(method),
            hosts,
            _owned: Box::new(pods),
        }
        .when_ready()
    }

    /// Starts a swarm with an unencrypted overlay network. The first node is the manager.
    pub(super) fn swarm(lab: &Lab) -> Result<Self> {
        let hosts = two_hosts(lab, "swarm")?;
        let (manager, worker) = (Docker::start(lab, &hosts[0])?, Docker::start(lab, &hosts[1])?);
        manager.run(&format!("docker swarm init --advertise-addr {}", hosts[0].address()))?;
        let token = manager.run("docker swarm join-token --quiet worker")?;
        worker.run(&format!("docker swarm join --token {token} {}:2377", hosts[0].address()))?;
        manager.run("docker network create --driver overlay --attachable --subnet 10.49.0.0/24 bench")?;
        let addresses = [101, 102].map(|last| Ipv4Addr::new(10, 49, 0, last));
        for (docker, address) in [&manager, &worker].into_iter().zip(addresses) {
            docker.run(&format!("docker run --detach --name pod --security-opt apparmor=unconfined --network bench --ip {address} {IMAGE}"))?;
        }
        Self {
            name: "swarm",
            version: manager.run("dockerd --version")?.trim().to_owned(),
            hosts,
            pods: [manager.ns("pod")?, worker.ns("pod")?],
            address: addresses[1],
            pids: Vec::new(),
            method: None,
            _owned: Box::new([worker, manager]),
        }
        .when_ready()
    }

    /// Returns the network as soon as it carries packets.
    pub(super) fn when_ready(self) -> Result<Self> {
        self.wait_ready().map(|()| self)
    }

    /// Waits until the pods reach each other, with weave by the expected method.
    pub(super) fn wait_ready(&self) -> Result<()> {
        eventually(&format!("{} carries packets", self.name), || probe::ping(&self.pods[0], self.address))?;
        let (Some(method), [a, b]) = (self.method, &self.hosts) else { return Ok(()) };
        a.wait_method(b, method)?;
        b.wait_method(a, method)
    }

    pub(super) fn path(&self) -> Path<'_> {
        Path::new(&self.pods[0], &self.pods[1], self.address)
    }
}
