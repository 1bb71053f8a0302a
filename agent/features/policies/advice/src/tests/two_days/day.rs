//! The nodes, pods and connections of an application on one day.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use weave_flow_log::Protocol;
use weave_policy::{ClusterState, Connection, DomainName, Endpoint, Node, Pod, evaluate};

use super::workloads::{Controller, Labelling, WorkloadSpec};
use super::{Application, Feature, Platform};

/// The port of the kubelet's probes.
pub(super) const PROBE_PORT: u16 = 8081;
/// The port on which nodes and the public connect.
const PUBLIC_PORT: u16 = 8443;
const DNS_SERVICE: [u8; 4] = [10, 96, 0, 10];

/// An end of a connection.
#[derive(Debug, Clone)]
pub(super) enum Party {
    Pod(Arc<Pod>),
    /// A node's name, and the address that the connection uses.
    Node(String, IpAddr),
    /// An outside address, and the names that the source has resolved to it.
    Outside(IpAddr, Vec<DomainName>),
}

/// A connection that a program tries to open.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) source: Party,
    pub(super) destination: Party,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

impl Attempt {
    fn tcp(source: &Party, destination: &Party, port: u16) -> Self {
        Self { source: source.clone(), destination: destination.clone(), protocol: Protocol::Tcp, port }
    }
}

pub(super) struct Day<'a> {
    application: &'a Application,
    /// 1 or 2.
    number: u8,
    /// The objects in the evening, when the jobs have ended.
    pub(super) state: ClusterState,
    /// All pods that each workload has had during the day.
    pods: Vec<Vec<Arc<Pod>>>,
    cluster_dns: Option<Arc<Pod>>,
    pod_count: u16,
}

impl<'a> Day<'a> {
    /// Returns a day with two nodes.
    pub(super) fn first(application: &'a Application) -> Self {
        let releases = if application.is_rolling_out { 0..2 } else { 1..2 };
        Self::new(application, 1, &releases, &(0..application.runs))
    }

    /// Returns a day with a third node, a new release, further runs and replicas, and other addresses and places of all pods.
    pub(super) fn second(application: &'a Application) -> Self {
        Self::new(application, 2, &(2..3), &(application.runs..application.runs + 2))
    }

    fn new(application: &'a Application, number: u8, releases: &Range<usize>, runs: &Range<usize>) -> Self {
        let state = empty_cluster(application.platform, number + 1);
        let mut day = Self { application, number, state, pods: Vec::new(), cluster_dns: None, pod_count: 0 };
        for (index, spec) in application.workloads.iter().enumerate() {
            let is_single = matches!(spec.controller, Controller::BarePod | Controller::NamedContainer);
            let replicas = if is_single { 1 } else { index % 2 + usize::from(number) };
            let instances: Vec<_> = if spec.controller.is_job() {
                runs.clone().map(|run| (releases.start + run % releases.len(), run)).collect()
            } else {
                releases
                    .clone()
                    .flat_map(|release| (0..replicas).map(move |replica| (release, replica)))
                    .collect()
            };
            let pods = instances.into_iter().map(|(release, number)| {
                let stays =
                    !spec.controller.is_job() || (application.is_job_running && number + 1 == runs.end);
                day.start(spec.pod(release, number), index + number, stays)
            });
            let pods = pods.collect();
            day.pods.push(pods);
        }
        if application.platform.is_kubernetes() {
            let (controller, labelling) = (Controller::Deployment, Labelling::Nameless);
            let mut pod = WorkloadSpec { namespace: "kube-system", name: "coredns", controller, labelling }
                .pod(releases.start, 0);
            pod.labels.insert("k8s-app", "kube-dns");
            day.cluster_dns = Some(day.start(pod, 0, true));
        }
        day
    }

    /// Gives a pod an address and a node. `stays` says whether it still runs in the evening.
    fn start(&mut self, mut pod: Pod, place: usize, stays: bool) -> Arc<Pod> {
        self.pod_count += 1;
        let [high, low] = self.pod_count.to_be_bytes();
        pod.addresses.push([10, 40 + self.number, high, low].into());
        pod.node =
            format!("node{}", 1 + (place + usize::from(self.number) - 1) % self.state.nodes.len()).into();
        let pod = Arc::new(pod);
        if stays {
            self.state.pods.insert(pod.object_name(), Arc::clone(&pod));
        }
        pod
    }

    /// Returns the connections that the application needs.
    pub(super) fn traffic(&self) -> Vec<Attempt> {
        let Application { calls, features, platform, .. } = self.application;
        let mut attempts = Vec::new();
        for &(client, server) in calls {
            attempts.extend(self.between(client, server));
            attempts.extend(self.pods[client].iter().flat_map(|pod| self.lookups(pod)));
        }
        for pod in &self.pods[0] {
            let party = Party::Pod(Arc::clone(pod));
            attempts.extend(self.lookups(pod));
            attempts.extend(features.iter().flat_map(|&feature| self.traffic_of(feature, &party)));
            if platform.is_kubernetes() {
                attempts.push(Attempt::tcp(&self.overlay_end(&pod.node), &party, PROBE_PORT));
            }
        }
        attempts
    }

    /// Returns connections that the application never makes: between its other pairs, and with an outside host.
    pub(super) fn intrusions(&self) -> Vec<Attempt> {
        let Application { workloads, calls, .. } = self.application;
        let is_in_shop = |index: usize| workloads[index].namespace == "shop";
        let stranger = outside([192, 0, 2, 66], &["stranger.test"]);
        let mut attempts = Vec::new();
        for client in 0..workloads.len() {
            for server in (0..workloads.len()).filter(|&server| server != client) {
                if (is_in_shop(client) || is_in_shop(server)) && !calls.contains(&(client, server)) {
                    attempts.extend(self.between(client, server));
                }
            }
            for pod in self.pods[client].iter().filter(|_| is_in_shop(client)).cloned().map(Party::Pod) {
                attempts.extend([
                    Attempt::tcp(&pod, &stranger, 443),
                    Attempt::tcp(&stranger, &pod, port_of(client)),
                ]);
            }
        }
        attempts
    }

    /// Returns a connection from each pod of a workload to each pod of another.
    fn between(&self, client: usize, server: usize) -> Vec<Attempt> {
        let parties = |index: usize| self.pods[index].iter().cloned().map(Party::Pod);
        parties(client)
            .flat_map(|from| parties(server).map(move |to| Attempt::tcp(&from, &to, port_of(server))))
            .collect()
    }

    fn lookups(&self, pod: &Arc<Pod>) -> Vec<Attempt> {
        let resolver = match self.application.platform {
            Platform::Kubernetes => Party::Pod(self.cluster_dns.clone().unwrap()),
            Platform::NodeLocalDns(address) => Party::Node(pod.node.to_string(), address.into()),
            Platform::Docker => self.overlay_end(&pod.node),
            Platform::HostDns(address) => outside(address, &[]),
        };
        let by_tcp = Attempt::tcp(&Party::Pod(Arc::clone(pod)), &resolver, 53);
        let by_udp = Attempt { protocol: Protocol::Udp, ..by_tcp.clone() };
        // Only the second day has an answer that is too long for UDP.
        if self.number == 1 { vec![by_udp] } else { vec![by_udp, by_tcp] }
    }

    fn traffic_of(&self, feature: Feature, pod: &Party) -> Vec<Attempt> {
        let day = self.number;
        let from = |client: Party| Attempt::tcp(&client, pod, PUBLIC_PORT);
        let to = |server: Party, port| Attempt::tcp(pod, &server, port);
        let hosts =
            |count: u16| (0..count).map(u16::to_be_bytes).map(move |[high, low]| [198, 17 + day, high, low]);
        let nodes = self.state.nodes.values();
        match feature {
            Feature::SharedAddress if day == 1 => {
                vec![to(outside([203, 0, 113, 1], &["files.test", "index.test"]), 443)]
            }
            Feature::SharedAddress => {
                ["files.test", "index.test"].map(|name| to(outside([203, 0, 113, 2], &[name]), 443)).into()
            }
            Feature::RotatingAddresses(count) => {
                hosts(count).map(|it| to(outside(it, &["bucket.test"]), 443)).collect()
            }
            Feature::NodePort => nodes.map(|node| from(self.overlay_end(&node.name))).collect(),
            Feature::Webhook => vec![from(self.overlay_end("node1"))],
            Feature::PublicClients(count) => hosts(count).map(|it| from(outside(it, &[]))).collect(),
            Feature::ManagedApiServer => vec![to(outside([172, 20, 0, day], &[]), 443)],
            Feature::ManagedDatabase => vec![to(outside([172, 21, 0, day], &[]), 5432)],
            Feature::ScrapedNodes => {
                nodes.map(|node| to(Party::Node(node.name.clone(), node.addresses[0]), 9100)).collect()
            }
        }
    }

    /// Returns a node with its address in the pods' range.
    fn overlay_end(&self, node: &str) -> Party {
        Party::Node(node.to_owned(), self.state.nodes[node].addresses[1])
    }

    /// Returns whether the policies in [`Self::state`] allow a connection.
    pub(super) fn allows(&self, attempt: &Attempt) -> bool {
        let (source, destination) = (self.endpoint(&attempt.source), self.endpoint(&attempt.destination));
        let connection =
            Connection { source, destination, protocol: attempt.protocol.for_policies(), port: attempt.port };
        evaluate(&self.state, &connection).is_allowed()
    }

    fn endpoint<'b>(&'b self, party: &'b Party) -> Endpoint<'b> {
        match party {
            Party::Pod(pod) => Endpoint::from(&**pod),
            Party::Node(name, address) => {
                // A Node object does not list the address of a DNS cache.
                let node = self.state.nodes.get(name).filter(|node| node.addresses.contains(address));
                Endpoint { node, address: Some(*address), ..Endpoint::default() }
            }
            Party::Outside(address, names) => {
                Endpoint { address: Some(*address), names, ..Endpoint::default() }
            }
        }
    }
}

fn empty_cluster(platform: Platform, nodes: u8) -> ClusterState {
    let mut state = ClusterState::default();
    for number in 1..=nodes {
        let name = format!("node{number}");
        let addresses = vec![[172, 30, 0, number].into(), [10, 32 + number, 0, 1].into()];
        state.nodes.insert(name.clone(), Node { name, addresses, ..Node::default() });
    }
    if platform.is_kubernetes() {
        state.resolvers.insert(DNS_SERVICE.into());
    } else {
        state.container_ranges = Some([].into());
    }
    if let Platform::HostDns(address) = platform {
        state.resolvers.insert(address.into());
    }
    state
}

/// Returns the port of a workload. Several have the same, so that ports alone do not keep them apart.
fn port_of(workload: usize) -> u16 {
    [8080, 5432][workload % 2]
}

fn outside(address: [u8; 4], names: &[&str]) -> Party {
    Party::Outside(address.into(), names.iter().map(|name| name.parse().unwrap()).collect())
}
