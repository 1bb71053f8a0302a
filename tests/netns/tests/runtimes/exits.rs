//! Docker's containers follow their routes from the first packet on, and cannot go around them by a second network.

use anyhow::ensure;
use weave_netns::containerd::IMAGE;
use weave_netns::exits::{LAN, Lan, PARTNER, PRINTER, Witness, ensure_source, wait_source};
use weave_netns::probe::{self, PORT, Probe, Server};
use weave_netns::{Docker, eventually, run_in_lab};

const RUN: &str = "docker run --security-opt apparmor=unconfined --stop-timeout 0 --network weave";
const BILLING: &str = "--label com.docker.compose.project=billing";

#[test]
#[ignore = "needs Docker: make test-system"]
fn docker_container_never_goes_around_its_route() {
    run_in_lab(|lab| {
        let [a, hub] = [lab.host("a")?, lab.host("hub")?];
        let mut dockers = Vec::new();
        for host in [&a, &hub] {
            host.ns()?.sysctl("net.ipv4.ip_forward", "0")?;
            dockers.push(Docker::start(lab, host)?);
        }
        a.found_locked(&[&Docker::agent_flag(&a)])?;
        hub.join(&a.invite(&[])?, &[&Docker::agent_flag(&hub)])?;
        a.setup_cni()?;
        let docker = &dockers[0];
        docker.run("docker network create --driver weave --ipam-driver weave weave")?;
        docker.run(
            "docker network create --driver weave --ipam-driver weave -o works.weave.ports=docker tools",
        )?;
        // With a published port, such a container has its default route on `docker_gwbridge`.
        let bridged = RUN.replace("--network weave", "--network tools");
        let _partner = Server::start_at(lab.underlay(), "partner", PARTNER)?;
        a.route("add default --via hub --from billing")?;
        docker.run(&format!("{RUN} -d --name worker {BILLING} -p 8083:{PORT} {IMAGE}"))?;
        wait_source(&docker.ns("worker")?, PARTNER, hub.address())?;

        // The only packet of each job leaves before Docker reports its labels.
        let ping = format!("--rm --entrypoint ping {IMAGE} -c 1 -W 3 {}", PARTNER.ip());
        docker.run(&format!("{RUN} {ping}"))?;
        let witness = Witness::start(lab, "ip")?;
        for _ in 0..3 {
            docker.run(&format!("{RUN} {BILLING} {ping}"))?;
            docker.run(&format!("{RUN} {BILLING} -p 8081:{PORT} {ping}"))?;
            let published = docker.try_run(&format!("{bridged} {BILLING} -p 8081:{PORT} {ping}"))?;
            ensure!(published.code == Some(1), "{published:?}");
        }

        docker.run(&format!("{bridged} -d --name web {BILLING} -p 8080:{PORT} {IMAGE}"))?;
        let web = docker.ns("web")?;
        let _server = Server::start(&web, "web", PORT)?;
        eventually("the status names the container", || {
            let problems = a.route_status("default")?["problems"].to_string();
            ensure!(problems.contains("leads web around the route"), "{problems}");
            Ok(())
        })?;
        let worker = docker.ns("worker")?;
        Probe::tcp(&web, PARTNER).with_control(Probe::tcp(&worker, PARTNER)).ensure_refused()?;
        probe::ask_tcp(lab.underlay(), (a.address(), 8080).into())?;
        let _routed = Server::start(&worker, "worker", PORT)?;
        probe::ask_tcp(lab.underlay(), (a.address(), 8083).into())?;
        witness.ensure_only(&[&hub])?;

        let partner = PARTNER.to_string();
        a.ensure_fails(&["trace", "web", &partner], "so weave refuses the connection")?;
        for (name, is_refused) in [("web", true), ("worker", false)] {
            let why = a.weave(&["policy", "why", name, &partner])?;
            ensure!(why.contains("weave refuses") == is_refused, "{why}");
        }
        let outside = RUN.replace("--network weave", "--label com.docker.compose.service=plain");
        docker.run(&format!("{outside} -d --name plain {BILLING} {IMAGE}"))?;
        eventually("the command names the container outside weave", || {
            let added = a.try_weave(&["route", "add", "default", "--via=hub", "--from=billing"])?.output();
            ensure!(added.contains("their own node's address: plain"), "{added}");
            Ok(())
        })?;

        docker.run(&format!("{bridged} -d --name proxy -p 8082:{PORT} {IMAGE}"))?;
        let proxy = docker.ns("proxy")?;
        wait_source(&proxy, PARTNER, a.address())?;

        // A route for all containers names only those that have tried to use it.
        let _lan = Lan::behind(&hub)?;
        a.route(&format!("add {LAN} --via hub"))?;
        eventually("the command names all containers with a second network", || {
            let added = a.try_weave(&["route", "add", LAN, "--via=hub"])?.output();
            let (_, named) = added.split_once("prefer that network:").unwrap_or_default();
            let is_complete = named.contains("billing/web") && named.contains("default/proxy");
            ensure!(is_complete && !named.contains("worker"), "{added}");
            Ok(())
        })?;
        wait_source(&worker, PRINTER, Lan::NODE)?;
        ensure!(a.route_status(LAN)?["problems"].to_string() == "[]");
        Probe::tcp(&proxy, PRINTER).with_control(Probe::tcp(&worker, PRINTER)).ensure_refused()?;
        eventually("the status names the proxy", || {
            let problems = a.route_status(LAN)?["problems"].to_string();
            ensure!(problems.contains("leads proxy around"), "{problems}");
            Ok(())
        })?;
        // The route works for all other containers.
        let metrics = a.ns()?.run("curl -sS --noproxy * http://127.0.0.1:6782/metrics")?;
        ensure!(
            metrics.contains(&format!(r#"weave_route_up{{destination="{LAN}",from="all"}} 1"#)),
            "{metrics}"
        );
        let checked = a.try_weave(&["check"])?.output();
        ensure!(
            checked.contains(&format!("{LAN} works as far as")) && checked.contains("leads proxy around"),
            "{checked}"
        );
        ensure_source(&worker, PARTNER, hub.address())
    });
}
