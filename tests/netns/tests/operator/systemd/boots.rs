//! Servers with Docker and podman come up right after each boot, and weave opens nothing on them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weave_netns::probe::Probe;
use weave_netns::wait::ensure_at_most;

use super::container_host::{ContainerHost, Engine, Scan, arguments, prepare_packages};
use super::encrypted_mesh::{INSTALL, readme};
use super::*;

/// The containers in the mesh, with their servers. `cache` is a Quadlet.
const CONTAINERS: [(&str, Engine); 3] =
    [("web", Engine::Docker), ("db", Engine::Podman), ("cache", Engine::Podman)];
/// A container on Docker's own bridge, which publishes only the first of its two ports.
const PRIVATE: &str = "private";
const PUBLISHED_PORT: u16 = 8080;
/// The agent's port for control connections through TCP.
const AGENT_PORT: u16 = 6783;

/// The two servers. That with Docker is the admin node.
struct Site {
    docker: ContainerHost,
    podman: ContainerHost,
    /// The scans of both servers before the installation.
    baselines: Vec<Scan>,
    /// The mesh's gateway. `None` while weave is not installed.
    gateway: Option<Engine>,
}

impl Site {
    fn start(lab: &Lab, has_ufw: bool) -> Result<Self> {
        let packages = prepare_packages(lab)?;
        let docker = ContainerHost::start(lab, Engine::Docker, &packages)?;
        let podman = ContainerHost::start(lab, Engine::Podman, &packages)?;
        let site = Self { docker, podman, baselines: Vec::new(), gateway: None };
        site.docker.start_container(PRIVATE, &format!("--publish {PUBLISHED_PORT}:80"))?;
        if has_ufw {
            site.servers().into_iter().try_for_each(ContainerHost::enable_ufw)?;
        }
        Ok(site)
    }

    const fn servers(&self) -> [&ContainerHost; 2] {
        [&self.docker, &self.podman]
    }

    const fn server(&self, engine: Engine) -> &ContainerHost {
        match engine {
            Engine::Docker => &self.docker,
            Engine::Podman => &self.podman,
        }
    }

    /// Returns the containers that a server must run.
    fn containers(&self, engine: Engine) -> Vec<&'static str> {
        let in_mesh = CONTAINERS.iter().filter(|(_, place)| self.gateway.is_some() && *place == engine);
        in_mesh.map(|(name, _)| *name).chain((engine == Engine::Docker).then_some(PRIVATE)).collect()
    }

    fn wait_running(&self, engine: Engine) -> Result<()> {
        self.server(engine).wait_running(&self.containers(engine))
    }

    fn scan(&self, server: &ContainerHost) -> Result<Scan> {
        self.wait_running(server.engine)?;
        server.scan(&self.containers(server.engine))
    }

    fn record_baselines(&mut self) -> Result<()> {
        self.baselines = self.servers().into_iter().map(|server| self.scan(server)).collect::<Result<_>>()?;
        let published = SocketAddr::from((self.docker.host.address(), PUBLISHED_PORT));
        let unpublished = SocketAddr::from((self.docker.address(PRIVATE)?, 81));
        let Scan { open, closed } = &self.baselines[0];
        ensure!(open.contains(&published) && closed.contains(&unpublished), "open: {open:?}");
        Ok(())
    }

    /// Follows the manual.
    fn install(&mut self, has_ufw: bool) -> Result<()> {
        for server in self.servers() {
            server.install_package()?;
            for rule in INSTALL.lines().filter(|line| has_ufw && line.starts_with("ufw ")) {
                server.run(rule)?;
            }
        }
        self.docker.run(readme("echo WEAVE_LOCKED")?)?;
        self.docker.run(readme("systemctl enable --now weave &&")?)?;
        let printed = self.docker.run(readme("weave invite")?)?;
        let token = printed.split_whitespace().last().context("no token")?;
        self.podman.run(&readme("echo WEAVE_TOKEN")?.replace("weave-invite-…", token))?;
        self.podman.run("systemctl enable --now weave && weave prime")?;

        self.servers().into_iter().try_for_each(ContainerHost::create_network)?;
        self.docker.start_container("web", "--network weave $(weave dns-args)")?;
        self.podman.start_container("db", "--network weave")?;
        self.podman.start_quadlet("cache", "weave")?;
        self.set_gateway(Engine::Docker)
    }

    fn set_gateway(&mut self, engine: Engine) -> Result<()> {
        self.gateway = Some(engine);
        self.docker.run(&format!("weave set gateways={}", engine.command())).map(drop)
    }

    fn uninstall(&mut self) -> Result<()> {
        self.docker.run("docker rm --force web && docker network rm weave")?;
        self.podman.run(
            "systemctl stop cache && rm /etc/containers/systemd/cache.container && podman rm --force db && podman network rm weave",
        )?;
        self.gateway = None;
        self.servers().into_iter().try_for_each(|server| server.run("dpkg --purge weave").map(drop))
    }

    fn check(&self, moment: &str) -> Result<()> {
        let checked = || {
            self.ensure_same_exposure()?;
            let Some(gateway) = self.gateway else { return Ok(()) };
            self.wait_names()?;
            self.wait_gateway(gateway)?;
            for server in self.servers() {
                eventually("the status has no warning", || server.run("weave status --strict"))?;
            }
            // The agents may have changed their rules since the first scan.
            self.ensure_same_exposure()
        };
        checked().with_context(|| moment.to_owned())
    }

    /// Checks that the neighbours reach what they did before the installation. They may also reach the agents' port, and the
    /// pod CIDR through the gateway.
    fn ensure_same_exposure(&self) -> Result<()> {
        for (server, baseline) in self.servers().into_iter().zip(&self.baselines) {
            let name = server.host.name();
            let is_gateway = self.gateway == Some(server.engine);
            let is_intended = |target: &SocketAddr| {
                let is_in_mesh =
                    matches!(target, SocketAddr::V4(it) if matches!(it.ip().octets(), [10, 32..48, ..]));
                // Docker publishes a port on all addresses of the server, including new ones.
                if is_in_mesh {
                    (is_gateway && matches!(target.port(), 80 | 81)) || target.port() == PUBLISHED_PORT
                } else {
                    target.port() == AGENT_PORT
                }
            };
            let Scan { open, .. } = self.scan(server)?;
            let opened = BTreeSet::from_iter(open.difference(&baseline.open).filter(|it| !is_intended(it)));
            ensure!(opened.is_empty(), "the neighbour of {name} now reaches {opened:?}");
            let lost = BTreeSet::from_iter(baseline.open.difference(&open));
            ensure!(lost.is_empty(), "the neighbour of {name} no longer reaches {lost:?}");
        }
        Ok(())
    }

    fn wait_names(&self) -> Result<()> {
        for (client, engine) in CONTAINERS {
            let others = CONTAINERS.iter().filter(|(name, _)| *name != client);
            let requests =
                others.map(|(name, _)| format!("[ $(wget -q -O - http://{name}/hostname) = {name} ]"));
            let script = Vec::from_iter(requests).join(" && ");
            let line = format!("timeout 20 {} exec {client} sh -c '{script}'", engine.command());
            eventually(&format!("{client} finds the others by name"), || self.server(engine).run(&line))?;
        }
        Ok(())
    }

    fn wait_gateway(&self, gateway: Engine) -> Result<()> {
        let neighbour = self.server(gateway).neighbour.ns()?;
        for (name, engine) in CONTAINERS {
            let probe = Probe::connect(&neighbour, (self.server(engine).address(name)?, 80).into());
            eventually(&format!("the gateway leads to {name}"), || probe.reply())?;
        }
        Ok(())
    }

    /// The control of the scans: without a firewall, the neighbours reach all that was closed.
    fn ensure_only_firewalls_block(&self) -> Result<()> {
        for server in self.servers() {
            server.run("sysctl net.ipv4.ip_forward=1 && iptables -I FORWARD -j ACCEPT && iptables -I INPUT -j ACCEPT")?;
            let Scan { closed, .. } = self.scan(server)?;
            ensure!(closed.is_empty(), "the scan cannot reach {closed:?}");
        }
        Ok(())
    }

    fn run_lifetime(&mut self, has_ufw: bool) -> Result<()> {
        self.record_baselines()?;
        self.install(has_ufw)?;
        self.check("after the installation")?;

        // Each shutdown meets only one of podman's containers. While the agent waits for one, the other would have time to stop.
        self.podman.run("podman stop db")?;
        self.podman.shut_down()?;
        self.docker.shut_down()?;
        self.docker.boot()?;
        self.wait_running(Engine::Docker).context("while the other node is off")?;
        self.podman.boot()?;
        self.check("after a reboot")?;
        self.servers().into_iter().try_for_each(ContainerHost::ensure_agent_stopped_last)?;

        self.set_gateway(Engine::Podman)?;
        self.docker.cut_power()?;
        self.podman.cut_power()?;
        self.podman.boot()?;
        self.wait_running(Engine::Podman).context("while the admin node is off")?;
        self.docker.boot()?;
        self.check("after a power cut")?;

        self.podman.run("systemctl stop cache")?;
        for server in [&mut self.docker, &mut self.podman] {
            server.shut_down()?;
            server.boot()?;
        }
        self.check("after a reboot of one node at a time")?;
        self.podman.ensure_agent_stopped_last()?;

        self.uninstall()?;
        self.check("after the removal")?;
        self.ensure_only_firewalls_block()
    }
}

fn check_lifetime(has_ufw: bool) {
    run_in_lab(|lab| {
        let mut site = Site::start(lab, has_ufw)?;
        site.run_lifetime(has_ufw).with_context(|| site.servers().map(ContainerHost::journal).join("\n"))
    });
}

#[test]
#[ignore = "needs systemd, Docker and podman: make test-system STAGE=long"]
fn long_containers_return_after_reboots_and_nothing_else_opens() {
    check_lifetime(false);
}

#[test]
#[ignore = "needs systemd, Docker, podman and ufw: make test-system STAGE=long"]
fn long_containers_return_after_reboots_with_ufw() {
    check_lifetime(true);
}

/// Runs a test on a server whose agent has a mesh of its own.
fn with_single_server(engine: Engine, test: impl FnOnce(&mut ContainerHost) -> Result<()>) {
    run_in_lab(|lab| {
        let mut server = ContainerHost::start(lab, engine, &prepare_packages(lab)?)?;
        server.install_package()?;
        server.run(readme("echo WEAVE_LOCKED")?)?;
        server.run("systemctl enable --now weave && weave prime")?;
        server.create_network()?;
        test(&mut server).with_context(|| server.journal())
    });
}

fn reboot_with_failing_agent(server: &mut ContainerHost) -> Result<()> {
    server.run("echo IPALLOC_RANGE=junk >> /etc/weave/weave.env")?;
    server.shut_down()?;
    server.boot()
}

#[test]
#[ignore = "needs systemd and podman: make test-system STAGE=long"]
fn long_timed_podman_waits_only_for_an_agent_that_is_starting() {
    /// Less than the 30 s for which the plugin waits for a start.
    const REFUSAL_TIMEOUT: Duration = Duration::from_secs(20);
    with_single_server(Engine::Podman, |server| {
        let run = format!("/usr/bin/podman run --rm --replace --network weave {}", arguments("by-hand"));
        server.run(&format!(
            "printf '%s\n' [Service] 'ExecStart={run}' [Install] WantedBy=multi-user.target > /etc/systemd/system/by-hand.service"
        ))?;
        server.run("systemctl enable by-hand")?;
        server.shut_down()?;
        server.boot()?;
        server.wait_running(&["by-hand"]).context("a unit that is not ordered after the agent's")?;

        server.run("systemctl stop by-hand weave")?;
        let began = Instant::now();
        let refusal = server.run(&format!("! {run} 2>&1"))?;
        ensure!(refusal.contains("the weave agent does not answer"), "{refusal}");
        ensure_at_most(REFUSAL_TIMEOUT, "the refusal without an agent", began.elapsed())?;

        server.start_container("local", "")?;
        server.start_quadlet("local-quadlet", "podman")?;
        reboot_with_failing_agent(server)?;
        server.wait_running(&["local", "local-quadlet"])
    });
}

#[test]
#[ignore = "needs systemd and Docker: make test-system STAGE=long"]
fn long_docker_starts_its_other_containers_although_the_agent_fails() {
    with_single_server(Engine::Docker, |server| {
        server.start_container("local", "")?;
        server.start_container("web", "--network weave")?;
        reboot_with_failing_agent(server)?;
        server.wait_running(&["local"])?;
        server.run("sed -i /=junk/d /etc/weave/weave.env && systemctl restart weave && docker start web")?;
        server.wait_running(&["local", "web"])
    });
}
