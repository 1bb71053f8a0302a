//! The nodes, pods and policy of a run. This module acts as kubelet and as the operator.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use serde_json::json;

use super::schedule::{COLOURS, NODES};
use super::traffic::{GUARDED_PORT, OPEN_PORT, Traffic};
use crate::api_server::ApiServer;
use crate::disk::Disk;
use crate::probe::PORT;
use crate::{AgentOptions, Host, Lab, Pod, eventually};

const SECRET: &str = "Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u";
/// The namespace that the lab names in CNI_ARGS.
const NAMESPACE: &str = "lab";

pub(super) struct Cluster<'a> {
    pub(super) lab: &'a Lab,
    pub(super) nodes: Vec<Node>,
    pub(super) traffic: Traffic,
    api: ApiServer,
    policy_changes: usize,
    created_pods: usize,
}

pub(super) struct Node {
    pub(super) host: Arc<Host>,
    pub(super) disk: Disk,
    pub(super) pods: Vec<Pod>,
    /// Deleted pods whose DEL has not succeeded yet.
    pub(super) terminating: Vec<Pod>,
}

impl Node {
    /// Returns whether the agent encrypts. Those with even addresses do, so the mesh uses both sleeve and fastdp.
    pub(super) fn is_encrypting(&self) -> bool {
        self.host.address().octets()[3].is_multiple_of(2)
    }

    /// Returns whether the node has power.
    pub(super) fn is_on(&self) -> bool {
        self.host.ns().is_ok()
    }
}

/// Returns the label `colour` of a pod, with which its name starts.
pub(super) fn colour(pod: &Pod) -> &str {
    pod.name().split('-').next().unwrap_or_default()
}

impl<'a> Cluster<'a> {
    /// Starts the nodes and their pods.
    pub(super) fn start(lab: &'a Lab) -> Result<Self> {
        let (api, traffic) = (ApiServer::start(lab)?, Traffic::start());
        api.put("namespaces", json!({ "metadata": { "name": NAMESPACE } }));
        let mut cluster = Self { lab, nodes: Vec::new(), traffic, api, policy_changes: 0, created_pods: 0 };
        cluster.change_policy();
        cluster.nodes = (0..NODES).map(|_| cluster.start_node()).collect::<Result<_>>()?;
        cluster.recover()?;
        Ok(cluster)
    }

    /// Returns the running pods of all nodes.
    pub(super) fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.nodes.iter().flat_map(|node| &node.pods)
    }

    /// Returns the colour of the pods that may send to [`GUARDED_PORT`].
    pub(super) const fn admitted_colour(&self) -> &'static str {
        COLOURS[self.policy_changes % COLOURS.len()]
    }

    /// Admits the next colour.
    pub(super) fn change_policy(&mut self) {
        self.policy_changes += 1;
        let udp = |port| json!({ "protocol": "UDP", "port": port });
        let admitted = json!([{ "podSelector": { "matchLabels": { "colour": self.admitted_colour() } } }]);
        let ingress = json!([
            { "ports": [{ "port": PORT }, udp(OPEN_PORT)] },
            { "ports": [udp(GUARDED_PORT)], "from": admitted },
        ]);
        let spec = json!({ "podSelector": {}, "policyTypes": ["Ingress"], "ingress": ingress });
        let metadata = json!({ "namespace": NAMESPACE, "name": "ports" });
        self.api.put("networkpolicies", json!({ "metadata": metadata, "spec": spec }));
    }

    /// Replaces the nodes without power, and starts the missing pods.
    pub(super) fn recover(&mut self) -> Result<()> {
        for position in 0..NODES {
            if !self.nodes[position].is_on() {
                let new = self.start_node()?;
                let old = std::mem::replace(&mut self.nodes[position], new).host;
                eventually(&format!("{} is removed", old.name()), || {
                    self.nodes[0].host.weave(&["rmpeer", "--yes", old.name()])
                })?;
            }
            self.nodes[position].host.wait_ready()?;
            eventually("the node has its pods", || self.sync_pods(position))?;
        }
        Ok(())
    }

    /// Marks the pods of a node that `is_deleted` selects as terminating.
    pub(super) fn delete_pods(&mut self, position: usize, is_deleted: impl Fn(&Pod) -> bool) {
        let node = &mut self.nodes[position];
        for pod in node.pods.extract_if(.., |pod| is_deleted(pod)) {
            self.traffic.remove(&pod);
            node.terminating.push(pod);
        }
    }

    /// Detaches the terminating pods of a node.
    pub(super) fn detach_terminating(&mut self, position: usize) -> Result<()> {
        let node = &mut self.nodes[position];
        while let Some(pod) = node.terminating.last() {
            pod.call(&node.host, "DEL")?;
            self.api.delete("pods", pod.name());
            node.terminating.pop();
        }
        Ok(())
    }

    /// Detaches the terminating pods of a node, and starts one of each missing colour.
    pub(super) fn sync_pods(&mut self, position: usize) -> Result<()> {
        self.detach_terminating(position)?;
        for wanted in COLOURS {
            if !self.nodes[position].pods.iter().any(|pod| colour(pod) == wanted) {
                self.start_pod(position, wanted)?;
            }
        }
        Ok(())
    }

    /// Switches a node off, and deletes its objects.
    pub(super) fn destroy_node(&mut self, position: usize) -> Result<()> {
        self.delete_pods(position, |_| true);
        let node = &mut self.nodes[position];
        node.host.power_off()?;
        for pod in node.terminating.drain(..) {
            self.api.delete("pods", pod.name());
        }
        self.api.delete("nodes", node.host.name());
        Ok(())
    }

    fn start_node(&self) -> Result<Node> {
        let host = self.lab.host(&format!("node{}", self.lab.hosts().len()))?;
        let disk = Disk::mount(host.data_dir())?;
        let node = Node { host, disk, pods: Vec::new(), terminating: Vec::new() };
        let mut options = AgentOptions::default().secret(SECRET);
        options.flags = self.api.add_node(&node.host)?;
        options.flags.push(format!("--encrypt={}", node.is_encrypting()));
        node.host.launch(&options)?;
        Ok(node)
    }

    fn start_pod(&mut self, position: usize, colour: &str) -> Result<()> {
        self.created_pods += 1;
        let node = &mut self.nodes[position];
        let name = format!("{colour}-{}-{}", self.created_pods, node.host.name());
        let mut object = json!({
            "metadata": { "namespace": NAMESPACE, "name": name, "labels": { "colour": colour } },
            "spec": { "nodeName": node.host.name(), "containers": [] },
        });
        self.api.put("pods", object.clone());
        let attached = node.host.pod(&name).inspect_err(|_| self.api.delete("pods", &name));
        let pod = attached.with_context(|| format!("starting {name}"))?;
        object["status"] = json!({ "podIP": pod.address() });
        self.api.put("pods", object);
        self.traffic.add(&pod)?;
        node.pods.push(pod);
        Ok(())
    }
}
