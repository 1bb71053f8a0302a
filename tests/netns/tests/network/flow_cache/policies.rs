//! Network policies stay in charge of cached flows.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use serde_json::json;
use weave_netns::api_server::ApiServer;
use weave_netns::probe::Server;
use weave_netns::rng::SeededRng;
use weave_netns::wait::within;
use weave_policy::{ClusterState, Connection, Policy, Protocol, evaluate};

use super::*;

const COLOURS: [&str; 3] = ["red", "green", "blue"];
const PODS: usize = 4;
const ROUNDS: usize = 16;
/// Time limit for a change. It is shorter than a permit, so the leases must end by themselves.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);

/// Two nodes, their pods, and a flow from each pod to each other.
struct Cluster {
    api: ApiServer,
    hosts: [Arc<Host>; 2],
    flows: BTreeMap<(usize, usize), Flow>,
    pods: BTreeMap<usize, (Pod, Server)>,
    /// What the API server has, for the evaluator.
    state: ClusterState,
}

impl Cluster {
    fn start(lab: &Lab) -> Result<Self> {
        let (api, hosts) = (ApiServer::start(lab)?, [lab.host("a")?, lab.host("b")?]);
        for host in &hosts {
            let options = AgentOptions { flags: api.add_node(host)?, ..AgentOptions::default() };
            host.launch(&options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"))?;
            host.wait_ready()?;
            host.ns()?.nft(COUNTERS)?;
        }
        Ok(Self { api, hosts, flows: BTreeMap::new(), pods: BTreeMap::new(), state: ClusterState::default() })
    }

    /// Ends flows side by side, because each waits a second for its last echoes.
    fn end_flows(&mut self, ends: impl Fn((usize, usize)) -> bool) {
        let ended: Vec<_> = self.flows.keys().copied().filter(|&it| ends(it)).collect();
        std::thread::scope(|scope| {
            for flow in ended.iter().filter_map(|it| self.flows.remove(it)) {
                scope.spawn(|| drop(flow));
            }
        });
    }

    /// Starts the pod at a place. It gets the address of the one that is there, and the flows to that address continue.
    fn replace_pod(&mut self, place: usize, name: &str, colour: &str) -> Result<()> {
        self.end_flows(|(from, _)| from == place);
        let (host, mut arguments) = (&self.hosts[place % 2], String::new());
        if let Some((old, _)) = self.pods.remove(&place) {
            arguments = format!(";IP={}", old.address());
            self.api.delete("pods", old.name());
            old.detach(host)?;
        }
        let mut object = json!({
            "metadata": { "namespace": "lab", "name": name, "labels": { "colour": colour } },
            "spec": { "nodeName": host.name(), "containers": [] },
        });
        self.api.put("pods", object.clone());
        let pod = Pod::attach_with(host, host.bare_pod(name)?, name, &arguments)?;
        object["status"] =
            json!({ "podIPs": pod.addresses().iter().map(|ip| json!({ "ip": ip })).collect::<Vec<_>>() });
        self.api.put("pods", object);
        let (labels, addresses) = ([("colour", colour.to_owned())].into(), [pod.ip()].into());
        let model = weave_policy::Pod {
            namespace: "lab".into(),
            name: name.into(),
            labels,
            addresses,
            ..Default::default()
        };
        self.state.pods.insert(model.object_name(), model.into());
        let server = pod.serve()?;
        for (&other, (peer, _)) in &self.pods {
            self.flows.insert((place, other), Flow::udp(pod.ns(), peer.service(), 3 * INTERVAL)?);
            if let Entry::Vacant(entry) = self.flows.entry((other, place)) {
                entry.insert(Flow::udp(peer.ns(), pod.service(), 3 * INTERVAL)?);
            }
        }
        self.pods.insert(place, (pod, server));
        Ok(())
    }

    /// Replaces the policy for one direction. The pods of one colour may then talk only with those of another.
    fn restrict(&mut self, is_ingress: bool, [subject, peer]: [&str; 2]) -> Result<()> {
        let (direction, side) = if is_ingress { ("Ingress", "from") } else { ("Egress", "to") };
        let (name, selector) =
            (direction.to_lowercase(), |colour| json!({ "matchLabels": { "colour": colour } }));
        let rules = json!([{ side: [{ "podSelector": selector(peer) }] }]);
        let object = json!({
            "metadata": { "namespace": "lab", "name": name },
            "spec": { "podSelector": selector(subject), "policyTypes": [direction], &name: rules },
        });
        let (policy, _) = Policy::from_network_policy(&serde_json::from_value(object.clone())?);
        self.state.policies.insert(policy.object_name(), policy);
        self.api.put("networkpolicies", object);
        Ok(())
    }

    fn is_allowed(&self, (from, to): (usize, usize)) -> Result<bool> {
        let endpoint = |place| {
            let name = weave_policy::ObjectName::new("lab", self.pods[&place].0.name());
            self.state.pods.get(&name).map(|pod| weave_policy::Endpoint::from(&**pod)).context("no such pod")
        };
        let connection = Connection {
            source: endpoint(from)?,
            destination: endpoint(to)?,
            protocol: Protocol::Udp,
            port: PORT,
        };
        Ok(evaluate(&self.state, &connection).is_allowed())
    }

    /// Checks that exactly the allowed flows have echoes for a while.
    fn check_flows(&self) -> Result<()> {
        let before: Vec<u64> = self.flows.values().map(Flow::echoes).collect();
        pause(Duration::from_millis(500));
        for ((&ends, flow), before) in self.flows.iter().zip(before) {
            let (echoes, is_allowed) = (flow.echoes() - before, self.is_allowed(ends)?);
            ensure!((echoes > 0) == is_allowed, "{ends:?} has {echoes} echoes; allowed: {is_allowed}");
        }
        Ok(())
    }
}

in_both_families!(
    long_timed_cached_flows_agree_with_the_evaluator_after_random_changes,
    ignore = "needs root: make test STAGE=long"
);
fn long_timed_cached_flows_agree_with_the_evaluator_after_random_changes(family: Family) {
    family.run_in_lab(|lab| {
        let (mut cluster, mut rng) = (Cluster::start(lab)?, SeededRng::from_settings(lab.settings(), 1));
        let mut below = |bound: usize| rng.below(bound as u64) as usize;
        for place in 0..PODS {
            cluster.replace_pod(place, &format!("first{place}"), COLOURS[place % COLOURS.len()])?;
        }
        for round in 0..ROUNDS {
            let colours = [COLOURS[below(COLOURS.len())], COLOURS[below(COLOURS.len())]];
            match below(4) {
                0 => cluster.replace_pod(below(PODS), &format!("later{round}"), colours[0])?,
                kind => cluster.restrict(kind > 1, colours)?,
            }
            within(CHANGE_TIMEOUT, &format!("round {round} is in force"), || cluster.check_flows())?;
        }
        let echoes: u64 = cluster.flows.values().map(Flow::echoes).sum();
        cluster.end_flows(|_| true);
        eventually("the nodes have cached these flows", || {
            for host in &cluster.hosts {
                let cache = cache_status(host)?;
                ensure!(cache["packets"].as_u64() > Some(echoes / 4), "{cache} with {echoes} echoes");
            }
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_that_gets_the_address_of_a_cached_flow_has_its_own_policy() {
    run_in_lab(|lab| {
        let mut cluster = Cluster::start(lab)?;
        cluster.replace_pod(0, "far", "red")?;
        cluster.replace_pod(3, "near", "red")?;
        cluster.replace_pod(1, "open", "green")?;
        cluster.restrict(true, ["blue", "green"])?;
        cluster.end_flows(|(_, to)| to != 1);
        wait_cached(&cluster.hosts[1], &cluster.flows[&(0, 1)])?;
        cluster.replace_pod(1, "isolated", "blue")?;
        cluster.end_flows(|(from, _)| from == 1);
        cluster.check_flows()?;
        // No server listens in the first moments of the pod, so the kernel counts what arrives then.
        let counters = cluster.pods[&1].0.ns().run("nstat -as UdpNoPorts")?;
        ensure!(!counters.contains("UdpNoPorts"), "{counters}");
        cluster.restrict(true, ["blue", "red"])?;
        eventually("the flows reach the new pod", || cluster.check_flows())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_forbidden_connection_ends_within_a_second() {
    run_in_lab(|lab| {
        let mut cluster = Cluster::start(lab)?;
        cluster.replace_pod(0, "client", "red")?;
        cluster.replace_pod(1, "server", "green")?;
        cluster.end_flows(|_| true);
        for is_ingress in [true, false] {
            let colours = |peer| if is_ingress { ["green", peer] } else { ["red", peer] };
            cluster.restrict(is_ingress, colours(if is_ingress { "red" } else { "green" }))?;
            let (client, server) = (cluster.pods[&0].0.ns(), cluster.pods[&1].0.service());
            let flow = eventually("the pods connect", || Flow::tcp(client, server, INTERVAL))?;
            cluster.hosts.iter().try_for_each(|host| wait_cached(host, &flow))?;
            cluster.restrict(is_ingress, colours("blue"))?;
            pause(Duration::from_secs(1));
            let before = flow.echoes();
            pause(Duration::from_millis(300));
            ensure!(flow.echoes() == before, "the connection continues");
            cluster.restrict(is_ingress, colours(if is_ingress { "red" } else { "green" }))?;
            flow.wait_echoes(1)?;
        }
        Ok(())
    });
}
