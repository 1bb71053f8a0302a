//! Docker's driver: `docker run` in a network of weave with 100 containers, against one with 10, and against Docker's own bridge.

use anyhow::{Result, ensure};
use weave_netns::containerd::IMAGE;
use weave_netns::settings::Settings;
use weave_netns::{AgentOptions, Docker, Lab};

use crate::rows::{Goal, Row};
use crate::sizes::{Sizes, duration_ms};
use crate::tunnels::measure_in_turns;

const USUAL_CONTAINERS: usize = 10;
const RUN: &str = "docker run --security-opt apparmor=unconfined --stop-timeout 0";

/// A network of Docker, and how its addresses start.
#[derive(Clone, Copy)]
struct Network {
    name: &'static str,
    prefix: &'static str,
}

const WEAVE: Network = Network { name: "weave", prefix: "10." };
const BRIDGE: Network = Network { name: "bridge", prefix: "172." };

fn start_node(lab: &Lab, containers: usize) -> Result<Docker> {
    // A node ends with all control groups that start with its name. So no name may begin another.
    let host = lab.host(&format!("n{containers}-docker"))?;
    host.launch(&AgentOptions::founder(1, &[]).flag(&Docker::agent_flag(&host)))?;
    host.wait_ready()?;
    host.setup_cni()?;
    let docker = Docker::start(lab, &host)?;
    docker.run(&format!("docker network create --driver weave --ipam-driver weave {}", WEAVE.name))?;
    for _ in 0..containers {
        docker.run(&format!("{RUN} --detach --network {} {IMAGE}", WEAVE.name))?;
    }
    Ok(docker)
}

/// Returns the milliseconds in which Docker starts and removes a container that prints its address.
fn time_run(docker: &Docker, Network { name, prefix }: Network) -> Result<f64> {
    duration_ms(|| {
        let printed = docker.run(&format!("{RUN} --rm --network {name} --entrypoint ip {IMAGE} address"))?;
        ensure!(printed.contains(&format!("inet {prefix}")), "no address of {name}: {printed}");
        Ok(())
    })
}

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let nodes = Sizes::new(USUAL_CONTAINERS, rounds, |containers| start_node(&lab, containers))?;
    let times = measure_in_turns(rounds, &[WEAVE, BRIDGE], |network| time_run(&nodes.usual, network))?;
    Ok(vec![
        Row::paired("docker_run", "ms", Goal::AtMost(1.3), &times[0], &times[1]),
        nodes.compare("docker_run_100", 1.3, |docker| time_run(docker, WEAVE))?,
    ])
}
