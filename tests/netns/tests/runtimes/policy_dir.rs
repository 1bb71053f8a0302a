//! Network policies without Kubernetes (`--policy-dir`).

mod identities;

use std::fs;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use weave_netns::cni::NETWORK;
use weave_netns::containerd::{IMAGE, image};
use weave_netns::dns::{self, Client, IPV4_HOSTS, Resolver};
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::probe::{Flow, PORT, Probe, Server, ask_tcp, ensure_all_dropped};
use weave_netns::program::Version;
use weave_netns::wait::until;
use weave_netns::{AgentOptions, Docker, Host, Lab, Pod, Podman, eventually, run_in_lab};

use crate::dns::wait_warning;
use crate::printed_names::{Database, check_name_wins_over_id, check_unclear_names};

/// The address with which the page stands for a DNS server of the host.
const EXAMPLE_RESOLVER: &str = "192.0.2.53";
/// An address of the network with which the page stands for the public addresses of nodes.
const PUBLIC_NODE: &str = "198.51.100.7";
/// The DNS server that Docker runs in each container. It passes questions on.
const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const HTTPS_PORT: u16 = 443;
/// The key of a service of Compose that puts it into the page's sandbox.
const IN_SANDBOX: &str = "labels: {works.weave.namespace: sandbox}";
/// The page of the manual. The test with Compose uses its manifests.
const PAGES: &str = concat!(
    include_str!("../../../../docs/tasks/container-policies.md"),
    include_str!("../../../../docs/tasks/sandbox.md")
);

/// Only clients may connect to servers, in every namespace.
const SERVERS: &str = "\
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: servers}
spec:
  tier: Admin
  priority: 1
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {role: server}}}}
  ingress:
  - {action: Accept, from: [{pods: {namespaceSelector: {}, podSelector: {matchLabels: {role: client}}}}]}
  - {action: Deny, from: [{namespaces: {}}]}
";

/// The sandbox may reach the names below `example.org`, and no other address of the test's resolver.
const OTHER_DOMAINS: &str = "\
apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: other-domains}
spec:
  tier: Admin
  priority: 1
  subject: {namespaces: {matchLabels: {kubernetes.io/metadata.name: sandbox}}}
  egress:
  - {action: Accept, to: [{domainNames: ['*.example.org']}], protocols: [{tcp: {destinationPort: {number: 443}}}]}
  - {action: Deny, to: [{networks: [198.18.0.0/16]}]}
";

/// The sandbox may reach the containers of the namespace `lab`.
const SANDBOX_TO_LAB: &str = "\
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: sandbox-to-lab}
spec:
  tier: Admin
  priority: 100
  subject: {namespaces: {matchLabels: {kubernetes.io/metadata.name: sandbox}}}
  egress: [{action: Accept, to: [{namespaces: {matchLabels: {kubernetes.io/metadata.name: lab}}}]}]
";

/// Returns the manifests of the page that begin with the comment `# FILE`.
fn manifests_of_page(file: &str) -> Result<&'static str> {
    let (_, rest) =
        PAGES.split_once(&format!("# /etc/weave/policies/{file}\n")).context("the page lacks the file")?;
    Ok(rest.split_once("```").context("the block does not end")?.0)
}

fn folder(host: &Host) -> PathBuf {
    host.folder().join("policies")
}

fn write_policy(host: &Host, file: &str, text: &str) -> Result<()> {
    fs::create_dir_all(folder(host))?;
    Ok(fs::write(folder(host).join(file), text)?)
}

/// Returns the options of an agent that has a folder, and knows only the runtimes of its own node.
fn options(host: &Host, founders: usize, peers: &[&Host]) -> AgentOptions {
    AgentOptions::founder(founders, peers)
        .flag(&format!("--policy-dir={}", folder(host).display()))
        .flag(&format!("--podman-api={}", host.folder().join("podman.sock").display()))
        .flag(&format!("--resolv-conf={}", host.folder().join("resolv.conf").display()))
        .flag(&Docker::agent_flag(host))
}

/// Starts two nodes whose folders have these files.
fn two_nodes(lab: &Lab, files: &[(&str, &str)]) -> Result<[Arc<Host>; 2]> {
    let (a, b) = (lab.host("a")?, lab.host("b")?);
    for (host, peer) in [(&a, &b), (&b, &a)] {
        files.iter().try_for_each(|(file, text)| write_policy(host, file, text))?;
        fs::write(host.folder().join("resolv.conf"), format!("nameserver {OUTSIDE}\n"))?;
        host.launch(&options(host, 2, &[peer]))?;
    }
    for (host, peer) in [(&a, &b), (&b, &a)] {
        host.wait_ready()?;
        host.wait_connected(&[peer])?;
        host.setup_cni()?;
    }
    Ok([a, b])
}

fn wait_allowed(from: &Netns, to: SocketAddr) -> Result<()> {
    eventually("the connection is allowed", || ask_tcp(from, to)).map(drop)
}

fn ensure_denied(from: &Netns, to: SocketAddr) -> Result<()> {
    Probe::tcp(from, to).ensure_dropped()
}

fn wait_denied(from: &Netns, to: SocketAddr) -> Result<()> {
    eventually("the connection is denied", || ensure_denied(from, to))
}

/// A container of Compose in which a server listens.
struct Service {
    _server: Server,
    ns: Netns,
    address: SocketAddr,
}

/// Starts a project of Compose with one service. `settings` are further keys of the service.
fn compose_up(host: &Host, docker: &Docker, project: &str, service: &str, settings: &str) -> Result<Service> {
    let file = host.folder().join(format!("{project}.yaml"));
    let common = format!("image: {IMAGE}, security_opt: [apparmor=unconfined], stop_grace_period: 0s");
    // The project `open` gets a second network for its published ports.
    let options = if project == "open" { "{works.weave.ports: docker}" } else { "{}" };
    let networks =
        format!("networks: {{default: {{driver: weave, driver_opts: {options}, ipam: {{driver: weave}}}}}}");
    fs::write(
        &file,
        format!("name: {project}\nservices: {{{service}: {{{common}, {settings}}}}}\n{networks}\n"),
    )?;
    docker.run(&format!("docker compose --file {} up --detach", file.display()))?;
    let name = format!("{project}-{service}-1");
    let template = format!("{{{{.NetworkSettings.Networks.{project}_default.IPAddress}}}}");
    let address: Ipv4Addr =
        docker.run(&format!("docker inspect --format {template} {name}"))?.trim().parse()?;
    let ns = docker.ns(&name)?;
    Ok(Service { _server: Server::start(&ns, service, PORT)?, ns, address: (address, PORT).into() })
}

/// Resolves a name as a program in a container of Docker does. Returns the address of its server.
fn resolve(container: &Netns, name: &str) -> Result<SocketAddr> {
    let ask = || Client::new(container, DOCKER_RESOLVER.into())?.resolve(name);
    Ok((eventually("the name resolves", ask)?, HTTPS_PORT).into())
}

/// Checks that the sandbox reaches a new address of an allowed domain, but no other domain, and no address that it has not
/// resolved. `number` selects the addresses. Returns the allowed one.
fn check_confined(sandbox: &Netns, number: u16) -> Result<SocketAddr> {
    let allowed = eventually("the sandbox reaches an allowed domain", || {
        let server = resolve(sandbox, &format!("{number}.crates.io"))?;
        ask_tcp(sandbox, server).map(|_| server)
    })?;
    let other_domain = resolve(sandbox, &format!("{}.example.org", number + 1))?;
    let unresolved = (dns::address(number + 2, false), HTTPS_PORT).into();
    let denied = |to| Probe::tcp(sandbox, to).with_control(Probe::tcp(sandbox, allowed));
    ensure_all_dropped(&[other_domain, unresolved].map(denied))?;
    Ok(allowed)
}

/// Adds a ClusterNetworkPolicy with domain names to the node of the sandbox, and prints when the kernel had its rules.
#[expect(clippy::print_stdout, reason = "a bound on the time would fail on a busy machine")]
fn check_cluster_policy(host: &Host, sandbox: &Netns, allowed_before: SocketAddr) -> Result<()> {
    let (node, start) = (host.ns()?, Instant::now());
    write_policy(host, "other-domains.yaml", OTHER_DOMAINS)?;
    let rules = || node.run("nft list table inet weave_policy");
    until("the kernel has the rules", rules, |rules| rules.contains(IPV4_HOSTS))?;
    println!("the changed folder applies after {:.2?}", start.elapsed());
    ask_tcp(sandbox, resolve(sandbox, "50.example.org")?)?;
    ensure_denied(sandbox, allowed_before)
}

/// Starts a sandbox that asks the agent's DNS server first, and the host's second.
fn start_sandbox_with_names(host: &Host, docker: &Docker) -> Result<Service> {
    let arguments = host.weave(&["dns-args"])?;
    let agent = arguments.split([' ', '=']).find_map(|word| word.parse::<Ipv4Addr>().ok());
    let servers = format!("dns: [{}, {OUTSIDE}]", agent.context("no DNS server")?);
    let sandbox = compose_up(host, docker, "test", "job", &format!("{servers}, {IN_SANDBOX}"))?;
    check_confined(&sandbox.ns, 40)?;
    eventually("the name of a container resolves", || {
        let found = Client::new(&sandbox.ns, DOCKER_RESOLVER.into())?.resolve("test-job-1.weave.local")?;
        ensure!(found == sandbox.address.ip(), "{found}");
        Ok(())
    })?;
    Ok(sandbox)
}

/// Checks the answers about `web` of two projects on node `a`, and about `db` on node `b`.
fn check_commands(a: &Host, b: &Host, docker: &Docker, db: SocketAddr) -> Result<()> {
    let allowed = b.weave(&["policy", "why", "shop/web", "shop/db", "80"])?;
    ensure!(allowed.starts_with("shop/shop-web-1 => shop/shop-db-1 : TCP 80 is allowed"), "{allowed}");
    let denied = b.try_weave(&["policy", "why", "blog/blog-web-1", "shop/db", "80"])?;
    ensure!(denied.stdout.contains("no rule allows it in NetworkPolicy shop/own-containers"), "{denied:?}");
    let unknown = b.try_weave(&["policy", "why", "shop/web", "shop/nobody", "80"])?.output();
    ensure!(unknown.contains("no container or service") && !unknown.contains("kubectl"), "{unknown}");
    let listed = b.weave(&["status", "policy"])?;
    let is_row = |line: &str| line.starts_with("shop/shop-db-1 ") && line.contains("shop/own-containers");
    ensure!(listed.lines().any(is_row), "{listed}");
    let traced = a.try_weave(&["trace", "blog-web-1", &db.to_string()])?;
    ensure!(traced.stdout.contains("no rule allows it in NetworkPolicy shop/own-containers"), "{traced:?}");

    let flows = a.weave(&["flows", "--from=shop/web", "--to=shop/db"])?;
    ensure!(flows.contains(&PORT.to_string()), "{flows}");
    let suggested = a.try_weave(&["policy", "suggest", "shop"])?;
    ensure!(suggested.stdout.contains("com.docker.compose.service: db"), "{suggested:?}");
    ensure!(
        suggested.code == Some(1) && suggested.stderr.contains("own-containers stays in force"),
        "{suggested:?}"
    );
    let closed = a.folder().join("closed.yaml");
    fs::write(
        &closed,
        manifests_of_page("applications.yaml")?.replace("[{from: [{podSelector: {}}]}]", "[]"),
    )?;
    let replayed = a.try_weave(&["policy", "check", "--observed", &closed.display().to_string()])?;
    ensure!(replayed.code == Some(1) && replayed.stdout.contains("shop/db"), "{replayed:?}");
    check_unclear_names(a, b)?;
    check_name_wins_over_id(b, docker, "build-job-1")?;
    Database { home: b, docker, namespace: "shop", other_node: a, client: "shop/web", has_policies: true }
        .check_all_names()
}

#[test]
#[ignore = "needs Docker: make test-system STAGE=long"]
fn long_projects_of_compose_on_two_nodes_are_isolated_and_confined_as_the_manual_says() {
    run_in_lab(|lab| {
        lab.underlay().ip(&format!("route add local {IPV4_HOSTS} dev lo"))?;
        let _resolver = Resolver::start(lab.underlay(), OUTSIDE.parse()?)?;
        let _outside = Server::start(lab.underlay(), "outside", HTTPS_PORT)?;
        let confinement = manifests_of_page("sandbox.yaml")?.replace(EXAMPLE_RESOLVER, OUTSIDE);
        let [a, b] = two_nodes(
            lab,
            &[
                ("apps.yaml", manifests_of_page("applications.yaml")?),
                ("sandbox.yaml", &confinement),
                ("dns.yaml", manifests_of_page("sandbox-dns.yaml")?),
            ],
        )?;
        let (docker_a, docker_b) = (Docker::start(lab, &a)?, Docker::start(lab, &b)?);
        let web = compose_up(&a, &docker_a, "shop", "web", "")?;
        let db = compose_up(&b, &docker_b, "shop", "db", "")?;
        identities::check_docker_without_compose(&a, &docker_a)?;
        let blog = compose_up(&a, &docker_a, "blog", "web", "ports: ['8080:80']")?;
        identities::check_first_packets(&docker_a, blog.address.ip())?;
        let _open = compose_up(&a, &docker_a, "open", "job", &format!("ports: ['8081:80'], {IN_SANDBOX}"))?;
        let job = compose_up(&b, &docker_b, "build", "job", &format!("dns: [{OUTSIDE}], {IN_SANDBOX}"))?;
        let known = check_confined(&job.ns, 10)?;
        let with_names = start_sandbox_with_names(&b, &docker_b)?;
        wait_allowed(&web.ns, db.address)?;
        wait_allowed(&db.ns, web.address)?;
        let across = |from, to| Probe::tcp(from, to).with_control(Probe::tcp(&web.ns, db.address));
        ensure_all_dropped(&[across(&blog.ns, db.address), across(&web.ns, blog.address)])?;

        check_commands(&a, &b, &docker_b, db.address)?;
        // The blog has published a port, too, but has only one interface.
        wait_warning(&a, "another network: sandbox/open-job-1 by eth1; start them", true)?;
        wait_warning(&b, "bypass", false)?;
        wait_warning(&a, "open-job-1 (Docker may send its queries past its egress policy)", true)?;
        wait_warning(&b, "Docker may send", false)?;

        // The restarted agent must know the labels of both nodes by itself, because the other agent is down.
        let flow = Flow::tcp(&web.ns, db.address, Duration::from_millis(50))?;
        a.stop_agent()?;
        b.kill_agent()?;
        wait_allowed(&job.ns, known)?;
        Probe::tcp(&job.ns, resolve(&job.ns, "20.example.org")?)
            .with_control(Probe::tcp(&job.ns, known))
            .ensure_dropped()?;
        ask_tcp(&with_names.ns, resolve(&with_names.ns, "40.crates.io")?)?;
        b.relaunch()?;
        b.wait_ready()?;
        b.weave(&["policy", "why", "shop/web", "shop/db", "80"])?;
        flow.wait_echoes(3)?;
        check_confined(&job.ns, 30)?;
        wait_allowed(&job.ns, known)?;
        wait_allowed(&web.ns, db.address)?;
        across(&blog.ns, db.address).ensure_dropped()?;
        check_cluster_policy(&b, &job.ns, known)
    });
}

/// Checks that the Deny rule on node `a` stops a container of `b` until its labels arrive, but no other address without labels.
fn check_missing_labels(a: &Host, b: &Host, server: SocketAddr) -> Result<()> {
    wait_allowed(&*b.ns()?, server)?;
    let why = |from: &str| a.weave(&["policy", "why", from, "lab/server", "80"]);
    let gone = b.pod("gone")?;
    let address = gone.address().to_string();
    gone.detach(b)?;
    eventually("the address has no labels", || {
        let answer = format!("{:?}", why(&address));
        ensure!(answer.contains("no labels are known for the other end"), "{answer}");
        Ok(())
    })?;
    b.weave(&["expose", &address])?;
    eventually("an extra address counts as its node", || why(&address))?;

    a.signal(Signal::STOP)?;
    let new = Pod::attach_with(b, b.bare_pod("new")?, "new", ";WEAVE_LABELS=role=client")?;
    ensure_denied(new.ns(), server)?;
    wait_allowed(&*b.ns()?, server)?;
    a.signal(Signal::CONT)?;
    wait_allowed(new.ns(), server)
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn folder_applies_when_it_changes_and_its_errors_change_nothing() {
    run_in_lab(|lab| {
        let [a, b] = two_nodes(lab, &[("servers.yaml", SERVERS)])?;
        let old = lab.host("old")?;
        old.install(Version::Released, Version::Released)?;
        old.launch(&AgentOptions::with_peers(&[&a]).flag("--docker-api="))?;
        let server =
            Pod::attach_with(&a, a.bare_pod("server")?, "server", ";WEAVE_LABELS=role=server,app=db")?;
        let _server = server.serve()?;
        let client = b.bare_pod("client")?;
        b.weave(&["attach", "--label=role=stranger", client.name()])?;
        wait_denied(&client, server.service())?;
        b.weave(&["attach", "--label=role=client", client.name()])?;
        wait_allowed(&client, server.service())?;
        wait_warning(&a, ", old has none;", true)?;
        old.wait_connected(&[&a, &b])?;
        check_missing_labels(&a, &b, server.service())?;

        write_policy(&a, "servers.yaml", &SERVERS.replace("role: client", "role: admin"))?;
        wait_denied(&client, server.service())?;
        wait_warning(&b, ", a has version ", true)?;
        wait_warning(&b, ", old has none;", true)?;
        write_policy(&a, "servers.yaml", &SERVERS.replace("Deny", "Refuse"))?;
        let error = "servers.yaml: ClusterNetworkPolicy servers: spec.ingress[1]";
        wait_warning(&a, error, true)?;
        a.power_off()?;
        a.power_on()?;
        a.relaunch()?;
        a.wait_ready()?;
        wait_warning(&a, error, true)?;
        a.wait_connected(&[&b])?;
        let server = Pod::attach_with(&a, a.bare_pod("server")?, "server", ";WEAVE_LABELS=role=server")?;
        let _server = server.serve()?;
        ensure_denied(&client, server.service())?;
        b.weave(&["attach", "--label=role=admin", client.name()])?;
        wait_allowed(&client, server.service())?;

        b.weave(&["attach", "--label=role=stranger", client.name()])?;
        wait_denied(&client, server.service())?;
        a.stop_agent()?;
        a.launch(&AgentOptions::founder(2, &[&b]).flags(&["--docker-api=", "--no-policies"]))?;
        wait_allowed(&client, server.service())
    });
}

/// Lets an allowed name lead to each address, which `free` reaches. The sandbox must reach none.
fn check_names_open_nothing(sandbox: &Pod, free: &Pod, addresses: &[IpAddr]) -> Result<()> {
    let check = |address| {
        let name = dns::name_at(address, "crates.io");
        ensure!(Client::new(sandbox.ns(), OUTSIDE.parse()?)?.resolve(&name)? == address);
        let server = (address, HTTPS_PORT).into();
        wait_allowed(free.ns(), server)?;
        Probe::tcp(sandbox.ns(), server).with_control(Probe::tcp(free.ns(), server)).ensure_dropped()
    };
    std::thread::scope(|scope| {
        let checks = Vec::from_iter(addresses.iter().map(|&address| scope.spawn(move || check(address))));
        checks.into_iter().try_for_each(|check| check.join().ok().context("a check has panicked")?)
    })
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn sandbox_of_the_manual_reaches_no_container_node_or_private_network() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let private = ["10.200.0.1", "100.64.0.1", "169.254.7.7", "172.16.0.1", "192.168.7.1"];
        for network in private.iter().chain(&[IPV4_HOSTS]) {
            lab.underlay().ip(&format!("route add local {network} dev lo"))?;
        }
        host.ns()?.ip(&format!("addr add {PUBLIC_NODE}/32 dev lo"))?;
        let _resolver = Resolver::start(lab.underlay(), OUTSIDE.parse()?)?;
        fs::write(host.folder().join("resolv.conf"), "")?;
        host.create_policy_dir()?;
        host.launch(&options(&host, 1, &[]))?;
        host.wait_ready()?;
        host.setup_cni()?;
        let (labels, db) = (";WEAVE_LABELS=works.weave.namespace=sandbox", host.pod("db")?);
        let (job, free) = (Pod::attach_with(&host, host.bare_pod("job")?, "job", labels)?, host.pod("free")?);
        let serve = |ns: &Netns| Server::start(ns, "server", HTTPS_PORT);
        let _servers = [serve(lab.underlay())?, serve(&*host.ns()?)?, serve(db.ns())?];
        let manifests = manifests_of_page("sandbox.yaml")?.replace(EXAMPLE_RESOLVER, OUTSIDE);
        write_policy(&host, "sandbox.yaml", &manifests.replace("egress-domains", "egress-domain"))?;
        wait_warning(&host, "it has no effect: write weave-net/egress-domains", true)?;
        write_policy(&host, "sandbox.yaml", &manifests)?;
        wait_warning(&host, "--policy-dir", false)?;

        // The job asks a server that is not the host's.
        let fetch = || {
            let address = Client::new(job.ns(), OUTSIDE.parse()?)?.resolve("1.crates.io")?;
            anyhow::Ok(Probe::tcp(job.ns(), (address, HTTPS_PORT).into()))
        };
        fetch()?.ensure_dropped()?;
        wait_warning(&host, "domain names allow nothing for sandbox/job yet", true)?;
        host.stop_agent()?;
        host.launch(&options(&host, 1, &[]).flag(&format!("--policy-resolvers={OUTSIDE}")))?;
        host.wait_ready()?;
        eventually("the sandbox reaches an allowed domain", || fetch()?.reply())?;

        let (first, second) = manifests.split_at(manifests.find("---").context("one document")?);
        let mut slow = fs::File::create(folder(&host).join("sandbox.yaml"))?;
        slow.write_all(first.as_bytes())?;
        wait_warning(&host, "a program is still writing it", true)?;
        let mut closed = vec![db.ip(), host.address().into(), PUBLIC_NODE.parse()?];
        for address in private {
            closed.push(address.parse()?);
        }
        check_names_open_nothing(&job, &free, &closed)?;
        slow.write_all(second.as_bytes())?;
        drop(slow);
        wait_warning(&host, "--policy-dir", false)?;
        wait_warning(&host, "which no outside name opens", true)?;
        wait_warning(&host, "domain names allow nothing", false)?;
        write_policy(&host, "db.yaml", SANDBOX_TO_LAB)?;
        wait_allowed(job.ns(), (db.ip(), HTTPS_PORT).into())
    });
}

#[test]
#[ignore = "needs podman: make test-system"]
fn container_of_podman_is_isolated_until_its_labels_are_known() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        write_policy(&host, "servers.yaml", SERVERS)?;
        host.launch(&options(&host, 1, &[]))?;
        host.wait_ready()?;
        host.setup_cni()?;
        let podman = Podman::with_netavark(&host, &image(lab)?)?;
        let (run, data) = (host.run_dir(), host.data_dir());
        let folders =
            [format!("--opt=runDir={}", run.display()), format!("--opt=dataDir={}", data.display())];
        podman.run(&["network", "create", "--driver", "weave", &folders[0], &folders[1], NETWORK])?;
        let client =
            Pod::attach_with(&host, host.bare_pod("client")?, "client", ";WEAVE_LABELS=role=client")?;
        let stranger = host.pod("stranger")?;

        podman.container("db", NETWORK, &["--label=role=server", "--label=works.weave.namespace=shop"])?;
        let _server = Server::start(&podman.ns("db")?, "db", PORT)?;
        let address = (podman.address("db")?, PORT).into();
        ensure_denied(client.ns(), address)?;
        wait_warning(&host, "podman.socket", true)?;

        let _api = podman.serve_api(&host.folder().join("podman.sock"))?;
        wait_allowed(client.ns(), address)?;
        Probe::tcp(stranger.ns(), address).with_control(Probe::tcp(client.ns(), address)).ensure_dropped()?;
        host.weave(&["policy", "why", "lab/client", "shop/db", "80"])?;
        wait_warning(&host, "podman.socket", false)?;
        identities::check_pods_of_podman(&host, &podman)?;
        identities::check_short_job_of_podman(&host, &podman)
    });
}
