//! Containers reach each other only if they share a network, as docs/tasks/networks.md says.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::containerd::{IMAGE, image};
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::probe::{Flow, PORT, Probe, Server, ask_tcp, ensure_all_dropped};
use weave_netns::program::Version;
use weave_netns::wait::until;
use weave_netns::{AgentOptions, Docker, Host, Lab, Pod, Podman, eventually, run_in_lab};

use crate::dns::{Client, wait_warning};
use crate::docker::one_echo;

const CREATE: &str = "docker network create --driver weave --ipam-driver weave";
const RUN: &str = "docker run --security-opt apparmor=unconfined --stop-timeout 0";
const NOBODY: [&str; 0] = [];
const INTERVAL: Duration = Duration::from_millis(20);
/// Selects all containers, and decides nothing.
const EMPTY_POLICY: &str = "apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: empty}
spec: {tier: Baseline, priority: 1000, subject: {namespaces: {}}}
";

/// A container in which a server listens.
struct Member {
    _server: Server,
    ns: Netns,
    address: SocketAddr,
}

impl Member {
    fn new(ns: Netns, name: &str, address: &str) -> Result<Self> {
        let address = (address.trim().parse::<IpAddr>()?, PORT).into();
        Ok(Self { _server: Server::start(&ns, name, PORT)?, ns, address })
    }

    fn of_docker(docker: &Docker, name: &str, network: &str, options: &str) -> Result<Self> {
        docker.run(&format!("{RUN} --detach --name {name} --network {network} {options} {IMAGE}"))?;
        Self::running(docker, name, network)
    }

    fn running(docker: &Docker, name: &str, network: &str) -> Result<Self> {
        let format = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
        Self::new(docker.ns(name)?, name, &docker.run(&format!("docker inspect --format {format} {name}"))?)
    }

    fn of_podman(podman: &Podman, name: &str, networks: &str, options: &[&str]) -> Result<Self> {
        podman.container(name, networks, options)?;
        let first = networks.split(',').next().unwrap_or_default();
        let format = format!("{{{{(index .NetworkSettings.Networks {first:?}).IPAddress}}}}");
        Self::new(podman.ns(name)?, name, &podman.run(&["inspect", "--format", &format, name])?)
    }

    const fn probe(&self, server: SocketAddr) -> Probe<'_> {
        Probe::tcp(&self.ns, server)
    }

    fn wait_reaches(&self, server: SocketAddr) -> Result<()> {
        eventually(&format!("{} reaches {server}", self.address), || self.probe(server).reply()).map(drop)
    }
}

/// Starts two nodes of one version. With `has_folder`, both read the policies in the lab's directory.
fn two_nodes(lab: &Lab, version: Version, has_folder: bool) -> Result<[Arc<Host>; 2]> {
    let (a, b) = (lab.host("a")?, lab.host("b")?);
    let folder = format!("--policy-dir={}", lab.scratch().join("policies").display());
    fs::create_dir_all(lab.scratch().join("policies"))?;
    for (host, peer) in [(&a, &b), (&b, &a)] {
        host.install(version, version)?;
        let options = AgentOptions::founder(2, &[peer]).flags(&[&Docker::agent_flag(host), "--podman-api="]);
        host.launch(&if has_folder { options.flag(&folder) } else { options })?;
    }
    for (host, peer) in [(&a, &b), (&b, &a)] {
        host.wait_ready()?;
        host.wait_connected(&[peer])?;
        host.setup_cni()?;
    }
    Ok([a, b])
}

/// Creates the network `front`, and the internal network `back`.
fn create_podman_networks(host: &Host, podman: &Podman) -> Result<()> {
    let run_dir = format!("--opt=runDir={}", host.run_dir().display());
    let data_dir = format!("--opt=dataDir={}", host.data_dir().display());
    for (name, internal) in [("front", "--internal=false"), ("back", "--internal")] {
        podman.run(&["network", "create", "--driver=weave", &run_dir, &data_dir, internal, name])?;
    }
    Ok(())
}

fn wait_output(host: &Host, command: &str, texts: &[&str]) -> Result<()> {
    let output = || Ok(host.try_weave(&Vec::from_iter(command.split(' ')))?.output());
    until(command, output, |output| texts.iter().all(|text| output.contains(text))).map(drop)
}

fn wait_table(host: &Host, is_expected: bool) -> Result<()> {
    let tables = || host.ns()?.run("nft list tables");
    until("the table is as expected", tables, |tables| tables.contains("weave_policy") == is_expected)
        .map(drop)
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn networks_of_docker_separate_containers_on_all_nodes() {
    run_in_lab(|lab| {
        let [a, b] = &two_nodes(lab, Version::Today, false)?;
        let _outside = Server::start(lab.underlay(), "outside", PORT)?;
        let outside = (OUTSIDE.parse::<IpAddr>()?, PORT).into();
        let (mut one, two) = (Docker::start(lab, a)?, Docker::start(lab, b)?);
        for network in ["weave", "front", "--internal back"] {
            one.run(&format!("{CREATE} {network}"))?;
            two.run(&format!("{CREATE} {network}"))?;
        }
        let stranger = Member::of_docker(&two, "stranger", "weave", "")?;
        [a, b].into_iter().try_for_each(|host| wait_table(host, false))?;

        let db =
            Member::of_docker(&one, "db", "back", "--restart always --label works.weave.namespace=shop")?;
        let web = Member::of_docker(&one, "web", "front", &format!("--restart always -p 8080:{PORT}"))?;
        // The internal network gives it its interface.
        let api = Member::of_docker(&two, "api", "back", &format!("-p 8081:{PORT}"))?;
        two.run("docker network connect front api")?;
        for server in [db.address, web.address, outside] {
            api.wait_reaches(server)?;
        }
        db.wait_reaches(api.address)?;
        let published = SocketAddr::from((b.address(), 8081));
        stranger.wait_reaches(published)?;
        web.wait_reaches((a.address(), 8080).into())?;
        Probe::tcp(&*b.ns()?, db.address).reply()?;
        let denied = [
            (&web, db.address),
            (&stranger, db.address),
            (&stranger, api.address),
            (&db, web.address),
            (&db, outside),
        ];
        ensure_all_dropped(&denied.map(|(from, to)| from.probe(to).with_control(api.probe(db.address))))?;

        Client::new(&api.ns, b)?.wait("db.weave.local", &[db.address.ip()])?;
        Client::new(&web.ns, a)?.wait("db.shop.weave.local", &[db.address.ip()])?;
        Client::new(&web.ns, a)?.wait("db.weave.local", &NOBODY)?;
        Client::new(&db.ns, a)?.wait("www.example.test", &NOBODY)?;

        let explained = ["the containers share no network", "connect both containers to one network"];
        wait_output(b, "policy why web db 80", &explained)?;
        wait_output(b, "trace stranger db:80", &explained)?;
        let traced = b.weave(&["trace", "stranger", &published.to_string()])?;
        ensure!(!traced.contains("FAILED"), "{traced}");
        wait_output(b, "flows", &["denied by separate networks", "denied by an internal network"])?;
        wait_output(a, "policy suggest shop", &["their ends share no network: default/stranger => shop/db"])?;

        // The only packet of each job is its first.
        for _ in 0..3 {
            two.run(&format!(
                "{RUN} --rm --network back --entrypoint ping {IMAGE} {} {}",
                one_echo(),
                db.address.ip()
            ))?;
        }
        let flow = Flow::tcp(&api.ns, db.address, INTERVAL)?;
        a.kill_agent()?;
        a.relaunch()?;
        a.wait_ready()?;
        flow.finish_without_loss(20)?;
        a.stop_agent()?;
        a.ns()?.nft("flush ruleset")?;
        stranger.probe(db.address).with_control(stranger.probe(published)).ensure_blocked()?;

        // As at boot, the agent gets no answer from Docker's API.
        drop((db, web));
        a.launch(&AgentOptions::founder(2, &[b]).flag("--docker-api="))?;
        a.wait_ready()?;
        one.stop_daemon("TERM")?;
        one.start_daemon()?;
        let db = eventually("db runs", || Member::running(&one, "db", "back"))?;
        api.wait_reaches(db.address)?;
        ensure_all_dropped(
            &[stranger.probe(db.address), db.probe(outside)]
                .map(|probe| probe.with_control(api.probe(db.address))),
        )?;

        one.run("docker rm --force db web")?;
        two.run("docker rm --force api")?;
        [a, b].into_iter().try_for_each(|host| wait_table(host, false))
    });
}

#[test]
#[ignore = "needs podman: make test-system"]
fn networks_of_podman_separate_containers_without_its_api() {
    run_in_lab(|lab| {
        let [a, b] = &two_nodes(lab, Version::Today, false)?;
        let _outside = Server::start(lab.underlay(), "outside", PORT)?;
        let outside = (OUTSIDE.parse::<IpAddr>()?, PORT).into();
        let image = image(lab)?;
        let (one, two) = (Podman::with_netavark(a, &image)?, Podman::with_netavark(b, &image)?);
        create_podman_networks(a, &one)?;
        create_podman_networks(b, &two)?;
        let db = Member::of_podman(&one, "db", "back", &[])?;
        let web = Member::of_podman(&one, "web", "front", &[])?;
        let api = Member::of_podman(&two, "api", "front,back", &[])?;
        for server in [db.address, web.address, outside] {
            api.wait_reaches(server)?;
        }
        web.wait_reaches(api.address)?;
        let stranger = b.pod("stranger")?;
        let denied = [web.probe(db.address), Probe::tcp(stranger.ns(), web.address), db.probe(outside)];
        ensure_all_dropped(&denied.map(|probe| probe.with_control(api.probe(db.address))))?;
        Client::new(&web.ns, a)?.wait("api.weave.local", &[api.address.ip()])?;
        Client::new(&web.ns, a)?.wait("db.weave.local", &NOBODY)?;
        wait_output(a, "dns-lookup api --from web", &[&api.address.ip().to_string()])?;
        wait_output(a, "dns-lookup db.weave.local --from web", &["has no address"])?;
        wait_output(a, "dns-lookup db --from api", &["is on the node b"])?;
        wait_output(a, "ps --all", &["NETWORKS", " back(internal)", " front,back(internal)", " weave"])?;
        wait_output(a, "ps --json db", &[r#""name": "back""#, r#""is_internal": true"#])?;
        wait_output(b, "policy why web db 80", &["the source is in front, the destination in back"])?;

        // A container that moves to another network loses the interface with its first routes.
        one.run(&["network", "connect", "front", "db"])?;
        one.run(&["network", "disconnect", "back", "db"])?;
        [web.address, outside].into_iter().try_for_each(|server| db.wait_reaches(server))
    });
}

#[test]
#[ignore = "needs podman: make test-system"]
fn damaged_record_opens_nothing_and_its_lost_ports_are_reported() {
    run_in_lab(|lab| {
        let host = &lab.host("a")?;
        let socket = host.folder().join("podman.sock");
        host.launch(&AgentOptions::founder(1, &[]).flag(&format!("--podman-api={}", socket.display())))?;
        host.wait_ready()?;
        host.setup_cni()?;
        let _outside = Server::start(lab.underlay(), "outside", PORT)?;
        let outside = (OUTSIDE.parse::<IpAddr>()?, PORT).into();
        let podman = Podman::with_netavark(host, &image(lab)?)?;
        create_podman_networks(host, &podman)?;
        let db = Member::of_podman(&podman, "db", "back", &[])?;
        let api = Member::of_podman(&podman, "api", "front,back", &[&format!("--publish=8080:{PORT}")])?;
        let stranger = host.pod("stranger")?;
        let node = host.ns()?;
        let ensure_closed = || {
            let denied = [Probe::tcp(stranger.ns(), db.address), db.probe(outside)];
            ensure_all_dropped(&denied.map(|probe| probe.with_control(Probe::tcp(&node, db.address))))
        };

        host.stop_agent()?;
        for (entry, content) in
            fs::read_dir(host.data_dir().join("cni/records"))?.zip(["{", ""].iter().cycle())
        {
            fs::write(entry?.path(), content)?;
        }
        host.relaunch()?;
        wait_warning(host, "the agent has lost their networks", true)?;
        ensure_closed()?;

        let _api = podman.serve_api(&socket)?;
        // Without policies, the agent asks podman again at once only if a container changes.
        let _another = host.pod("another")?;
        wait_warning(host, "the agent has lost their networks", false)?;
        [db.address, outside].into_iter().try_for_each(|server| api.wait_reaches(server))?;
        ensure_closed()?;
        wait_warning(host, "have lost any published ports", true)?;
        podman.remove("db")?;
        podman.remove("api")?;
        wait_warning(host, "have lost any published ports", false)
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn lost_listings_do_not_open_a_node_to_the_networks_of_a_stopped_one() {
    run_in_lab(|lab| {
        let [a, b] = &two_nodes(lab, Version::Today, false)?;
        let docker = Docker::start(lab, b)?;
        docker.run(&format!("{CREATE} front"))?;
        let db = a.pod("db")?;
        let _server = db.serve()?;
        let web = Member::of_docker(&docker, "web", "front", "")?;
        eventually("the other node knows it", || a.weave(&["dns-lookup", "web"]))?;
        a.stop_agent()?;
        b.stop_agent()?;
        let listings = a.data_dir().join("peer-containers.json");
        ensure!(fs::read_to_string(&listings)?.contains("web"), "the last change is not saved");
        fs::remove_file(listings)?;

        a.relaunch()?;
        a.wait_ready()?;
        let witness = a.pod("witness")?;
        web.probe(db.service()).with_control(Probe::tcp(witness.ns(), db.service())).ensure_dropped()
    });
}

#[test]
#[ignore = "needs Docker: make test-system STAGE=long"]
fn long_container_leaves_a_network_while_its_agent_is_stopped() {
    run_in_lab(|lab| {
        let [host, _other] = &two_nodes(lab, Version::Today, false)?;
        let docker = Docker::start(lab, host)?;
        for network in ["front", "back"] {
            docker.run(&format!("{CREATE} {network}"))?;
        }
        let (web, db) =
            (Member::of_docker(&docker, "web", "front", "")?, Member::of_docker(&docker, "db", "back", "")?);
        let api = Member::of_docker(&docker, "api", "front", "")?;
        docker.run("docker network connect back api")?;
        db.wait_reaches(api.address)?;

        host.stop_agent()?;
        // Docker tries to tell the driver for a minute.
        docker.run("docker network disconnect back api")?;
        host.relaunch()?;
        host.wait_ready()?;
        until("the address is free", || host.allocations(), |allocations| allocations.len() == 3)?;
        eventually("it has left", || {
            db.probe(api.address).with_control(web.probe(api.address)).ensure_dropped()
        })
    });
}

/// A container in the network `front`, with a published port.
struct Web {
    name: String,
    member: Member,
    published: SocketAddr,
}

/// An application on a node with Docker and one with podman. Only what an operator can see is checked.
struct Shop {
    /// In the internal network `back`, on Docker's node.
    db: Member,
    /// In both networks, on podman's node.
    api: Member,
    /// The first two run on the first and the second node.
    webs: Vec<Web>,
    /// In the network `weave`.
    stranger: Pod,
    outside: SocketAddr,
    docker: Docker,
    podman: Podman,
    hosts: [Arc<Host>; 2],
}

impl Shop {
    fn start(lab: &Lab, version: Version) -> Result<Self> {
        let hosts = two_nodes(lab, version, false)?;
        let (docker, podman) =
            (Docker::start(lab, &hosts[0])?, Podman::with_netavark(&hosts[1], &image(lab)?)?);
        docker.run(&format!("{CREATE} front"))?;
        docker.run(&format!("{CREATE} --internal back"))?;
        create_podman_networks(&hosts[1], &podman)?;
        let mut shop = Self {
            db: Member::of_docker(&docker, "db", "back", "")?,
            api: Member::of_podman(&podman, "api", "front,back", &[])?,
            webs: Vec::new(),
            stranger: hosts[1].pod("stranger")?,
            outside: (OUTSIDE.parse::<IpAddr>()?, PORT).into(),
            docker,
            podman,
            hosts,
        };
        shop.add_web(0)?;
        shop.add_web(1)?;
        Ok(shop)
    }

    fn add_web(&mut self, node: usize) -> Result<()> {
        let port = 8080 + u16::try_from(self.webs.len())?;
        let (name, publish) = (format!("web{port}"), format!("--publish={port}:{PORT}"));
        let member = match node {
            0 => Member::of_docker(&self.docker, &name, "front", &publish)?,
            _ => Member::of_podman(&self.podman, &name, "front", &[&publish])?,
        };
        self.webs.push(Web { name, member, published: (self.hosts[node].address(), port).into() });
        Ok(())
    }

    /// Replaces the agent and the plugins of a node, as its package would.
    fn replace(&self, node: usize, version: Version) -> Result<()> {
        let host = &self.hosts[node];
        ensure!(host.stop_agent()?.success(), "the agent of {} did not end cleanly", host.name());
        host.install(version, version)?;
        let [data, bin, conf] = host.folder_flags();
        host.weave(&["setup-cni", &data, &bin, &conf, &host.netavark_flag()])?;
        host.relaunch()?;
        host.wait_ready()?;
        ensure!(host.status(&[])?["version"] == version.number(), "{} has another version", host.name());
        host.wait_connected(&[&self.hosts[1 - node]])
    }

    /// Returns the clients and servers that the networks separate.
    fn separated(&self) -> Vec<(&Netns, SocketAddr)> {
        let (db, stranger) = (&self.db, self.stranger.ns());
        let mut pairs = vec![(&db.ns, self.outside), (stranger, db.address)];
        for Web { member, .. } in &self.webs {
            pairs.extend([(&member.ns, db.address), (stranger, member.address)]);
        }
        pairs
    }

    /// Checks connections, names and published ports. `client` is a host without weave.
    fn check(&self, client: &Netns) -> Result<()> {
        let Self { db, api, webs, hosts, .. } = self;
        [db.address, self.outside].into_iter().try_for_each(|server| api.wait_reaches(server))?;
        Client::new(&api.ns, &hosts[1])?.wait("db.weave.local", &[db.address.ip()])?;
        for (Web { member: from, .. }, host) in webs.iter().zip(hosts) {
            let resolver = Client::new(&from.ns, host)?;
            for Web { name, member, .. } in webs {
                from.wait_reaches(member.address)?;
                member.wait_reaches(from.address)?;
                resolver.wait(&format!("{name}.weave.local"), &[member.address.ip()])?;
            }
            resolver.wait("db.weave.local", &NOBODY)?;
        }
        for Web { name, published, .. } in webs {
            let answer = ask_tcp(client, *published)?;
            ensure!(answer.server == *name, "{published} should lead to {name}: {answer:?}");
        }
        let denied = self.separated().into_iter().map(|(from, to)| Probe::tcp(from, to));
        ensure_all_dropped(&Vec::from_iter(denied.map(|probe| probe.with_control(api.probe(db.address)))))
    }
}

#[test]
#[ignore = "needs Docker, podman and the last release: make test-system"]
fn networks_and_published_ports_outlast_upgrade_and_rollback() {
    run_in_lab(|lab| {
        let client = lab.underlay();
        let mut shop = Shop::start(lab, Version::Released)?;
        let _outside = Server::start_at(client, "outside", shop.outside)?;
        eventually("the application works", || shop.check(client))?;

        // These flows also cover the time in which an agent stops and starts.
        let (one, other) = (&shop.webs[0], &shop.webs[1]);
        let mut allowed = Vec::new();
        for (from, to) in [
            (&shop.api.ns, shop.db.address),
            (&one.member.ns, other.member.address),
            (&shop.api.ns, shop.outside),
        ] {
            allowed.extend([Flow::tcp(from, to, INTERVAL)?, Flow::udp(from, to, INTERVAL)?]);
        }
        for web in [one, other] {
            allowed.push(Flow::tcp(client, web.published, INTERVAL)?);
        }
        let denied = shop
            .separated()
            .into_iter()
            .map(|(from, to)| Ok((from.name().to_owned(), to, Flow::udp(from, to, INTERVAL)?)));
        let denied: Vec<_> = denied.collect::<Result<_>>()?;

        for version in [Version::Today, Version::Released] {
            for node in 0..shop.hosts.len() {
                let step = || format!("after node {node} has got {}", version.number());
                shop.replace(node, version).with_context(step)?;
                // The other version must learn of this container, and take it over at the next replacement.
                shop.add_web(node).with_context(step)?;
                shop.check(client).with_context(step)?;
                allowed.iter().try_for_each(|flow| flow.wait_echoes(2)).with_context(step)?;
                for (from, to, flow) in &denied {
                    ensure!(flow.echoes() == 0, "{from} has reached {to} {}", step());
                }
            }
            eventually("the check passes", || shop.hosts[0].weave(&["check"]))?;
        }
        allowed.into_iter().try_for_each(|flow| flow.finish_without_loss(1))
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn committed_image_does_not_move_a_container_into_its_project() {
    run_in_lab(|lab| {
        let [a, _] = &two_nodes(lab, Version::Today, true)?;
        fs::write(lab.scratch().join("policies/none.yaml"), EMPTY_POLICY)?;
        let docker = Docker::start(lab, a)?;
        docker.run(&format!("{CREATE} shop"))?;
        docker.run(&format!("{CREATE} sandbox"))?;
        let labels = "--label works.weave.namespace=shop --label works.weave.network/shop=true";
        let db = Member::of_docker(&docker, "db", "shop", labels)?;
        docker.run("docker commit db snapshot")?;
        let project = "--label com.docker.compose.project=sandbox";
        docker.run(&format!("{RUN} --detach --name copy --network sandbox {project} snapshot"))?;
        wait_output(a, "status policy", &["sandbox/copy", "shop/db"])?;
        let copy = Member::running(&docker, "copy", "sandbox")?;
        copy.probe(db.address).with_control(Probe::tcp(&*a.ns()?, db.address)).ensure_dropped()?;

        docker.run(&format!("{RUN} --detach --name unclear --network sandbox snapshot"))?;
        wait_warning(a, "its image has the label that names its namespace", true)?;
        ensure!(
            !a.weave(&["status", "policy"])?.contains("shop/unclear"),
            "the image has chosen the namespace"
        );

        docker.run("docker stop copy unclear")?;
        wait_warning(a, "its image has the label that names its namespace", false)?;
        docker.run("docker rmi --force snapshot")?;
        docker.run("docker start copy unclear")?;
        wait_output(a, "status policy", &["sandbox/copy"])?;
        wait_warning(a, "its image has the label that names its namespace", true)
    });
}

#[test]
#[ignore = "needs podman: make test-system"]
fn node_cannot_open_an_internal_network_and_leaving_one_keeps_the_names() {
    run_in_lab(|lab| {
        let [a, b] = &two_nodes(lab, Version::Today, false)?;
        let image = image(lab)?;
        let (one, two) = (Podman::with_netavark(a, &image)?, Podman::with_netavark(b, &image)?);
        create_podman_networks(a, &one)?;
        one.container("api", "front,back", &[])?;
        wait_output(b, "dns-lookup api", &["10."])?;

        let folders = [("runDir", b.run_dir()), ("dataDir", b.data_dir())];
        let [run_dir, data_dir] = folders.map(|(option, path)| format!("--opt={option}={}", path.display()));
        two.run(&["network", "create", "--driver=weave", &run_dir, &data_dir, "back"])?;
        let refusal =
            two.container("replica", "back", &[]).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(refusal.contains("the network back is internal on a"), "{refusal}");

        for network in ["front", "back", "front"] {
            one.run(&["network", "disconnect", network, "api"])?;
            let text = one.exec("api", &["/bin/busybox", "cat", "/etc/resolv.conf"])?;
            let server =
                text.lines().find_map(|line| line.strip_prefix("nameserver ")).context(text.clone())?;
            let ask = || one.ns("api")?.run(&format!("dig -r +short +timeout=3 @{server} api.weave.local"));
            until("it resolves its name", ask, |answer| answer.starts_with("10."))?;
            one.run(&["network", "connect", network, "api"])?;
        }
        Ok(())
    });
}
