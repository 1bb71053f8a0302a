//! The agent publishes the ports of Docker's containers, unless their network leaves that to Docker.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::containerd::IMAGE;
use weave_netns::disk::Disk;
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::{PORT, Probe, Server, ask_tcp, ask_udp};
use weave_netns::{AgentOptions, Docker, Host, Lab, eventually, run_in_lab};

use crate::dns::wait_warning;

const CREATE: &str = "docker network create --driver weave --ipam-driver weave";
const RUN: &str = "docker run --detach --security-opt apparmor=unconfined --stop-timeout 0";

/// A node with Docker, the network `weave`, and a directory for policies.
struct Scene {
    docker: Docker,
    host: Arc<Host>,
    policies: PathBuf,
}

impl Scene {
    fn new(lab: &Lab) -> Result<Self> {
        Self::on(lab, lab.host("a")?)
    }

    fn on(lab: &Lab, host: Arc<Host>) -> Result<Self> {
        let policies = lab.scratch().join("policies");
        std::fs::create_dir(&policies)?;
        let flags = [Docker::agent_flag(&host), format!("--policy-dir={}", policies.display())];
        host.launch(&AgentOptions::founder(1, &[]).flag(&flags[0]).flag(&flags[1]))?;
        host.wait_ready()?;
        host.setup_cni()?;
        let docker = Docker::start(lab, &host)?;
        docker.run(&format!("{CREATE} weave"))?;
        Ok(Self { docker, host, policies })
    }

    fn run(&self, name: &str, options: &str) -> Result<Server> {
        self.docker.run(&format!("{RUN} --name {name} {options} {IMAGE}"))?;
        self.serve(name)
    }

    fn serve(&self, name: &str) -> Result<Server> {
        Server::start(&self.docker.ns(name)?, name, PORT)
    }

    fn at(&self, port: u16) -> SocketAddr {
        (self.host.address(), port).into()
    }

    fn ensure_refused(&self, options: &str, text: &str) -> Result<()> {
        let finished = self.docker.try_run(&format!("{RUN} --rm {options} {IMAGE}"))?;
        ensure!(!finished.success() && finished.stderr.contains(text), "{options}: {finished:?}");
        Ok(())
    }

    fn has_second_interface(&self, name: &str) -> Result<bool> {
        Ok(self.docker.ns(name)?.ip("-o link")?.contains("eth1"))
    }

    /// Returns the first port of the node that `weave ps` lists for a container.
    fn listed_port(&self, name: &str) -> Result<u16> {
        eventually("the port is listed", || {
            let listed: Value = self.host.weave(&["ps", "--json", name])?.parse()?;
            let port =
                listed[0]["host_ports"][0]["host_port"].as_u64().with_context(|| listed.to_string())?;
            Ok(port.try_into()?)
        })
    }

    fn listen(&self, port: u16) -> Result<TcpListener> {
        Ok(self.host.ns()?.enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))??)
    }

    /// Denies all containers any egress, and all but this ingress.
    fn confine(&self, ingress: &Value) -> Result<()> {
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"], "ingress": ingress});
        let metadata = json!({"name": "closed", "namespace": "default"});
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
        Ok(std::fs::write(self.policies.join("closed.json"), policy.to_string())?)
    }
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn published_port_keeps_its_client_and_follows_policies() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let Scene { docker, host, .. } = &scene;
        let (node, client, outside) = (host.ns()?, lab.host("client")?, OUTSIDE.parse::<IpAddr>()?);
        let (client_address, client) = (IpAddr::from(client.address()), client.ns()?);
        let _outside = Server::start(lab.underlay(), "outside", PORT)?;
        let ports = format!("-p 8080:{PORT} -p 8080:{PORT}/udp -p 127.0.0.1:8081:{PORT}");
        let _web = scene.run("web", &format!("--network weave {ports}"))?;
        ensure!(!scene.has_second_interface("web")?);
        let web = docker.ns("web")?;

        for answer in [ask_tcp(&client, scene.at(8080))?, ask_udp(&client, scene.at(8080))?] {
            ensure!(answer.server == "web" && answer.client.ip() == client_address, "{answer:?}");
        }
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 8081));
        ask_tcp(&node, local)?;
        ask_tcp(&web, scene.at(8080))?;
        ask_tcp(&web, (outside, PORT).into())?;
        Probe::tcp(&client, scene.at(8081)).with_control(Probe::tcp(&node, local)).ensure_refused()?;
        let expected = format!("8080->{PORT}/tcp,127.0.0.1:8081->{PORT}/tcp,8080->{PORT}/udp");
        for command in [&["ps"][..], &["ps", "--all"]] {
            let listed = host.weave(command)?;
            ensure!(listed.contains(&expected), "{listed}");
        }
        eventually("the flow log has the client", || {
            let flows = host.weave(&["flows"])?;
            ensure!(flows.contains(&client_address.to_string()), "{flows}");
            Ok(())
        })?;

        scene.confine(&json!([]))?;
        let control = || Probe::tcp(&node, local);
        let inbound = Probe::tcp(&client, scene.at(8080)).with_control(control());
        eventually("the policy closes the port", || inbound.ensure_dropped())?;
        Probe::tcp(&web, (outside, PORT).into()).with_control(control()).ensure_dropped()?;
        scene.confine(&json!([{"from": [{"ipBlock": {"cidr": format!("{client_address}/32")}}]}]))?;
        eventually("the policy admits the client", || inbound.reply()).map(drop)
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn published_ports_are_chosen_and_stay_reserved() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let Scene { docker, host, .. } = &scene;
        let _program = scene.listen(9000)?;
        let _web = scene.run("web", &format!("--network weave -p 8080:{PORT}"))?;
        let _open = scene.run("open", &format!("--network weave -p {PORT}"))?;
        let _first = scene.run("first", &format!("--network weave -p 9000-9002:{PORT}"))?;
        let _second = scene.run("second", &format!("--network weave -p 9000-9002:{PORT}"))?;
        for (name, port) in [("open", scene.listed_port("open")?), ("first", 9001), ("second", 9002)] {
            ensure!(
                scene.listed_port(name)? == port && ask_tcp(lab.underlay(), scene.at(port))?.server == name
            );
        }

        scene.ensure_refused(
            "--network weave -p 9000-9002:80",
            "the ports 9000-9002 of the node are all in use",
        )?;
        scene.ensure_refused("--network weave -p 8079:79 -p 9000:80", "allocated to another program")?;
        scene.listen(8079).context("the failed start has kept its other port")?;
        let ensure_reserved = || {
            scene.ensure_refused("--network weave -p 127.0.0.1:8080:80", "allocated to the container web")?;
            scene.ensure_refused("-p 8080:80", "address already in use")?;
            ensure!(ask_tcp(lab.underlay(), scene.at(8080))?.server == "web");
            Ok(())
        };
        ensure_reserved()?;

        host.kill_agent()?;
        let intruder = scene.listen(9001)?;
        ask_tcp(lab.underlay(), scene.at(8080))?;
        host.relaunch()?;
        host.wait_ready()?;
        wait_warning(host, "the container first cannot publish 9001", true)?;
        ensure_reserved()?;
        drop(intruder);
        wait_warning(host, "cannot publish", false)?;
        ensure!(scene.listen(9001).is_err(), "the port is not reserved again");

        // The bridge sorts before `weave`, so it gets the default route and the ports.
        docker.run("docker network create aaa")?;
        docker.run("docker network connect aaa web")?;
        ensure!(docker.run("docker port web")?.contains(":8080"));
        docker.run("docker network disconnect aaa web")?;
        ensure_reserved()?;

        docker.run("docker rm --force web open first second")?;
        scene.listen(8080)?;
        ensure!(!host.ns()?.run("nft list tables")?.contains("weave_ports"));
        Ok(())
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn container_is_removed_with_its_port_on_a_full_disk() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let disk = Disk::mount(host.data_dir())?;
        let scene = Scene::on(lab, host)?;
        let server = scene.run("web", &format!("--network weave --publish 8080:{PORT}"))?;
        ask_tcp(lab.underlay(), scene.at(8080))?;
        drop(server);
        disk.fill();
        scene.docker.run("docker rm --force web")?;
        let _successor = Server::start(&*scene.host.ns()?, "node", 8080)?;
        ensure!(ask_tcp(lab.underlay(), scene.at(8080))?.server == "node");
        disk.free()
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn container_in_several_networks_publishes_on_one_interface() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let docker = &scene.docker;
        docker.run(&format!("{CREATE} another"))?;
        let options = format!("--network weave --network another -p 8080:{PORT}");
        drop(scene.run("web", &options)?);
        docker.run("docker restart web")?;
        let _web = scene.serve("web")?;
        ensure!(!scene.has_second_interface("web")?);
        eventually("the port answers", || ask_tcp(lab.underlay(), scene.at(8080))).map(drop)
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn commands_name_the_second_network_of_ports_left_to_docker() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let Scene { docker, host, .. } = &scene;
        let wrong = docker.try_run(&format!("{CREATE} --opt works.weave.ports=yes wrong"))?;
        ensure!(wrong.stderr.contains("must be `agent` or `docker`"), "{wrong:?}");
        docker.run(&format!("{CREATE} --opt works.weave.ports=docker tools"))?;
        host.stop_agent()?;
        host.relaunch()?;
        host.wait_ready()?;
        let _web = scene.run("web", &format!("--network tools -p 8080:{PORT}"))?;
        let _plain = scene.run("plain", "--network tools")?;
        ensure!(docker.run("docker port web")?.contains(":8080") && !scene.has_second_interface("plain")?);

        scene.confine(&json!([]))?;
        wait_warning(host, "bypass the ingress policies of containers: default/web by eth1", true)?;
        let outside = format!("{OUTSIDE}:443");
        for (name, has_second) in [("web", true), ("plain", false)] {
            for command in [&["policy", "why"][..], &["trace"]] {
                let output = host.try_weave(&[command, &[name, &outside]].concat())?.output();
                let output = Vec::from_iter(output.split_whitespace()).join(" ");
                ensure!(output.contains("has a second network (eth1)") == has_second, "{output}");
            }
            let listed = host.weave(&["ps", "--all"])?;
            let row = listed.lines().find(|row| row.contains(name)).context("no row")?;
            ensure!(row.contains("not in its second network") == has_second, "{listed}");
        }
        Ok(())
    });
}
