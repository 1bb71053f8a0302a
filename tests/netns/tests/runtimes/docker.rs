//! Docker and Compose use the drivers `weave`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::containerd::IMAGE;
use weave_netns::family::IPV6_PREFIX;
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::ping;
use weave_netns::wait::{deadline, until, within};
use weave_netns::{AgentOptions, Docker, Host, Lab, Pod, eventually, run_in_lab};

use crate::dns::{Client, wait_warning};

use crate::printed_names::Database;

const CREATE: &str = "docker network create --driver weave --ipam-driver weave";
const RUN: &str = "docker run --security-opt apparmor=unconfined --stop-timeout 0";

/// Returns the options with which `ping` sends one request, and waits for a slow reply.
pub(crate) fn one_echo() -> String {
    format!("-c1 -W{}", deadline().as_secs())
}

/// A node with Docker, and one with a pod.
struct Scene {
    docker: Docker,
    host: Arc<Host>,
    other: Arc<Host>,
    far: Pod,
}

impl Scene {
    fn new(lab: &Lab, flags: &[&str]) -> Result<Self> {
        let (host, other) = (lab.host("a")?, lab.host("b")?);
        host.launch(&AgentOptions::founder(2, &[&other]).flags(flags).flag(&Docker::agent_flag(&host)))?;
        other.launch(&AgentOptions::founder(2, &[&host]).flags(flags))?;
        host.wait_ready()?;
        other.wait_ready()?;
        host.wait_connected(&[&other])?;
        host.setup_cni()?;
        Ok(Self { docker: Docker::start(lab, &host)?, far: other.pod("far")?, host, other })
    }

    /// Returns a field of a container's endpoint, such as `IPAddress`.
    fn address(&self, container: &str, field: &str) -> Result<IpAddr> {
        let described: Value =
            serde_json::from_str(&self.docker.run(&format!("docker inspect {container}"))?)?;
        let mut endpoints = described[0]["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
        endpoints
            .find_map(|(_, it)| it[field].as_str()?.parse().ok())
            .with_context(|| format!("{container} has no {field}"))
    }

    /// Waits until the other node's pod finds a container by this name, and reaches it.
    fn wait_found(&self, name: &str, container: &str) -> Result<IpAddr> {
        let address = eventually("the container runs", || self.address(container, "IPAddress"))?;
        Client::new(self.far.ns(), &self.other)?.wait(&format!("{name}.weave.local"), &[address])?;
        ping(self.far.ns(), address).map(|()| address)
    }

    fn ensure_refused(&self, line: &str, text: &str) -> Result<()> {
        let finished = self.docker.try_run(line)?;
        ensure!(
            !finished.success() && finished.stderr.contains(text),
            "{line} should fail with {text:?}: {finished:?}"
        );
        Ok(())
    }

    fn check_refused_networks(&self) -> Result<()> {
        self.ensure_refused("docker network create --driver weave plain", "add --ipam-driver weave")?;
        self.ensure_refused(&format!("{CREATE} --subnet 10.40.0.0/24 small"), "cannot use the subnet")?;
        self.ensure_refused(
            &format!("{CREATE} --subnet 10.32.0.0/12 --ip-range 10.40.0.0/24 part"),
            "does not support --ip-range",
        )?;
        self.docker.run(&format!("{CREATE} -o works.weave.multicast=0 unicast"))?;
        self.docker.run("docker network rm unicast")?;
        self.ensure_refused(&format!("{CREATE} -o works.weave.multicast=true groups"), "with `--multicast`")
    }

    /// Such jobs often end before Docker has reported their start.
    fn check_short_jobs(&self) -> Result<()> {
        let Self { docker, far, .. } = self;
        let dns = self.host.weave(&["dns-args"])?;
        for (network, target) in
            [("weave", "far"), ("one", OUTSIDE), ("weave", &far.ipv6_service()?.ip().to_string())]
        {
            docker.run(&format!(
                "{RUN} --rm --network {network} {dns} --entrypoint ping {IMAGE} {} {target}",
                one_echo()
            ))?;
        }
        for job in ["job1", "job2"] {
            let options = format!("--rm --network weave --name {job} --label works.weave.namespace=batch");
            self.docker.run(&format!(
                "{RUN} {options} --entrypoint ping {IMAGE} {} {}",
                one_echo(),
                self.far.ip()
            ))?;
        }
        eventually("the other node has logged both", || {
            let flows = self.other.weave(&["flows"])?;
            ensure!(flows.contains("batch/job1") && flows.contains("batch/job2"), "{flows}");
            Ok(())
        })
    }

    /// Connects the running `db` to a second network, and disconnects it.
    fn check_second_network(&self) -> Result<()> {
        self.ensure_refused("docker network connect one db", "give IPv6 to all of them")?;
        self.docker.run(&format!("{CREATE} --ipv6 another"))?;
        self.docker.run("docker network connect --alias further another db")?;
        // Docker lists the networks by name, so these are the new addresses.
        let further = self.wait_found("further.default", "db")?;
        ping(self.far.ns(), self.address("db", "GlobalIPv6Address")?)?;
        self.host.weave(&["trace", &further.to_string(), "far"])?;
        // Some hosts save their firewall in this way.
        self.host.bare_pod("saved")?.nft(&self.host.ns()?.run("nft list table inet weave")?)?;
        self.docker.run("docker network disconnect another db")?;
        let translations = || self.host.ns()?.run("nft list map inet weave translations");
        until("the address is not translated", translations, |map| !map.contains("elements")).map(drop)
    }

    fn check_names_of_db(&self) -> Result<()> {
        let Self { host: home, other: other_node, docker, .. } = self;
        Database { home, docker, namespace: "default", other_node, client: "far", has_policies: false }
            .check_all_names()
    }

    fn wait_empty(&self) -> Result<()> {
        self.host.wait_allocations(&BTreeMap::new())?;
        until(
            "no veth is left",
            || self.host.links(),
            |links| !links.iter().any(|it| it.starts_with("vethwe")),
        )?;
        let names = || self.host.weave(&["status", "dns"]);
        until("only the pod has a name", names, |names| names.lines().all(|it| it.starts_with("far ")))
            .map(drop)
    }
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn containers_have_an_address_from_their_first_packet_on_and_a_name() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab, &[IPV6_PREFIX])?;
        let (docker, far) = (&scene.docker, &scene.far);
        scene.check_refused_networks()?;
        docker.run(&format!("{CREATE} one"))?;
        docker.run(&format!("{CREATE} --ipv6 --subnet 10.32.0.0/12 weave"))?;
        // Docker does this if it starts before the agent.
        docker.run("iptables -P FORWARD DROP")?;
        let rules = || docker.run("iptables -S FORWARD");
        until("the agent has opened the firewall", rules, |rules| rules.contains("weave-forward-accept"))?;

        scene.check_short_jobs()?;

        docker.run(&format!(
            "{RUN} -d --network weave --name db --network-alias store --ip 10.44.3.9 {IMAGE}"
        ))?;
        ensure!(scene.wait_found("store", "db")? == Ipv4Addr::new(10, 44, 3, 9));
        let id = docker.run("docker ps --quiet --filter name=db")?;
        let listed = scene.other.weave(&["status", "dns"])?;
        ensure!(
            listed.lines().any(|it| it.starts_with("store ") && it.contains(id.trim())),
            "no {id} in {listed}"
        );
        for name in ["db", "store", id.trim()] {
            let row = scene.host.weave(&["ps", name])?;
            ensure!(row.starts_with(id.trim()) && row.contains("docker/db"), "{name}: {row}");
            scene.other.weave(&["trace", "far", name])?;
        }
        scene.check_names_of_db()?;
        scene.check_second_network()?;
        let db6 = scene.address("db", "GlobalIPv6Address")?;
        Client::new(far.ns(), &scene.other)?.wait("db.weave.local AAAA", &[db6])?;
        ping(far.ns(), db6)?;
        scene.ensure_refused(
            &format!("{RUN} --rm --network weave --ip {} {IMAGE} 0", far.address()),
            "keeps it",
        )?;

        docker.run(&format!(
            "{RUN} -d --network weave --name web -p 8080:80 --entrypoint httpd {IMAGE} -f -h /etc"
        ))?;
        let web = scene.wait_found("web", "web")?;
        for (from, server) in
            [(lab.underlay(), format!("{}:8080", scene.host.address())), (far.ns(), web.to_string())]
        {
            eventually("the server answers", || {
                from.run(&format!("curl -fs --noproxy * -m 2 http://{server}/hostname"))
            })?;
        }
        docker.run(&format!("docker exec db ping {} {web}", one_echo()))?;
        ping(far.ns(), db6).context("the fixed address has lost its IPv6 route")?;
        docker.run("docker rm --force web db")?;
        docker.run("docker network rm one weave")?;
        scene.wait_empty()
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn containers_outlast_restarts_of_the_agent_and_of_docker() {
    run_in_lab(|lab| {
        let mut scene = Scene::new(lab, &[])?;
        scene.docker.run(&format!("{CREATE} weave"))?;
        scene.docker.run(&format!(
            "{RUN} -d --network weave --name web -h shop.weave.local --restart always {IMAGE}"
        ))?;
        scene.docker.run(&format!("{RUN} -d --network weave --name once {IMAGE}"))?;
        let web = scene.wait_found("web", "web")?;

        scene.host.kill_agent()?;
        ping(scene.far.ns(), web)?;
        scene.host.relaunch()?;
        scene.host.wait_ready()?;
        ensure!(scene.wait_found("web", "web")? == web);
        ensure!(scene.wait_found("shop", "web")? == web);
        for (old, new) in [("once", "renamed"), ("renamed", "once")] {
            scene.docker.run(&format!("docker rename {old} {new}"))?;
            scene.wait_found(new, new)?;
            Client::new(scene.far.ns(), &scene.other)?.wait(&format!("{old}.weave.local"), &[""; 0])?;
        }
        scene.docker.run("docker restart once")?;
        ensure!(scene.wait_found("once", "once")? != web, "two containers have the same address");

        for signal in ["TERM", "KILL"] {
            scene.docker.stop_daemon(signal)?;
            scene.docker.start_daemon()?;
            scene.wait_found("web", "web").with_context(|| format!("after {signal}"))?;
            let allocations = scene.host.allocations()?;
            ensure!(allocations.len() == 1, "after {signal}: {allocations:?}");
        }

        // As after a reboot, Docker starts the container before the agent runs.
        scene.docker.stop_daemon("TERM")?;
        scene.host.stop_agent()?;
        // This socket only shows when Docker calls the plugin.
        let socket = scene.host.run_dir().join("docker.sock");
        let _ = std::fs::remove_file(&socket);
        let plugin = UnixListener::bind(socket)?;
        plugin.set_nonblocking(true)?;
        std::thread::scope(|scope| {
            let started = scope.spawn(|| scene.docker.start_daemon());
            eventually("Docker calls the plugin", move || Ok(plugin.accept().map(drop)?))?;
            scene.host.relaunch()?;
            started.join().ok().context("the thread has panicked")?
        })?;
        scene.wait_found("web", "web")?;
        scene.docker.run("docker rm --force web once")?;
        scene.wait_empty()
    });
}

#[test]
#[ignore = "needs Docker: make test-system STAGE=long"]
fn long_container_without_its_interface_is_named_until_it_restarts() {
    run_in_lab(|lab| {
        let Scene { docker, host, other, .. } = &Scene::new(lab, &[])?;
        let wait_named = |is_expected: bool| {
            eventually("the nodes' problems are as expected", || {
                let shown = other.try_weave(&["nodes"])?.output() + &host.try_weave(&["status"])?.stdout;
                ensure!(shown.contains("their interface of weave: till;") == is_expected, "{shown}");
                Ok(())
            })
        };
        docker.run(&format!("{CREATE} weave"))?;
        docker.run(&format!("{RUN} -d --network weave --name till {IMAGE}"))?;
        docker.ns("till")?.ip("link del eth0")?;
        wait_named(true)?;
        other.ensure_fails(&["check"], "till")?;
        docker.run("docker restart till")?;
        wait_named(false)?;

        host.stop_agent()?;
        host.reset()?;
        host.relaunch()?;
        wait_named(true)
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn services_of_a_compose_file_are_found_from_other_nodes() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab, &[])?;
        let file = scene.host.folder().join("compose.yaml");
        let service = format!(
            "{{image: {IMAGE}, dns: 169.254.67.83, security_opt: [apparmor=unconfined], stop_grace_period: 0s}}"
        );
        // The pod of the other node is in the network `weave`, and the second project gets its own.
        let network = "{name: '${NETWORK:-weave}', driver: weave, ipam: {driver: weave}}";
        std::fs::write(
            &file,
            format!(
                "name: shop\nservices: {{web: {service}, db: {service}}}\nnetworks: {{default: {network}}}\n"
            ),
        )?;
        let compose =
            |line: &str| scene.docker.run(&format!("docker compose --file {} {line}", file.display()));

        compose("up --detach --scale web=2")?;

        scene.wait_found("db", "shop-db-1")?;
        let replicas =
            [scene.wait_found("shop-web-1", "shop-web-1")?, scene.wait_found("shop-web-2", "shop-web-2")?];
        Client::new(scene.far.ns(), &scene.other)?.wait("web.weave.local", &replicas)?;
        compose(&format!("exec -T web ping {} db", one_echo()))?;

        // Docker's own resolver knows this name too, but the agent must be asked first.
        let (dns, networks) =
            (scene.host.weave(&["dns-args"])?, "--network weave --network name=plain,alias=far");
        scene.docker.run("docker network create plain")?;
        let replies = scene
            .docker
            .run(&format!("{RUN} --rm {networks} {dns} --entrypoint ping {IMAGE} {} far", one_echo()))?;
        ensure!(replies.contains(&format!("from {}:", scene.far.address())), "{replies}");

        // A second project has created its `db`, but has not started it.
        let blog = |line: &str| {
            scene.docker.run(&format!(
                "NETWORK=blog docker compose --file {} --project-name blog {line}",
                file.display()
            ))
        };
        blog("create")?;
        scene.docker.run("docker start blog-web-1")?;
        let web = scene.address("blog-web-1", "IPAddress")?;
        Client::new(scene.far.ns(), &scene.other)?.wait("web.blog.weave.local", &[web])?;
        let separate = scene.docker.try_run("docker exec blog-web-1 ping -c1 -W1 db.shop")?;
        ensure!(separate.stdout.contains("1 packets transmitted, 0 packets received"), "{separate:?}");
        let unstarted = scene.docker.try_run("docker exec blog-web-1 ping -c1 -W5 db")?;
        ensure!(!unstarted.success() && unstarted.stderr.contains("bad address"), "{unstarted:?}");
        blog("down")?;
        compose("down")?;
        scene.wait_empty()
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn container_with_another_default_route_sends_multicast_and_broadcast() {
    run_in_lab(|lab| {
        let Scene { docker, far, .. } = &Scene::new(lab, &["--multicast"])?;
        docker.run(&format!("{CREATE} -o works.weave.multicast=true -o works.weave.ports=docker weave"))?;
        docker.run(&format!("{RUN} -d --network weave --name web -p 8080:80 {IMAGE}"))?;
        let group = Ipv4Addr::new(239, 1, 2, 3);
        let member = far.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        member.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?;
        far.ns().sysctl("net.ipv4.icmp_echo_ignore_broadcasts", "0")?;
        for target in [group, Ipv4Addr::BROADCAST] {
            eventually(&format!("the other node's pod replies for {target}"), || {
                let replies = docker.run(&format!("docker exec web ping -c1 -W1 {target}"))?;
                ensure!(replies.contains(&format!("from {}:", far.address())), "{replies}");
                Ok(())
            })?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn endpoint_gets_its_ipv6_routes_after_a_restart_of_the_agent() {
    run_in_lab(|lab| {
        let host = &lab.mesh_with(&["a"], |options| options.flag(IPV6_PREFIX))?[0];
        let call = |name: &str, request: Value| -> Result<Value> {
            let socket = host.run_dir().join("docker.sock");
            let line =
                format!("curl -s --unix-socket {} -d {request} http://plugin/{name}", socket.display());
            Ok(serde_json::from_str(&host.ns()?.run(&line)?)?)
        };
        for (id, pools) in [("01", &["weave"][..]), ("02", &["weave", "weave-ipv6"])] {
            let mac = format!("02:42:00:00:00:{id}");
            let mut interface = json!({ "MacAddress": mac });
            for (pool, field) in pools.iter().zip(["Address", "AddressIPv6"]) {
                let request =
                    json!({ "PoolID": pool, "Options": { "com.docker.network.endpoint.macaddress": mac } });
                interface[field] = call("IpamDriver.RequestAddress", request)?["Address"].take();
            }
            call("NetworkDriver.CreateEndpoint", json!({ "EndpointID": id, "Interface": interface }))?;
        }
        host.kill_agent()?;
        host.relaunch()?;
        host.wait_ready()?;
        for (id, has_ipv6) in [("01", false), ("02", true)] {
            let joined = call("NetworkDriver.Join", json!({ "EndpointID": id }))?;
            ensure!(
                joined["Gateway"].is_string() && joined["GatewayIPv6"].is_string() == has_ipv6,
                "{joined}"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn timed_container_is_found_within_a_second_of_its_start() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab, &[])?;
        let client = Client::new(scene.far.ns(), &scene.other)?;
        scene.docker.run(&format!("{CREATE} --subnet 10.32.0.0/12 weave"))?;
        scene.docker.run(&format!("{RUN} -d --network weave --name web --ip 10.44.3.9 {IMAGE}"))?;
        let expected = ["10.44.3.9".to_owned()].into();
        within(Duration::from_secs(1), "the name is known", || client.check("web.weave.local", &expected))
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn replica_leaves_dns_at_its_stop_signal_only() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab, &[])?;
        scene.docker.run(&format!("{CREATE} weave"))?;
        // The first process of a container ignores these signals, because it has no handlers.
        let options = "--detach --network weave --network-alias api --stop-signal SIGUSR1 --stop-timeout 600";
        let mut addresses = Vec::new();
        for name in ["reloaded", "stopped", "other"] {
            scene.docker.run(&format!("{RUN} {options} --name {name} {IMAGE}"))?;
            addresses.push(scene.wait_found(name, name)?);
        }
        let client = Client::new(scene.far.ns(), &scene.other)?;
        scene.docker.run("docker kill --signal HUP reloaded")?;
        scene.docker.run("docker kill --signal USR1 stopped")?;
        client.wait("api.weave.local", &[addresses[0], addresses[2]])?;
        ping(scene.far.ns(), addresses[1])?;

        scene.docker.run("docker restart -t 0 stopped")?;
        addresses[1] = scene.wait_found("stopped", "stopped")?;
        client.wait("api.weave.local", &addresses)?;
        scene.docker.run("docker rm --force reloaded stopped other").map(drop)
    });
}

#[test]
#[ignore = "needs Docker: make test-system STAGE=long"]
fn long_health_follows_a_live_restore_and_a_survived_stop_signal() {
    run_in_lab(|lab| {
        let mut scene = Scene::new(lab, &[])?;
        scene.docker.stop_daemon("TERM")?;
        let settings = lab.scratch().join("daemon.json");
        std::fs::write(&settings, r#"{"live-restore": true}"#)?;
        scene.docker.run(&format!("cp {} /etc/docker", settings.display()))?;
        scene.docker.start_daemon()?;
        scene.docker.run(&format!("{CREATE} weave"))?;
        let options = "--detach --network weave --network-alias api --stop-signal SIGUSR1 --stop-timeout 10";
        let mut addresses = Vec::new();
        for name in ["one", "two"] {
            scene.docker.run(&format!("{RUN} {options} --name {name} {IMAGE}"))?;
            addresses.push(scene.wait_found(name, name)?);
        }

        scene.docker.stop_daemon("TERM")?;
        scene.docker.start_daemon()?;
        // The new name shows that the agent follows Docker again.
        scene.docker.run("docker rename two renamed")?;
        scene.wait_found("renamed", "renamed")?;
        let client = Client::new(scene.far.ns(), &scene.other)?;
        scene.docker.run("docker kill --signal USR1 one")?;
        client.wait("api.weave.local", &addresses[1..])?;
        client.wait("api.weave.local", &addresses)?;
        scene.docker.run("docker rm --force one renamed").map(drop)
    });
}

#[test]
#[ignore = "needs Docker: make test-system STAGE=long"]
fn long_container_that_docker_has_given_up_on_is_named() {
    run_in_lab(|lab| {
        let Scene { mut docker, host, .. } = Scene::new(lab, &[])?;
        docker.run(&format!("{CREATE} weave"))?;
        docker.run(&format!("{RUN} --detach --network weave --restart always --name till {IMAGE}"))?;
        docker.run(&format!(
            "{RUN} --detach --network weave --restart unless-stopped --name retired {IMAGE}"
        ))?;
        docker.run("docker stop retired")?;
        docker.stop_daemon("TERM")?;
        host.stop_agent()?;
        docker.start_daemon()?;

        host.relaunch()?;
        wait_warning(&host, "while the agent was down: till;", true)?;
        docker.run("docker start till")?;
        wait_warning(&host, "while the agent was down", false)
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn name_leaves_out_unready_replicas_unless_none_is_healthy() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab, &[])?;
        scene.docker.run(&format!("{CREATE} weave"))?;
        let options = "--detach --network weave --network-alias api --health-interval 300ms --health-retries 1 --health-cmd /health";
        let mut addresses = Vec::new();
        for name in ["one", "two"] {
            scene.docker.run(&format!("{RUN} {options} --name {name} {IMAGE}"))?;
            addresses.push(scene.wait_found(name, name)?);
        }
        let set_health = |name: &str, status: u8| {
            scene
                .docker
                .exec(name, &["sh", "-c", &format!("echo exit {status} > /health; busybox chmod +x /health")])
        };
        let client = Client::new(scene.far.ns(), &scene.other)?;
        set_health("one", 0)?;
        client.wait("api.weave.local", &addresses[..1])?;
        set_health("one", 1)?;
        client.wait("api.weave.local", &addresses)?;

        // As a member of a cluster, the third needs the other two before any of them can be healthy.
        scene.docker.run(&format!("{RUN} {options} --health-start-period 1h --name three {IMAGE}"))?;
        addresses.push(scene.wait_found("three", "three")?);
        client.wait("api.weave.local", &addresses)?;
        set_health("two", 0)?;
        client.wait("api.weave.local", &addresses[1..2])?;
        ensure!(!scene.other.weave(&["status", "dns"])?.contains("unhealthy"), "a mark is listed as a name");
        scene.docker.run("docker kill two")?;
        client.wait("api.weave.local", &[addresses[0], addresses[2]])
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn service_without_dns_is_named_once_its_project_spans_nodes() {
    const WARNING: &str =
        "without a DNS server: shop-api-1 (cannot resolve db on another node); add `dns: 169.254.67.83`";
    run_in_lab(|lab| {
        let Scene { docker, host, other, .. } = &Scene::new(lab, &[])?;
        let file = host.folder().join("compose.yaml");
        let compose_up = |dns_of_api: &str| {
            let common =
                format!("image: {IMAGE}, security_opt: [apparmor=unconfined], stop_grace_period: 0s");
            let services = format!("api: {{{common}, {dns_of_api}}}, own: {{{common}, dns: {OUTSIDE}}}");
            let networks = "networks: {default: {name: weave, driver: weave, ipam: {driver: weave}}}";
            std::fs::write(&file, format!("name: shop\nservices: {{{services}}}\n{networks}\n"))?;
            docker.run(&format!("docker compose --file {} up --detach", file.display()))
        };
        compose_up("")?;
        let _db =
            Pod::attach_with(other, other.bare_pod("db")?, "db", ";WEAVE_LABELS=works.weave.namespace=shop")?;
        wait_warning(host, WARNING, true)?;

        // The advice would take all names from the containers of a hidden node.
        host.weave(&["hide"])?;
        wait_warning(host, "without a DNS server", false)?;
        host.weave(&["expose"])?;
        wait_warning(host, WARNING, true)?;

        compose_up("dns: 169.254.67.83")?;
        eventually("api finds db", || docker.run("docker exec shop-api-1 ping -c1 -W1 db"))?;
        wait_warning(host, "without a DNS server", false)
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn port_that_docker_publishes_around_a_policy_is_reported() {
    run_in_lab(|lab| {
        let policies = lab.scratch().join("policies");
        std::fs::create_dir(&policies)?;
        let scene = Scene::new(lab, &[&format!("--policy-dir={}", policies.display())])?;
        scene.docker.run(&format!("{CREATE} --opt works.weave.ports=docker weave"))?;
        scene.docker.run(&format!(
            "{RUN} --detach --network weave --publish 8080:80 --publish 8081:81 --name db --entrypoint httpd {IMAGE} -f"
        ))?;
        for (ingress, is_reported) in [
            (json!([]), true),
            (json!([{"ports": [{"port": 80}, {"port": 81}]}]), false),
            (json!([{"ports": [{"port": 81}]}]), true),
        ] {
            let spec = json!({"podSelector": {}, "ingress": ingress});
            let metadata = json!({"name": "db", "namespace": "default"});
            let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
            std::fs::write(policies.join("db.json"), policy.to_string())?;
            eventually("the status follows the policy", || {
                let warnings = scene.host.status(&[])?["warnings"].to_string();
                ensure!(
                    warnings.contains("ingress policies of containers: default/db") == is_reported,
                    "{warnings}"
                );
                Ok(())
            })?;
        }

        let direct = scene.host.try_weave(&["policy", "why", "203.0.113.7", "default/db:80"])?;
        ensure!(!direct.success() && direct.stderr.contains("publishes this port as TCP 8080"), "{direct:?}");
        let via = format!("--via={}", scene.host.status(&[])?["name"].as_str().unwrap_or_default());
        scene.host.weave(&["policy", "why", &via, "--forwarded", "203.0.113.7", "default/db:80"])?;
        let published = std::net::SocketAddr::from((scene.host.address(), 8080));
        lab.underlay().enter(|| std::net::TcpStream::connect_timeout(&published, deadline()).map(drop))??;

        scene.docker.run(&format!("{RUN} --detach --network weave --name client {IMAGE}"))?;
        // The agent asks Docker for the name after the container has started.
        eventually("the agent knows the client", || {
            let listed = scene.host.weave(&["ps", "client"])?;
            ensure!(listed.contains("client"), "{listed}");
            Ok(())
        })?;
        let traced = scene.host.try_weave(&["trace", "client", "db:80"])?;
        ensure!(!traced.success() && traced.stdout.contains("publishes this port as TCP 8080"), "{traced:?}");
        Ok(())
    });
}
