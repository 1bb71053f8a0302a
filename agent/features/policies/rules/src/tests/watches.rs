//! Simulates an agent that watches only the pods that its rules can select, next to one that watches all pods.
//!
//! The *narrow* agent may deny what the *full* one allows while a list is missing, but never the opposite. It fails
//! if it misses the announcement of a reused address, so agents watch all pods (docs/adr/0039-every-agent-watches-all-pods.md).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::cluster::{nine_pods, pod, restrict, rule};
use crate::{
    Action, Change, ClusterState, Compiler, Direction, ObjectName, Packet, Peer, Pod, PortMatch, Protocol,
    Rule, Selector, Update,
};

const NAMESPACES: [&str; 3] = ["x", "y", "z"];
const LABELS: [&str; 3] = ["a", "b", "c"];
const OWN_NODE: &str = "node1";
const OTHER_NODE: &str = "node2";
const POD_CIDR: &str = "10.32.0.0/24";
/// Steps select a pod by a number below this. The namespace follows from the number, and all policies apply to `x`.
const PODS: usize = 6;

/// A cluster with eight policies. The ClusterNetworkPolicies sort first.
static POLICIES: LazyLock<ClusterState> = LazyLock::new(|| {
    let mut cluster = nine_pods();
    let (y, z, a) = ("{matchLabels: {ns: y}}", "{matchLabels: {ns: z}}", "{matchLabels: {pod: a}}");
    for spec in [
        format!("{{ingress: [{{from: [{{namespaceSelector: {y}}}]}}]}}"),
        format!("{{podSelector: {a}, ingress: [{{from: [{{podSelector: {{}}}}], ports: [{{port: web}}]}}]}}"),
        format!(
            "{{policyTypes: [Egress], egress: [{{to: [{{namespaceSelector: {{}}, podSelector: {a}}}]}}]}}"
        ),
        format!(
            "{{podSelector: {a}, policyTypes: [Egress], egress: [{{ports: [{{port: dns, protocol: UDP}}]}}]}}"
        ),
    ] {
        assert_eq!(restrict(&mut cluster, &spec), []);
    }
    let named = "protocols: [{destinationNamedPort: dns}]";
    for (tier, priority, rules) in [
        ("Admin", 1, format!("egress: [{{action: Deny, to: [{{namespaces: {z}}}], {named}}}]")),
        (
            "Admin",
            2,
            format!(
                "ingress: [{{action: Pass, from: [{{namespaces: {y}}}]}}, {{action: Accept, from: [{{namespaces: {z}}}]}}]"
            ),
        ),
        (
            "Admin",
            3,
            format!(
                "ingress: [{{action: Deny, from: [{{pods: {{namespaceSelector: {{}}, podSelector: {a}}}}}]}}]"
            ),
        ),
        ("Baseline", 1, format!("ingress: [{{action: Deny, from: [{{namespaces: {y}}}]}}]")),
    ] {
        assert_eq!(rule(&mut cluster, tier, priority, &rules), []);
    }
    cluster
});

#[derive(Debug, Clone)]
enum Step {
    /// Creates a pod, attaches it, and reports its address.
    Start {
        pod: usize,
        label: usize,
        is_local: bool,
        is_announced: bool,
    },
    /// Like `Start`, but the kubelet does not report the address yet.
    StartUnreported {
        pod: usize,
        label: usize,
        is_local: bool,
        is_announced: bool,
    },
    Report(usize),
    Relabel {
        pod: usize,
        label: usize,
    },
    Terminate(usize),
    /// Removes a pod's sandbox, and frees its address. The object stays.
    Detach(usize),
    /// Removes the sandbox and the object.
    Delete(usize),
    RelabelNamespace {
        namespace: usize,
        label: usize,
    },
    /// Puts those of [`POLICIES`] in force whose bits are set.
    SetPolicies(u8),
    /// Both agents lose the API server, or reach it again.
    ToggleOutage,
    /// One of the narrow agent's missing lists arrives.
    List(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Addresses {
    /// A new pod gets the lowest free address.
    Reused,
    Unique,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Watch {
    Namespace(String),
    /// The pods with these labels in all namespaces.
    Labels(Selector),
}

impl Watch {
    fn has(&self, pod: &Pod) -> bool {
        match self {
            Self::Namespace(name) => *name == *pod.namespace,
            Self::Labels(selector) => selector.matches(|key| pod.labels.get(key)),
        }
    }
}

#[derive(Debug, PartialEq)]
enum Difference {
    /// Only the narrow agent allows this packet.
    Leak(Packet),
    /// Only the narrow agent denies it, although all its lists have arrived.
    Denial(Packet),
}

struct Simulation {
    addresses: Addresses,
    /// The objects of the API server.
    api: ClusterState,
    is_outage: bool,
    names: [Option<ObjectName>; PODS],
    created: u32,
    sandboxes: BTreeMap<Ipv4Addr, ObjectName>,
    full: Compiler,
    narrow: Compiler,
    /// The narrow agent's watches whose lists have arrived.
    listed: BTreeSet<Watch>,
    /// The last announcement of each address. The narrow agent forgets none, which is more than it could afford.
    announced: BTreeMap<Ipv4Addr, ObjectName>,
}

impl Simulation {
    fn new(addresses: Addresses) -> Self {
        let api = ClusterState { namespaces: nine_pods().namespaces, ..ClusterState::default() };
        Self {
            addresses,
            full: Compiler::new(api.clone()),
            narrow: Compiler::new(api.clone()),
            api,
            is_outage: false,
            names: Default::default(),
            created: 0,
            sandboxes: BTreeMap::new(),
            listed: BTreeSet::new(),
            announced: BTreeMap::new(),
        }
    }

    /// Compares the agents after each step.
    fn run(mut self, steps: &[Step]) -> Vec<Difference> {
        let mut differences = Vec::new();
        for step in steps {
            self.apply(step);
            self.deliver();
            let is_complete = !self.is_outage && self.missing_lists().is_empty();
            for packet in self.packets() {
                match [&mut self.full, &mut self.narrow].map(|agent| agent.compile().allows(&packet)) {
                    [false, true] => differences.push(Difference::Leak(packet)),
                    [true, false] if is_complete => differences.push(Difference::Denial(packet)),
                    _ => {}
                }
            }
        }
        differences
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Start { pod, label, is_local, is_announced } => {
                self.apply(&Step::StartUnreported { pod, label, is_local, is_announced });
                self.apply(&Step::Report(pod));
            }
            Step::StartUnreported { pod, label, is_local, is_announced } => {
                self.apply(&Step::Delete(pod));
                let name = self.create(pod, label, if is_local { OWN_NODE } else { OTHER_NODE });
                let address = self.next_address();
                self.sandboxes.insert(address, name.clone());
                if is_announced && !is_local {
                    self.full.announce(address, name.clone());
                    self.announced.insert(address, name);
                }
            }
            Step::Report(pod) => {
                let own = self.sandboxes.iter().find(|(_, name)| self.names[pod].as_ref() == Some(name));
                if let Some((&address, _)) = own {
                    self.edit(pod, |pod| pod.addresses = [address.into()].into());
                }
            }
            Step::Relabel { pod, label } => self.edit(pod, |pod| pod.labels.insert("pod", LABELS[label])),
            Step::Terminate(pod) => self.edit(pod, |pod| pod.terminating = true),
            Step::Detach(pod) => self.sandboxes.retain(|_, name| self.names[pod].as_ref() != Some(name)),
            Step::Delete(pod) => {
                self.apply(&Step::Detach(pod));
                self.api.pods.retain(|name, _| self.names[pod].as_ref() != Some(name));
            }
            Step::RelabelNamespace { namespace, label } => {
                self.api.namespaces.get_mut(NAMESPACES[namespace]).unwrap().insert("ns", NAMESPACES[label]);
            }
            Step::SetPolicies(bits) => {
                let policies = (0..).zip(&POLICIES.policies).filter(|(bit, _)| bits & (1 << bit) != 0);
                self.api.policies =
                    policies.map(|(_, (name, policy))| (name.clone(), policy.clone())).collect();
            }
            Step::ToggleOutage => {
                self.is_outage = !self.is_outage;
                if !self.is_outage {
                    self.listed.clear();
                }
            }
            Step::List(index) => {
                let missing = self.missing_lists();
                if !self.is_outage && !missing.is_empty() {
                    self.listed.insert(missing[index % missing.len()].clone());
                }
            }
        }
    }

    fn create(&mut self, number: usize, label: usize, node: &str) -> ObjectName {
        self.created += 1;
        let template = pod(NAMESPACES[number % NAMESPACES.len()], LABELS[label], "0.0.0.0");
        let name = format!("pod{}", self.created).into();
        let new = Pod {
            name,
            node: node.into(),
            created: self.created,
            has_sandbox_time: true,
            addresses: smallvec::SmallVec::new(),
            ..template
        };
        let name = new.object_name();
        self.api.pods.insert(name.clone(), new.into());
        self.names[number] = Some(name.clone());
        name
    }

    fn edit(&mut self, number: usize, edit: impl FnOnce(&mut Pod)) {
        if let Some(pod) = self.names[number].as_ref().and_then(|name| self.api.pods.get_mut(name)) {
            edit(Arc::make_mut(pod));
        }
    }

    fn next_address(&self) -> Ipv4Addr {
        let first = if self.addresses == Addresses::Reused { 1 } else { self.created as u8 };
        let mut addresses = (first..).map(|last| Ipv4Addr::new(10, 32, 0, last));
        addresses.find(|address| !self.sandboxes.contains_key(address)).unwrap()
    }

    /// Passes the attached pods to both agents, and the objects that each one watches.
    fn deliver(&mut self) {
        let mut attached = self.sandboxes.clone();
        attached.retain(|_, name| &*self.api.pods[name].node == OWN_NODE);
        self.full.set_attached(attached.clone());
        self.narrow.set_attached(attached);

        if !self.is_outage {
            send(&mut self.full, &self.api, |_| true);
            // The first round brings the node's own pods and the policies, which decide on the watches.
            for _ in 0..2 {
                let is_watched =
                    |pod: &Pod| &*pod.node == OWN_NODE || self.listed.iter().any(|it| it.has(pod));
                send(&mut self.narrow, &self.api, is_watched);
                self.listed = &self.listed & &needed_watches(self.narrow.cluster());
            }
        }

        for (&address, name) in &self.announced {
            self.narrow.announce(address, name.clone());
        }
        if self.missing_lists().is_empty() {
            self.narrow.update(Change::ContainerRanges(None));
        } else {
            self.fail_closed();
        }
    }

    /// Lets each Deny and Pass rule of the narrow agent deny all ports of unknown pods, whose port names are unknown too.
    fn fail_closed(&mut self) {
        self.narrow.update(Change::ContainerRanges(Some([POD_CIDR.parse().unwrap()].into())));
        let mut policies = self.narrow.cluster().policies.clone();
        let rules = policies.values_mut().flat_map(|policy| policy.egress.iter_mut().flatten());
        rules.filter(|rule| rule.action == Action::Deny).for_each(|rule| rule.ports = None);
        self.narrow.update(Change::ClusterNetworkPolicies(Update::All(policies)));
    }

    fn missing_lists(&self) -> Vec<Watch> {
        needed_watches(self.narrow.cluster()).difference(&self.listed).cloned().collect()
    }

    /// Returns packets between all running pods.
    fn packets(&self) -> Vec<Packet> {
        let mut packets = Vec::new();
        for source in self.sandboxes.keys().map(|&address| address.into()) {
            for destination in self.sandboxes.keys().map(|&address| address.into()) {
                for (protocol, port) in [(Protocol::Tcp, 80), (Protocol::Udp, 53), (Protocol::Udp, 9)] {
                    packets.push(Packet { source, destination, protocol, port });
                }
            }
        }
        packets
    }
}

/// Sends an agent what has changed in the API server, as watches would.
fn send(agent: &mut Compiler, api: &ClusterState, is_watched: impl Fn(&Pod) -> bool) {
    let names: BTreeSet<_> = agent.cluster().pods.keys().chain(api.pods.keys()).cloned().collect();
    for name in names {
        let pod = api.pods.get(&name).filter(|pod| is_watched(pod)).cloned();
        agent.update(Change::Pods(Update::One(name, pod)));
    }
    agent.update(Change::Namespaces(Update::All(api.namespaces.clone())));
    agent.update(Change::NetworkPolicies(Update::All(api.policies.clone())));
    agent.update(Change::ClusterNetworkPolicies(Update::All(api.policies.clone())));
}

/// Returns the watches for all pods that the rules of the node's pods can select.
fn needed_watches(cluster: &ClusterState) -> BTreeSet<Watch> {
    let mut watches = BTreeSet::new();
    for pod in cluster.pods.values().filter(|pod| &*pod.node == OWN_NODE) {
        for direction in [Direction::Ingress, Direction::Egress] {
            for policy in cluster.policies_of(pod, direction) {
                let rules = policy.rules(direction).unwrap_or_default();
                watches.extend(rules.iter().flat_map(|rule| rule_watches(cluster, rule, direction)));
            }
        }
    }
    watches
}

fn rule_watches(cluster: &ClusterState, rule: &Rule, direction: Direction) -> Vec<Watch> {
    let has_names = rule.ports.iter().flatten().any(|port| matches!(port, PortMatch::Name { .. }));
    let has_blocks =
        rule.peers.as_ref().is_none_or(|peers| peers.iter().any(|it| matches!(it, Peer::Block(_))));
    // Any pod may give this name to one of its ports.
    if direction == Direction::Egress && has_names && has_blocks {
        return vec![Watch::Labels(Selector::default())];
    }

    let mut watches = Vec::new();
    for peer in rule.peers.iter().flatten() {
        let Peer::Pods(selector) = peer else { continue };
        if selector.namespaces == Selector::default() {
            watches.push(Watch::Labels(selector.pods.clone()));
        } else {
            let selected =
                NAMESPACES.iter().filter(|name| cluster.selects_namespace(&selector.namespaces, name));
            watches.extend(selected.map(|&name| Watch::Namespace(name.to_owned())));
        }
    }
    watches
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (pod, three) = (|| 0..PODS, || 0..3usize);
    let policies = || any::<(u8, u8)>().prop_map(|(one, other)| Step::SetPolicies(one & other));
    let start = (pod(), three(), any::<bool>(), any::<bool>(), prop::bool::weighted(0.2));
    let step = prop_oneof![
        8 => start.prop_map(|(pod, label, is_local, is_announced, is_late)| if is_late {
            Step::StartUnreported { pod, label, is_local, is_announced }
        } else {
            Step::Start { pod, label, is_local, is_announced }
        }),
        2 => pod().prop_map(Step::Report),
        2 => (pod(), three()).prop_map(|(pod, label)| Step::Relabel { pod, label }),
        1 => pod().prop_map(Step::Terminate),
        3 => pod().prop_map(Step::Detach),
        1 => pod().prop_map(Step::Delete),
        1 => (three(), three()).prop_map(|(namespace, label)| Step::RelabelNamespace { namespace, label }),
        2 => policies(),
        1 => Just(Step::ToggleOutage),
        6 => three().prop_map(Step::List),
    ];
    prop::collection::vec(step, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn narrow_watches_suffice_if_no_address_is_reused(steps in steps()) {
        prop_assert_eq!(Simulation::new(Addresses::Unique).run(&steps), []);
    }
}

#[test]
fn random_churn_with_reused_addresses_finds_a_leak() {
    let (mut runner, steps) = (TestRunner::deterministic(), steps());
    let mut differences = (0..2000).flat_map(|_| {
        Simulation::new(Addresses::Reused).run(&steps.new_tree(&mut runner).unwrap().current())
    });
    assert!(differences.any(|difference| matches!(difference, Difference::Leak(_))));
}

/// The narrow agent gets the same inputs whether the last pod starts or not. So it cannot deny that pod without also
/// denying the former holder of the address while that one still runs.
#[test]
fn address_that_is_reused_in_an_unwatched_namespace_leaks() {
    let start = |pod, is_local| Step::Start { pod, label: 0, is_local, is_announced: false };
    let admits_y = Step::SetPolicies(1 << 4);
    let steps = [admits_y, start(0, true), start(1, false), Step::List(0), Step::Detach(1), start(2, false)];
    let differences = Simulation::new(Addresses::Reused).run(&steps);
    let (source, destination) = ([10, 32, 0, 2].into(), [10, 32, 0, 1].into());
    let packet = Packet { source, destination, protocol: Protocol::Tcp, port: 80 };
    assert_eq!(differences.first(), Some(&Difference::Leak(packet)));
}
