//! The cluster of docs/tasks/nodes-anywhere.md: a public node, two behind NAT, one behind a proxy, and a Docker host outside.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use weave_k8s::Cluster;
use weave_k8s::agents::join_from_outside;
use weave_k8s::cluster::pod;
use weave_k8s::programs::in_repository;
use weave_k8s::wait::eventually;
use weave_links::{JoinToken, PeerEvent, PeerNet, Settings};
use weave_netns::capture::Capture;
use weave_netns::containerd::IMAGE;
use weave_netns::lab::BRIDGE;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, PORT, Probe, Server};
use weave_netns::proxy::{API_PORT, Proxy, TCP_PORT};
use weave_netns::site::{Nat, Site};
use weave_netns::wait::deadline;
use weave_netns::{Docker, Host, Lab, run_in_lab};
use weave_proto::{PeerName, PeerUid};
use weave_state_files::identity::Identity;
use weave_topology::DialId;

const NODES: [&str; 4] = ["hub", "home", "shop", "plant"];
/// The fixed address of the container on the Docker host.
const CONTAINER: Ipv4Addr = Ipv4Addr::new(10, 47, 250, 9);
/// The keys from these two seeds have the same name. A search through ten million seeds finds such a pair.
const SEEDS_WITH_ONE_NAME: [u32; 2] = [6_052_308, 10_138_884];
/// What `weave check` must show for each pair. The other pair, `docker` and `hub`, has nothing in between.
const BEST_PATHS: [(&str, &str); 9] = [
    ("docker <-> home", "direct, sleeve"),
    ("docker <-> plant", "relay through hub"),
    ("docker <-> shop", "direct, sleeve"),
    ("home <-> hub", "direct, sleeve"),
    ("home <-> plant", "relay through hub"),
    ("home <-> shop", "direct, sleeve"),
    ("hub <-> plant", "direct, quic"),
    ("hub <-> shop", "direct, sleeve"),
    ("plant <-> shop", "relay through hub"),
];

/// A pod or the container, with a server that answers with the name of its node.
struct Workload {
    node: &'static str,
    ns: Netns,
    service: SocketAddr,
    _server: Server,
}

impl Workload {
    fn new(node: &'static str, ns: Netns, address: Ipv4Addr) -> Result<Self> {
        Ok(Self { _server: Server::start(&ns, node, PORT)?, node, ns, service: (address, PORT).into() })
    }

    fn reach(&self, other: &Self) -> Result<()> {
        let answer = probe::ask_tcp(&self.ns, other.service);
        let answer = answer.with_context(|| format!("from {} to {}", self.node, other.node))?;
        ensure!(answer.server == other.node && answer.client.ip() == self.service.ip(), "{answer:?}");
        Ok(())
    }
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_nodes_behind_nats_and_a_proxy_and_a_docker_host_form_one_network() {
    run_in_lab(|lab| {
        let (hub, plant, proxy) = (lab.host("hub")?, lab.host("plant")?, Proxy::start(lab)?);
        let (home, shop) = (Site::new(lab, "home", Nat::Accepting)?, Site::new(lab, "shop", Nat::Dropping)?);
        Proxy::confine(lab, &plant)?;
        let cluster = Cluster::on_hosts(
            lab,
            &[Arc::clone(&hub), home.node, shop.node, plant],
            &[("plant", proxy.url())].into(),
        )?;
        let readable = Capture::start(lab.underlay(), BRIDGE, "udp port 6784 or net 10.32.0.0/12")?;
        install(&cluster, &hub, &proxy)?;
        NODES.iter().try_for_each(|node| cluster.kubectl().apply(&pod(node, node).to_string()).map(drop))?;

        let command = cluster.weave("hub", &["token"])?;
        let docker = start_docker_host(lab, &command)?;
        let mut workloads = vec![Workload::new("docker", docker.ns("outside")?, CONTAINER)?];
        for node in NODES {
            let address = cluster.pod_address(node)?;
            workloads.push(Workload::new(
                node,
                cluster.node(node)?.pod_namespace(&address)?,
                address.parse()?,
            )?);
        }
        for from in &workloads {
            eventually("all workloads communicate", || workloads.iter().try_for_each(|to| from.reach(to)))?;
        }
        check_paths(&cluster)?;
        create_absent_node(&cluster)?;
        check_policy(&cluster, &workloads)?;
        let seen = readable.finish()?;
        ensure!(seen.is_empty(), "unencrypted packets: {seen:?}");
        check_impostor(&cluster, &*lab.host("thief")?, &command)?;
        workloads[1].reach(&workloads[4])
    });
}

/// Installs the chart with the values of the manual.
fn install(cluster: &Cluster, hub: &Host, proxy: &Proxy) -> Result<()> {
    let peers = format!("{0} tcp://{0}:{TCP_PORT}", hub.address());
    let env = json!({
        "KUBE_PEERS": peers, "HTTPS_PROXY": proxy.url(),
    });
    let values = hub.folder().join("values.yaml");
    let api_server = json!({"host": cluster.plane().address(), "port": API_PORT});
    let settings =
        json!({"tcpPort": TCP_PORT, "apiServer": api_server, "encryption": {"enabled": true}, "env": env});
    std::fs::write(&values, settings.to_string()).context("writing the values")?;
    let (chart, values) = (in_repository("deploy/chart").display().to_string(), values.display().to_string());
    cluster.plane().helm()?.run(&["install", "weave", &chart, "-n", "kube-system", "-f", &values])?;
    cluster.wait_ready()
}

/// Joins a Docker host with the command of `weave token`, and starts the container `outside` there.
fn start_docker_host(lab: &Lab, command: &str) -> Result<Docker> {
    let host = lab.host("docker")?;
    join_from_outside(&host, &format!("{} {}", command.trim(), Docker::agent_flag(&host)))?;
    host.wait_ready()?;
    host.setup_cni()?;
    let docker = Docker::start(lab, &host)?;
    docker.run("docker network create --driver weave --ipam-driver weave --subnet 10.32.0.0/12 weave")?;
    let options = "--security-opt apparmor=unconfined --network weave --name outside";
    docker.run(&format!("docker run -d {options} --ip {CONTAINER} {IMAGE}"))?;
    Ok(docker)
}

/// Checks that `weave check` shows the best path for each pair, and that no node has a warning.
fn check_paths(cluster: &Cluster) -> Result<()> {
    eventually("weave check shows the best paths", || {
        let shown = cluster.weave("hub", &["check"])?;
        for (pair, path) in BEST_PATHS {
            ensure!(
                shown.lines().any(|line| line.starts_with(pair) && line.contains(path)),
                "{pair}: {shown}"
            );
        }
        ensure!(shown.contains("20 paths must be encrypted") && shown.contains("All is well"), "{shown}");
        Ok(())
    })?;
    // The API server cannot reach the kubelets behind NAT, so the test reads the status on the nodes.
    for node in cluster.nodes() {
        eventually("the status has no problem", || {
            let status = node.host().ns()?.run("curl -sS http://127.0.0.1:6784/status")?;
            ensure!(status.starts_with("No problems"), "{}: {status}", node.name());
            Ok(())
        })?;
    }
    Ok(())
}

/// Lets only the pod behind the proxy and the container connect to the pod at home.
fn check_policy(cluster: &Cluster, workloads: &[Workload]) -> Result<()> {
    let [docker, hub, home, shop, plant] = workloads else { bail!("five workloads") };
    let from = json!([{"podSelector": {"matchLabels": {"app": "plant"}}}, {"ipBlock": {"cidr": format!("{CONTAINER}/32")}}]);
    let spec = json!({"podSelector": {"matchLabels": {"app": "home"}}, "ingress": [{"from": from}]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "home"}, "spec": spec});
    cluster.kubectl().apply(&policy.to_string())?;
    eventually("the policy is enforced", || {
        probe::ensure_all_dropped(&[shop, hub].map(|denied| Probe::tcp(&denied.ns, home.service)))?;
        [docker, plant].iter().try_for_each(|allowed| allowed.reach(home))
    })
}

/// A host with the token, and so with the secret, introduces itself to the hub with the names of other peers.
fn check_impostor(cluster: &Cluster, thief: &Host, command: &str) -> Result<()> {
    let token: JoinToken =
        command.split_whitespace().find(|word| JoinToken::is_in(word)).context("no token")?.parse()?;
    let node = cluster.kubectl().get(&["node", "home"])?;
    let victim: PeerName =
        node["metadata"]["annotations"]["weave-net/peer"].as_str().context("no peer")?.parse()?;
    let refusal = pose(thief, &token, Identity::generate(PeerUid(1000))?, victim)?;
    ensure!(refusal.contains(&format!("a hello from {victim} with the key of")), "{refusal}");

    let (absent, rival) = (identity(SEEDS_WITH_ONE_NAME[0])?, identity(SEEDS_WITH_ONE_NAME[1])?);
    ensure!(absent.name() == rival.name(), "the two keys have different names");
    let refusal = pose(thief, &token, rival, absent.name())?;
    ensure!(refusal.contains(&format!("belongs to a peer with key {}", absent.key())), "{refusal}");
    Ok(())
}

/// Creates a Node whose peer no agent has met. So the agents know its key only from the Node.
fn create_absent_node(cluster: &Cluster) -> Result<()> {
    let absent = identity(SEEDS_WITH_ONE_NAME[0])?;
    let key: String = absent.key().0.iter().map(|byte| format!("{byte:02x}")).collect();
    let metadata =
        json!({"name": "absent", "annotations": {"weave-net/peer": absent.name(), "weave-net/key": key}});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata});
    cluster.kubectl().post("/api/v1/nodes", &node).map(drop)
}

fn identity(number: u32) -> Result<Identity> {
    let mut seed = [0; 32];
    seed[..4].copy_from_slice(&number.to_le_bytes());
    Ok(Identity::from_seed(seed, PeerUid(1000))?)
}

/// Dials the hub with a key, and claims a name. Returns the hub's refusal, or an error if the hub accepts the link.
fn pose(thief: &Host, token: &JoinToken, identity: Identity, name: PeerName) -> Result<String> {
    let hub = token.peers[0].literal(0).context("no address")?;
    let dial = async {
        let (_hello, hello_reader) = watch::channel(weave_lab::hello(name, PeerUid(1000)));
        let (sender, mut events) = mpsc::channel(8);
        let settings = Settings { listen: (thief.address(), 6783).into(), data: None };
        let net = PeerNet::bind(settings, identity, token.secrets.clone(), hello_reader, sender).await?;
        net.dial(DialId(1), hub);
        loop {
            match tokio::time::timeout(deadline(), events.recv()).await?.context("no event")? {
                PeerEvent::LinkDown { reason, .. } | PeerEvent::DialFailed { reason, .. } => {
                    return anyhow::Ok(reason.text);
                }
                PeerEvent::Message { message, .. } => bail!("the hub has sent the impostor {message:?}"),
                PeerEvent::LinkUp(_) | PeerEvent::Refused { .. } | PeerEvent::PortTested { .. } => {}
            }
        }
    };
    thief
        .ns()?
        .enter(|| tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(dial))?
}
