//! The Nodes as the agent sees them: their needed parts, queries over all of them, and requests for one.
//!
//! Each agent writes the name of its peer into an annotation of its own Node before the peer can own
//! addresses. The Node then *names* the peer, and the peer is *registered*. Once the peer is a confirmed
//! member ([`super::membership`]), the agent also writes its universe. Together with the name, the agent
//! writes the whole public key, of which the name is a short hash. The *universe* is the ID that all peers
//! with the same initial allocation of addresses share ([`super::universe`]).
//!
//! If a Node is deleted, its peer is no longer registered. If a Node's disk is wiped, the Node names a new
//! peer. There is no separate list that could differ from the Nodes, and no object that all agents write to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::Value;
use weave_ipam::reclaim::{RegisteredNode, RegisteredNodes};
use weave_policy::OVERLAY_ANNOTATION as OVERLAY;
use weave_policy::v1;
use weave_proto::peer::UniverseId;
use weave_proto::{Cidr, PeerKey, PeerName};
use weave_reporting::notes::ProblemKind;
use weave_topology::Target;

use super::api::{self, ApiError};
use super::condition::{NETWORK_UNAVAILABLE, WEAVE_READY};

/// Annotation with the name of a Node's peer.
pub(super) const PEER: &str = "weave-net/peer";
/// Annotation with the public key of a Node's peer, in hexadecimal.
pub(super) const KEY: &str = "weave-net/key";
/// Annotation with the universe of a Node's peer.
pub(super) const UNIVERSE: &str = "weave-net/universe";
/// Annotation of a Node whose agent encrypts all packets. Its value is `true`.
pub(super) const ENCRYPT: &str = "weave-net/encrypt";

/// The parts of a Node that the agent uses. A whole Node has about 16 kB.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Node {
    /// The first IPv4 InternalIP, otherwise the first IPv4 ExternalIP. A Node without IPv4 has the first of
    /// IPv6, in that order.
    pub(super) address: Option<IpAddr>,
    pub(super) peer: Option<PeerName>,
    pub(super) key: Option<PeerKey>,
    pub(super) universe: Option<String>,
    /// The Node's address in the pod network.
    pub(super) overlay: Option<IpAddr>,
    pub(super) encrypts: bool,
    pub(super) kubelet: KubeletState,
    pub(super) network: NetworkState,
    /// The kubelet reports that the container runtime has no usable network configuration.
    pub(super) lacks_cni_network: bool,
    /// The Node's parts of the cluster's pod CIDRs. The addresses of its pods need not be in them.
    pub(super) pod_cidrs: Vec<Cidr>,
    /// `None` if no agent has written the condition yet.
    pub(super) weave_ready: Option<WeaveReady>,
    /// The parts that network policies select.
    pub(super) selectable: weave_policy::Node,
}

/// What the Node's condition `Ready` says about its kubelet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum KubeletState {
    /// The condition does not exist yet.
    #[default]
    NeverReported,
    /// The kubelet reports the condition, as true or false.
    Running,
    /// The reports have ended, so Kubernetes has made the condition unknown.
    Silent,
}

/// What the Node's condition `NetworkUnavailable` says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum NetworkState {
    /// The condition does not exist, or is neither true nor false.
    #[default]
    Unknown,
    Available,
    Unavailable,
}

/// The Node's condition `WeaveReady`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WeaveReady {
    /// Whether new pods get a working network. Agents never write the status `Unknown`.
    pub(super) is_true: bool,
    pub(super) reason: String,
}

pub(super) type Nodes = BTreeMap<String, Node>;

impl Node {
    /// Returns true if the Node names this peer as a confirmed member of a universe.
    pub(super) fn names_member(&self, peer: PeerName) -> bool {
        self.peer == Some(peer) && self.universe.is_some()
    }

    /// Returns whether the condition `WeaveReady` is true. That of a silent Node is outdated.
    pub(super) fn is_weave_ready(&self) -> bool {
        self.kubelet != KubeletState::Silent && self.weave_ready.as_ref().is_some_and(|ready| ready.is_true)
    }

    /// Returns whether the condition `WeaveReady` has the reason of this kind.
    pub(super) fn reports(&self, kind: ProblemKind) -> bool {
        self.weave_ready.as_ref().is_some_and(|ready| kind.node_reason() == Some(ready.reason.as_str()))
    }
}

impl From<v1::Node> for Node {
    fn from(node: v1::Node) -> Self {
        let selectable = weave_policy::Node::from(&node);
        let status = node.status.unwrap_or_default();
        let address = preferred_address(&status);
        let conditions = status.conditions.unwrap_or_default();
        let ready = conditions.iter().find(|condition| condition.type_ == "Ready");
        let unavailable = conditions.iter().find(|condition| condition.type_ == NETWORK_UNAVAILABLE);
        let weave_ready = conditions.iter().find(|condition| condition.type_ == WEAVE_READY);
        let kubelet = match ready {
            None => KubeletState::NeverReported,
            Some(ready) if ready.status == "Unknown" => KubeletState::Silent,
            Some(_) => KubeletState::Running,
        };
        let network = match unavailable.map(|condition| condition.status.as_str()) {
            Some("False") => NetworkState::Available,
            Some("True") => NetworkState::Unavailable,
            Some(_) | None => NetworkState::Unknown,
        };
        let ready_message = ready.and_then(|ready| ready.message.as_deref()).unwrap_or_default();

        let pod_cidrs = node.spec.and_then(|spec| spec.pod_cidrs).unwrap_or_default();
        let mut annotations = node.metadata.annotations.unwrap_or_default();
        // A malformed annotation counts as missing, so that the Node's agent writes it again.
        Self {
            address,
            peer: annotations.get(PEER).and_then(|name| name.parse().ok()),
            key: annotations.get(KEY).and_then(|text| parse_key(text)),
            universe: annotations.remove(UNIVERSE),
            overlay: annotations.get(OVERLAY).and_then(|address| address.parse().ok()),
            encrypts: annotations.contains_key(ENCRYPT),
            kubelet,
            network,
            // The kubelet gives this reason of the runtime only as a part of its message.
            lacks_cni_network: ready_message.contains("NetworkPluginNotReady"),
            pod_cidrs: pod_cidrs.iter().filter_map(|text| text.parse().ok()).collect(),
            weave_ready: weave_ready.map(|condition| WeaveReady {
                is_true: condition.status == "True",
                reason: condition.reason.clone().unwrap_or_default(),
            }),
            selectable,
        }
    }
}

/// Returns [`Node::address`].
fn preferred_address(status: &v1::NodeStatus) -> Option<IpAddr> {
    let mut candidates = Vec::new();
    for kind in ["InternalIP", "ExternalIP"] {
        let of_kind = status.addresses.iter().flatten().filter(|address| address.type_ == kind);
        candidates.extend(of_kind.filter_map(|address| address.address.parse::<IpAddr>().ok()));
    }
    candidates.into_iter().min_by_key(IpAddr::is_ipv6)
}

/// Reads one Node. The agents may list Nodes, but not get them.
pub(super) async fn fetch(client: &Client, name: &str) -> Result<Option<Node>, ApiError> {
    let nodes: Api<v1::Node> = Api::all(client.clone());
    let selection = ListParams::default().fields(&format!("metadata.name={name}"));
    Ok(api::request("read this Node", nodes.list(&selection)).await?.items.pop().map(Node::from))
}

/// Returns the annotation for a key.
pub(super) fn key_text(key: PeerKey) -> String {
    key.0.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse_key(text: &str) -> Option<PeerKey> {
    weave_proto::name::bytes_from_hex(text).map(PeerKey)
}

fn others<'a>(nodes: &'a Nodes, own: &str) -> impl Iterator<Item = (&'a String, &'a Node)> {
    nodes.iter().filter(move |(name, _)| name.as_str() != own)
}

/// Returns the addresses of the other Nodes' agents.
pub(super) fn targets(nodes: &Nodes, own: &str) -> BTreeSet<Target> {
    let own_address = nodes.get(own).and_then(|node| node.address);
    let addresses = others(nodes, own).filter_map(|(_, node)| node.address);
    // A stale Node may still have the address that this one has now.
    let addresses = addresses.filter(|address| Some(*address) != own_address);
    addresses.filter_map(|address| address.to_string().parse().ok()).collect()
}

/// Returns the peers that the Nodes name.
pub(super) fn registered(nodes: &Nodes) -> BTreeSet<PeerName> {
    nodes.values().filter_map(|node| node.peer).collect()
}

/// Returns the keys that the Nodes list.
pub(super) fn keys(nodes: &Nodes) -> BTreeSet<PeerKey> {
    nodes.values().filter_map(|node| node.key).collect()
}

/// Returns the Nodes that name a peer, except those whose peers are in another universe.
pub(super) fn in_mesh(nodes: &Nodes, universe: Option<UniverseId>) -> RegisteredNodes {
    let universe = universe.map(universe_name);
    let mut members = RegisteredNodes::new();
    for (name, node) in nodes {
        let Some(peer) = node.peer else { continue };
        if node.universe.is_none() || node.universe == universe {
            let is_running = node.kubelet == KubeletState::Running;
            members.insert(peer, RegisteredNode { name: name.clone(), is_running });
        }
    }
    members
}

/// Returns whether a member of the mesh encrypts all packets. Without `universe`, every Node counts.
pub(super) fn any_encrypts(nodes: &Nodes, universe: Option<UniverseId>) -> bool {
    let universe = universe.map(universe_name);
    nodes.values().any(|node| node.encrypts && (universe.is_none() || node.universe == universe))
}

/// Returns the annotation for a universe.
pub(super) fn universe_name(universe: UniverseId) -> String {
    format!("{:016x}", universe.0)
}

/// Returns the names of the other Nodes whose peers have a universe.
pub(super) fn in_a_universe(nodes: &Nodes, own: &str) -> BTreeSet<String> {
    others(nodes, own).filter(|(_, node)| node.universe.is_some()).map(|(name, _)| name.clone()).collect()
}

/// Returns the names of the other Nodes that name no peer.
pub(super) fn unregistered(nodes: &Nodes, own: &str) -> BTreeSet<String> {
    others(nodes, own).filter(|(_, node)| node.peer.is_none()).map(|(name, _)| name.clone()).collect()
}

/// Changes annotations or conditions of the own Node.
pub(super) async fn patch(client: &Client, own: &str, patch: &Value) -> Result<(), ApiError> {
    let nodes: Api<v1::Node> = Api::all(client.clone());
    // A strategic patch merges lists by their keys, so that it changes one condition and keeps the others.
    let patch = Patch::Strategic(patch);
    api::request("change this Node", nodes.patch_status(own, &PatchParams::default(), &patch)).await.map(drop)
}

#[cfg(test)]
pub(super) mod samples {
    use serde_json::json;

    use super::*;

    /// Returns one Node per word: `up`, `cut`, `failed` or `off`. Their names and peers count from 0.
    pub(crate) fn cluster(states: &str) -> Nodes {
        let node = |(number, state): (u8, &str)| {
            let (status, reason) = match state {
                "cut" => ("False", "WeaveCutOff"),
                "failed" => ("False", "WeaveAgentFailed"),
                _ => ("True", "WeaveIsUp"),
            };
            let ready = if state == "off" { "Unknown" } else { "True" };
            let document = json!({
                "metadata": { "annotations": { PEER: weave_status::samples::peer(number).to_string() } },
                "status": { "conditions": [
                    { "type": "Ready", "status": ready },
                    { "type": NETWORK_UNAVAILABLE, "status": "False" },
                    { "type": WEAVE_READY, "status": status, "reason": reason },
                ] },
            });
            (number.to_string(), Node::from(serde_json::from_value::<v1::Node>(document).unwrap()))
        };
        (0..).zip(states.split(' ')).map(node).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, addresses: &[(&str, &str)], peer: Option<&str>) -> (String, Node) {
        let addresses: Vec<_> =
            addresses.iter().map(|(kind, address)| json!({ "type": kind, "address": address })).collect();
        let mut document = json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": { "name": name, "annotations": { "other": "x" } },
            "status": { "addresses": addresses },
        });
        if let Some(peer) = peer {
            document["metadata"]["annotations"][PEER] = json!(peer);
        }
        (name.to_owned(), serde_json::from_value::<v1::Node>(document).unwrap().into())
    }

    fn texts(targets: BTreeSet<Target>) -> Vec<String> {
        targets.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn internal_ipv4_address_precedes_external_one() {
        let cases = [
            (
                vec![("Hostname", "n"), ("ExternalIP", "1.2.3.4"), ("InternalIP", "10.0.0.1")],
                Some("10.0.0.1"),
            ),
            (vec![("InternalIP", "fd00::1"), ("InternalIP", "10.0.0.2")], Some("10.0.0.2")),
            (vec![("InternalIP", "fd00::1"), ("ExternalIP", "1.2.3.4")], Some("1.2.3.4")),
            (vec![("ExternalIP", "2001:db8::1"), ("InternalIP", "fd00::1")], Some("fd00::1")),
            (vec![("Hostname", "10.0.0.9")], None),
            (vec![("InternalIP", "nonsense")], None),
            (vec![], None),
        ];
        for (addresses, expected) in cases {
            let (_, node) = node("n", &addresses, None);
            assert_eq!(node.address.map(|it| it.to_string()).as_deref(), expected, "{addresses:?}");
        }
    }

    #[test]
    fn targets_are_the_other_nodes_without_the_own_address() {
        let nodes = BTreeMap::from([
            node("a", &[("InternalIP", "10.0.0.1")], None),
            node("b", &[("InternalIP", "10.0.0.2")], None),
            node("stale", &[("InternalIP", "10.0.0.1")], None),
            node("six", &[("InternalIP", "fd00::3")], None),
            node("unknown", &[], None),
        ]);
        assert_eq!(texts(targets(&nodes, "a")), ["10.0.0.2", "fd00::3"]);
        assert_eq!(texts(targets(&nodes, "not listed yet")), ["10.0.0.1", "10.0.0.2", "fd00::3"]);
    }

    #[test]
    fn malformed_annotation_registers_no_peer() {
        let nodes = BTreeMap::from([
            node("a", &[], Some("7a:3f:00:00:00:01")),
            node("b", &[], Some("nonsense")),
            node("c", &[], None),
        ]);
        let names: Vec<_> = registered(&nodes).iter().map(ToString::to_string).collect();
        assert_eq!(names, ["7a:3f:00:00:00:01"]);
        assert_eq!(unregistered(&nodes, "c").into_iter().collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn only_whole_keys_are_read_from_nodes() {
        let listed = |text: String| {
            let document = json!({ "metadata": { "annotations": { KEY: text } } });
            let node = serde_json::from_value::<v1::Node>(document).unwrap().into();
            keys(&BTreeMap::from([("a".to_owned(), node)]))
        };
        let key = PeerKey(std::array::from_fn(|at| at as u8 * 8));
        assert_eq!(listed(key_text(key)), BTreeSet::from([key]));
        for text in [String::new(), "0".repeat(63), "0".repeat(66), "g".repeat(64), "€".repeat(22)] {
            assert_eq!(listed(text), BTreeSet::new());
        }
    }
}
