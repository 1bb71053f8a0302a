//! The application of the tutorial: eight servers and a job in the namespace `shop`, and a generator of their traffic.
//!
//! The test process opens all sockets, inside the pods' network namespaces. That costs far less than `kubectl exec`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::Cluster;
use weave_k8s::cluster::{container, join};
use weave_k8s::control_plane::NEW_NODE;
use weave_k8s::http_client::HTTP_PORT;
use weave_k8s::image::TOOLS;
use weave_k8s::wait::eventually;
use weave_netns::ns::Netns;
use weave_netns::probe::{Probe, Server};
use weave_netns::rng::SeededRng;
use weave_netns::wait::deadline;

/// Name, kind, node and port of each workload. `web` has a pod on each node.
const WORKLOADS: [(&str, &str, Option<&str>, u16); 8] = [
    ("web", "Deployment", None, 8443),
    ("api", "Deployment", Some("node1"), 9000),
    ("cart", "Deployment", Some("node2"), 7070),
    ("search", "Deployment", Some("node2"), 9200),
    ("mail", "Deployment", Some("node1"), 2525),
    ("stats", "Deployment", Some("node2"), 8125),
    ("db", "StatefulSet", Some("node1"), 5432),
    ("cache", "Pod", Some("node2"), 6379),
];
/// The image of the second version.
const NEW_IMAGE: &str = "weave.test/tools:2";
/// A pod that the cluster has already, and the host of the control plane, which is outside of the mesh.
const CLIENT: &str = "default/client";
const OUTSIDE: &str = "172.30.0.1";
/// The port on which these two serve.
const OTHER_PORT: u16 = 587;
const DNS_SERVER: &str = "kube-system/coredns";
const DNS_SERVICE: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 96, 0, 10), 53);

/// Source, destination and protocol of the application's connections.
const ROUTES: [(&str, &str, &str); 11] = [
    (CLIENT, "shop/web", "TCP"),
    ("shop/web", "shop/api", "TCP"),
    ("shop/web", "shop/cart", "TCP"),
    ("shop/web", DNS_SERVER, "UDP"),
    ("shop/api", "shop/db", "TCP"),
    ("shop/api", "shop/cache", "TCP"),
    ("shop/api", "shop/search", "TCP"),
    ("shop/api", "shop/mail", "TCP"),
    ("shop/api", "shop/stats", "UDP"),
    ("shop/cart", "shop/cache", "TCP"),
    ("shop/mail", OUTSIDE, "TCP"),
];
/// The most connections on one route.
const MAX_CONNECTIONS: u64 = 20;

/// A flow as `SOURCE DESTINATION PROTOCOL PORT`.
pub(super) type FlowName = String;

/// A pod, or the outside host.
struct Member {
    /// Its name in the flow log.
    name: String,
    namespace: Arc<Netns>,
    /// Where it serves TCP and UDP.
    address: SocketAddr,
    _server: Server,
}

impl Member {
    fn new(name: &str, namespace: Arc<Netns>, address: &str, port: u16) -> Result<Self> {
        let _server = Server::start(&namespace, name, port)?;
        Ok(Self {
            name: name.to_owned(),
            namespace,
            address: SocketAddr::new(address.parse()?, port),
            _server,
        })
    }

    fn of_pod(cluster: &Cluster, name: &str, pod: &Value, port: u16) -> Result<Self> {
        let address = pod["status"]["podIP"].as_str().context("no address")?;
        let node = cluster.node(pod["spec"]["nodeName"].as_str().context("no node")?)?;
        Self::new(name, node.pod_namespace(address)?.into(), address, port)
    }

    fn probe(&self, protocol: &str, to: &Self) -> Probe<'_> {
        let probe = if protocol == "TCP" { Probe::tcp } else { Probe::udp };
        probe(&self.namespace, to.address)
    }

    /// Checks that a request is dropped. The control comes from the destination itself, so it is not in the flow log.
    fn ensure_dropped(&self, protocol: &str, to: &Self) -> Result<()> {
        self.probe(protocol, to).with_control(to.probe(protocol, to)).ensure_dropped()
    }
}

pub(super) struct Application {
    members: Vec<Member>,
    /// The address of the Service of `shop/search`.
    search_service: SocketAddr,
}

impl Application {
    /// Creates the workloads, and waits until their pods and the Service work.
    pub(super) fn start(cluster: &Cluster) -> Result<Self> {
        let kubectl = cluster.kubectl();
        kubectl.run(&["create", "namespace", "shop"])?;
        let mut objects = Vec::from(WORKLOADS.map(|(name, kind, node, _)| workload(name, kind, node)));
        objects.push(json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "search", "namespace": "shop"},
            "spec": {"selector": {"app": "search"}, "ports": [{"port": 80, "targetPort": 9200}]},
        }));
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string();
        eventually("the namespace has an account for pods", || kubectl.apply(&list))?;
        Self::attach(cluster)
    }

    /// Rolls out a new image of `api` and `db`, each on another node than before, and adds a pod of `web` on the new node.
    pub(super) fn release_new_version(self, cluster: &Cluster) -> Result<Self> {
        // The servers keep the network namespaces of the old pods alive.
        drop(self);
        let kubectl = cluster.kubectl();
        kubectl.run(&["scale", "-n", "shop", "deployment/web", "--replicas=3"])?;
        let moves = [("deployment/api", NEW_NODE), ("statefulset/db", "node2")];
        for (workload, node) in moves {
            cluster.node(node)?.run("ctr", &["-n", "k8s.io", "images", "tag", TOOLS, NEW_IMAGE])?;
            let spec = json!({
                "nodeName": null, "nodeSelector": {"kubernetes.io/hostname": node},
                "containers": [{"name": "web", "image": NEW_IMAGE}],
            });
            let patch =
                json!({"spec": {"template": {"metadata": {"labels": {"version": "2.0"}}, "spec": spec}}});
            kubectl.run(&["patch", "-n", "shop", workload, "-p", &patch.to_string()])?;
        }
        eventually("the new pods have replaced the old ones", || {
            let pods = kubectl.list(&["pods", "-n", "shop", "-l", "app in (api, db)"])?;
            let nodes: Vec<_> = pods.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str()).collect();
            ensure!(nodes == moves.map(|(_, node)| node), "they are on {nodes:?}");
            Ok(())
        })?;
        Self::attach(cluster)
    }

    /// Runs the CronJob `backup` once, and deletes the run. It connects to `db`, must fail to reach `forbidden`, and ends.
    pub(super) fn run_backup(
        &self,
        cluster: &Cluster,
        day: u32,
        node: &str,
        forbidden: Option<&str>,
    ) -> Result<()> {
        let connect = |name| format!("web connect {}", self.members_named(name)[0].address);
        // Another node admits the pod only after the kubelet has reported its address.
        let mut script = format!("until {}; do sleep 0.1; done", connect("shop/db"));
        script.extend(forbidden.map(|name| format!("; ! {}", connect(name))));
        let container = json!({"name": "backup", "image": TOOLS, "command": ["sh", "-c", script]});
        let template = json!({
            "metadata": {"labels": {"app": "backup", "team": "sales"}},
            "spec": {"nodeName": node, "restartPolicy": "Never", "containers": [container]},
        });
        let job = json!({"spec": {"backoffLimit": 0, "template": template}});
        let cron_job = json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "backup", "namespace": "shop"},
            "spec": {"schedule": "@daily", "suspend": true, "jobTemplate": job},
        });
        let kubectl = cluster.kubectl();
        kubectl.apply(&cron_job.to_string())?;
        // The shortest schedule would take a minute. The run is named as the controller does it, by the minutes since 1970.
        let run = format!("backup-{}", (20_800 + day) * 24 * 60);
        kubectl.run(&["create", "job", "-n", "shop", &run, "--from=cronjob/backup"])?;
        eventually("the job has succeeded", || {
            let job = kubectl.get(&["job", "-n", "shop", &run])?;
            ensure!(job["status"]["succeeded"] == 1, "{}", job["status"]);
            Ok(())
        })?;
        kubectl.run(&["delete", "job", "-n", "shop", &run]).map(drop)
    }

    /// Waits until the pods and the Service work, and starts a server in each pod.
    fn attach(cluster: &Cluster) -> Result<Self> {
        let kubectl = cluster.kubectl();
        let pods = eventually("the pods of the shop are ready", || {
            let mut pods = kubectl.list(&["pods", "-n", "shop"])?;
            pods.retain(|pod| weave_k8s::cluster::condition(pod, "Ready") == Some("True"));
            ensure!(pods.len() == WORKLOADS.len() - 1 + cluster.nodes().len(), "{} are", pods.len());
            Ok(pods)
        })?;
        let mut members = vec![
            Member::new(OUTSIDE, cluster.plane().host().ns()?, OUTSIDE, OTHER_PORT)?,
            Member::of_pod(cluster, CLIENT, &kubectl.get(&["pod", "client"])?, OTHER_PORT)?,
        ];
        for (name, _, _, port) in WORKLOADS {
            for pod in pods.iter().filter(|pod| pod["metadata"]["labels"]["app"] == name) {
                members.push(Member::of_pod(cluster, &format!("shop/{name}"), pod, port)?);
            }
        }
        let service = kubectl.get(&["service", "search", "-n", "shop"])?;
        let address = service["spec"]["clusterIP"].as_str().context("the Service has no address")?;
        let application = Self { members, search_service: SocketAddr::new(address.parse()?, 80) };
        application.wait_for_service(cluster)?;
        Ok(application)
    }

    /// Waits until kube-proxy has the Service on the node of its client. A test connection would be in the flow log.
    fn wait_for_service(&self, cluster: &Cluster) -> Result<()> {
        let pod = self.members_named("shop/search")[0].address;
        let find =
            format!("(iptables-save; nft list ruleset) | grep -E '{}(:| [.] ){}'", pod.ip(), pod.port());
        eventually("kube-proxy has the Service", || {
            cluster.node("node1")?.run("bash", &["-c", &find]).map(drop)
        })
    }

    fn members_named(&self, name: &str) -> Vec<&Member> {
        self.members.iter().filter(|member| member.name == name).collect()
    }

    /// Opens a random number of connections on each route, between random pods. Returns their number for each flow.
    pub(super) fn generate_traffic(&self, random: &mut SeededRng) -> Result<BTreeMap<FlowName, u64>> {
        let mut flows = BTreeMap::new();
        // The sockets stay open, because a port that is used again would not be a new connection.
        let mut udp_sockets = Vec::new();
        for (from, to, protocol) in ROUTES {
            let mut addresses: Vec<_> = self.members_named(to).iter().map(|member| member.address).collect();
            match to {
                DNS_SERVER => addresses.push(DNS_SERVICE.into()),
                "shop/search" => addresses.push(self.search_service),
                _ => {}
            }
            let (sources, count) = (self.members_named(from), 1 + random.below(MAX_CONNECTIONS));
            for _ in 0..count {
                let (source, address) = (choose(&sources, random), choose(&addresses, random));
                if protocol == "TCP" {
                    source.namespace.enter(|| TcpStream::connect_timeout(&address, deadline()))??;
                } else {
                    let socket = source.namespace.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
                    socket.send_to(b"?", address)?;
                    udp_sockets.push(socket);
                }
            }
            flows.insert(format!("{from} {to} {protocol} {}", addresses[0].port()), count);
        }
        Ok(flows)
    }

    /// Checks that a TCP connection from the first pod of a workload to that of another is dropped.
    pub(super) fn ensure_dropped(&self, from: &str, to: &str) -> Result<()> {
        self.members_named(from)[0].ensure_dropped("TCP", self.members_named(to)[0])
    }

    /// Tries all pairs with an end in the shop, by both protocols. Returns an error unless exactly the `allowed` flows
    /// pass, and only on their ports.
    pub(super) fn check_all_pairs(&self, allowed: &BTreeSet<FlowName>) -> Result<()> {
        let mut probes = Vec::new();
        for source in self.members.iter().filter(|member| member.name != OUTSIDE) {
            let is_in_shop = |member: &Member| member.name.starts_with("shop/");
            let others = self.members.iter().filter(|other| other.address != source.address);
            for destination in others.filter(|other| is_in_shop(source) || is_in_shop(other)) {
                probes.extend(["TCP", "UDP"].map(|protocol| (source, destination, protocol)));
            }
        }
        std::thread::scope(|scope| {
            let check = |(source, destination, protocol)| {
                scope.spawn(move || check_pair(source, destination, protocol, allowed))
            };
            let threads: Vec<_> = probes.into_iter().map(check).collect();
            threads.into_iter().try_for_each(join)
        })
    }
}

fn check_pair(
    source: &Member,
    destination: &Member,
    protocol: &str,
    allowed: &BTreeSet<FlowName>,
) -> Result<()> {
    let name = format!("{} {} {protocol} {}", source.name, destination.name, destination.address.port());
    if !allowed.contains(&name) {
        return source.ensure_dropped(protocol, destination).context(name);
    }
    let probe = source.probe(protocol, destination);
    // The source's node may still have to learn the address of a new pod.
    eventually(&name, || probe.reply())?;
    let other_port = SocketAddr::new(destination.address.ip(), HTTP_PORT);
    Probe::connect(&source.namespace, other_port).with_control(probe).ensure_dropped().context(name)
}

fn choose<T: Copy>(items: &[T], random: &mut SeededRng) -> T {
    items[random.below(items.len() as u64) as usize]
}

/// Returns the object of a workload. Without a node, it has one pod on each, which the kubelet probes.
fn workload(name: &str, kind: &str, node: Option<&str>) -> Value {
    let selector = json!({"matchLabels": {"app": name}});
    let mut spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container()]});
    if node.is_some() {
        spec["containers"][0]["readinessProbe"] = Value::Null;
    } else {
        let apart = json!([{"labelSelector": selector, "topologyKey": "kubernetes.io/hostname"}]);
        spec["affinity"] =
            json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": apart}});
    }
    let labels = json!({"app": name, "team": "sales", "version": "1.0"});
    let metadata = json!({"name": name, "namespace": "shop", "labels": labels});
    if kind == "Pod" {
        return json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec});
    }
    let template = json!({"metadata": {"labels": labels}, "spec": spec});
    let replicas = if node.is_some() { 1 } else { 2 };
    json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": metadata,
        "spec": {"replicas": replicas, "selector": selector, "template": template},
    })
}
