//! Docker joins a container's networks in random order, and that changes nothing.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use weave_netns::containerd::IMAGE;
use weave_netns::probe::{PORT, Server, ask_tcp};
use weave_netns::{AgentOptions, Docker, Host, Lab, eventually, run_in_lab};

const CREATE: &str = "docker network create --driver weave --ipam-driver weave";
/// With so many, each order of two networks occurs in most runs.
const STARTS: usize = 3;

fn check_orders(lab: &Lab, start: fn(&Lab, &Host) -> Result<Docker>) -> Result<()> {
    let host = &lab.host("a")?;
    host.launch(&AgentOptions::founder(1, &[]).flag(&Docker::agent_flag(host)))?;
    host.wait_ready()?;
    host.setup_cni()?;
    let docker = start(lab, host)?;
    for network in ["--internal back", "web", "--opt works.weave.ports=docker tests"] {
        docker.run(&format!("{CREATE} {network}"))?;
    }
    docker.run("docker network create proxy")?;

    let published = SocketAddr::from((host.address(), 8080));
    let check = |networks: &str, is_of_docker: Option<bool>| {
        let _server = Server::start(&docker.ns("api")?, "api", PORT)?;
        eventually(&format!("the port of {networks} answers"), || ask_tcp(lab.underlay(), published))?;
        let listed = docker.run("docker port api")?;
        ensure!(
            is_of_docker.is_none_or(|expected| listed.contains("8080") == expected),
            "{networks}: {listed:?}"
        );
        Ok(())
    };
    for (networks, is_of_docker) in [
        ("back web", Some(false)),
        ("web back", Some(false)),
        ("back web proxy", Some(true)),
        ("tests web", Some(false)),
        // The manual says that chance decides here.
        ("back tests", None),
    ] {
        let options = String::from_iter(networks.split(' ').map(|network| format!(" --network {network}")));
        docker.run(&format!(
            "docker create --security-opt apparmor=unconfined --stop-timeout 0 --name api -p 8080:{PORT}{options} {IMAGE}"
        ))?;
        for _ in 0..STARTS {
            docker.run("docker restart api")?;
            check(networks, is_of_docker)?;
        }
        docker.run("docker rm --force api")?;
    }
    host.wait_allocations(&[].into())
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn order_of_networks_does_not_decide_who_publishes_with_docker_26() {
    run_in_lab(|lab| check_orders(lab, Docker::start));
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn order_of_networks_does_not_decide_who_publishes_with_docker_28() {
    run_in_lab(|lab| check_orders(lab, Docker::start_unstable));
}
