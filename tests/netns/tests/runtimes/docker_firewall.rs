//! The firewall of Docker protects its containers, and applies to those of weave, even if the agent starts first.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use weave_netns::containerd::IMAGE;
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::{PORT, Probe, Server};
use weave_netns::{AgentOptions, Docker, eventually, run_in_lab};

const RUN: &str = "docker run -d --security-opt apparmor=unconfined --stop-timeout 0";

#[test]
#[ignore = "needs Docker: make test-system"]
fn docker_that_starts_after_the_agent_opens_only_published_ports() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let (node, lan) = (host.ns()?, lab.underlay());
        node.sysctl("net.ipv4.ip_forward", "0")?;
        host.launch(&AgentOptions::founder(1, &[]).flag(&Docker::agent_flag(&host)))?;
        host.wait_ready()?;
        host.setup_cni()?;
        let docker = Docker::start(lab, &host)?;
        docker.run("docker network create --driver weave --ipam-driver weave weave")?;
        docker.run(&format!("{RUN} --name job --network weave {IMAGE}"))?;
        docker.run(&format!("{RUN} --name plain -p 8080:{PORT} {IMAGE}"))?;
        let (job, plain) = (docker.ns("job")?, docker.ns("plain")?);
        let _servers = [
            Server::start(&plain, "published", PORT)?,
            Server::start(&plain, "private", PORT + 1)?,
            Server::start(lan, "outside", PORT)?,
        ];

        let address: Ipv4Addr =
            docker.run("docker inspect --format {{.NetworkSettings.IPAddress}} plain")?.trim().parse()?;
        lan.ip(&format!("route add {address} via {}", host.address()))?;
        let private = (address, PORT + 1).into();
        let ensure_only_published = || -> Result<()> {
            let published = Probe::tcp(lan, (host.address(), 8080).into());
            eventually("the published port answers", || published.reply())?;
            Probe::tcp(&node, private).reply()?;
            Probe::tcp(lan, private).with_control(published).ensure_dropped()
        };
        ensure_only_published()?;

        let outbound = Probe::tcp(&job, (OUTSIDE.parse::<Ipv4Addr>()?, PORT).into());
        eventually("the container of weave reaches other networks", || outbound.reply())?;
        let published = Probe::tcp(&job, (host.address(), 8080).into());
        Probe::tcp(&job, private).with_control(published).ensure_dropped()?;
        // Docker puts its jump first whenever it creates a bridge. After this, the agent has inserted last.
        docker.run("iptables -F FORWARD")?;
        docker.run("iptables -A FORWARD -j DOCKER-USER")?;
        eventually("the agent has added its rules again", || outbound.reply())?;
        docker.run(&format!("iptables -I DOCKER-USER -d {OUTSIDE} -j DROP"))?;
        outbound.ensure_dropped()?;

        docker.run("docker rm --force job plain")?;
        docker.run("docker network rm weave")?;
        host.stop_agent()?;
        host.reset()?;
        ensure!(
            node.read_sysctl("net.ipv4.ip_forward")? == "1",
            "the reset has switched off Docker's forwarding"
        );
        Ok(())
    });
}
