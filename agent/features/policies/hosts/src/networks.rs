//! Derives what separates the networks of containers, and warns where that is incomplete. It has no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_control_plane::NodeSnapshot;
use weave_policy::{Action, ClusterState, Direction, IpBlock, Labels, Peer, Rule, Separation, Withheld};
use weave_proto::containers::ContainerTable;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::networks::{Membership, Network, network_labels};
use weave_proto::{Cidr, PeerName};

use super::summary::first_of;
use weave_container_records::LocalContainer;
use weave_containers::LocalContainers;

/// The groups of multicast of both families, each as its first address and its prefix length.
const GROUPS: [(IpAddr, u8); 2] = [
    (IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    (IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// The containers of the mesh, at one moment.
pub(super) struct Containers<'a> {
    pub(super) local: &'a LocalContainers,
    pub(super) table: &'a ContainerTable,
}

impl Containers<'_> {
    /// Returns the ranges from which this node's reused addresses are withheld.
    pub(super) fn withheld(&self, snapshot: &NodeSnapshot) -> Withheld {
        let mut withheld = Withheld::new();
        for (&address, peers) in &self.table.withheld {
            let ranges = peers
                .iter()
                .filter_map(|&peer| snapshot.table.route(peer))
                .flat_map(|route| route.ranges.iter());
            let ranges =
                ranges.flat_map(|&range| [Some(range), snapshot.ipv6.and_then(|ipv6| ipv6.part(range))]);
            let blocks = BTreeSet::from_iter(
                ranges.flatten().map(|it| IpBlock { cidr: it.into(), except: Vec::new() }),
            );
            let twin = snapshot.ipv6.and_then(|range| range.address(address));
            withheld.extend(twin.map(|twin| (twin.into(), blocks.clone())));
            withheld.insert(address, blocks);
        }
        withheld
    }

    /// Returns the addresses to which the separation applies.
    pub(super) fn separation(&self, me: PeerName, snapshot: &NodeSnapshot) -> Separation {
        // The Nodes of a cluster list no networks for their pods.
        let mut exempt = Vec::<Cidr>::new();
        for route in &snapshot.dual_stack_table().routes {
            if self.table.peers().get(&route.peer).is_some_and(|peer| !peer.separates_networks) {
                exempt.extend(route.ranges.iter().copied());
            }
        }
        let mut shared = BTreeSet::from_iter(
            GROUPS.into_iter().filter_map(|(first, prefix)| Cidr::new(first, prefix).ok()),
        );
        shared.extend([Ipv4Addr::BROADCAST.into(), snapshot.universe.last()].map(Cidr::host));

        // Another IPAM plugin may have given a container an address outside the pod CIDR.
        let addresses = self.local.values().map(|container| container.attached.port.address);
        let external = addresses.filter(|&address| !snapshot.universe.contains(address)).map(Cidr::host);
        let ranges = external.chain([snapshot.universe]).chain(snapshot.ipv6.map(|range| range.cidr()));

        let holders = self.table.remote().iter().chain(self.table.local());
        let mut unlabelled = BTreeMap::new();
        for (&address, holder) in holders.filter(|(_, holder)| holder.record.identity.is_none()) {
            let labels = Labels::from(network_labels(&holder.record.networks));
            if let Some(twin) = snapshot.ipv6.and_then(|range| range.address(address)) {
                unlabelled.insert(twin.into(), labels.clone());
            }
            unlabelled.insert(address, labels);
        }
        Separation {
            node: me.to_string(),
            separated: ranges
                .map(|cidr| IpBlock {
                    cidr: cidr.into(),
                    except: exempt.iter().copied().map(Into::into).collect(),
                })
                .collect(),
            shared: shared.into_iter().map(Into::into).collect(),
            unlabelled,
        }
    }

    /// Returns a warning about the containers whose networks or published ports are not known.
    pub(super) fn warning(&self) -> Option<String> {
        let lacking =
            self.local.values().filter(|container| container.lacks_networks() && !container.is_pending);
        let (lost, unnamed): (Vec<_>, Vec<_>) =
            lacking.partition(|it| it.attached.networks.iter().any(Network::is_lost));
        let names = |list: Vec<&LocalContainer>| {
            // A container has one entry per network.
            first_of(&Vec::from_iter(BTreeSet::from_iter(list.into_iter().map(LocalContainer::name))))
        };
        let mut warnings = Vec::new();
        if let Some(names) = names(lost) {
            warnings.push(format!(
                "containers are cut off, because the agent has lost their networks: {names}; restart them"
            ));
        }
        if let Some(names) = names(self.local.values().filter(|it| it.attached.has_lost_file).collect()) {
            warnings.push(format!(
                "containers have lost any published ports, and with Docker all networks but one, because their files in \
                 cni/records are gone or damaged: {names}; restart them"
            ));
        }
        if let Some(names) = names(unnamed) {
            warnings.push(format!(
                "containers are separated from those of other nodes, because Docker has not reported the names of their \
                 networks: {names}; check --docker-api"
            ));
        }
        if warnings.is_empty() { None } else { Some(warnings.join(". Also, ")) }
    }
}

/// Returns the addresses of this node's containers in internal networks that a policy lets reach outside hosts.
pub(super) fn allowed_outside(cluster: &ClusterState, node: &str) -> BTreeSet<IpAddr> {
    let leads_outside = |rule: &Rule| {
        let is_outside = |peer: &Peer| match peer {
            Peer::Domain(_) => true,
            // The rule for the agent's DNS server leads no further.
            Peer::Block(block) => block.cidr != Cidr::host(weave_proto::ports::DNS_ADDRESS.into()).into(),
            Peer::Pods(_) | Peer::Nodes(_) => false,
        };
        rule.action == Action::Accept && rule.peers.as_ref().is_none_or(|peers| peers.iter().any(is_outside))
    };
    let internal = cluster
        .pods
        .values()
        .filter(|pod| *pod.node == *node && Membership::new(pod.labels.iter()).is_internal);
    let allowed = internal.filter(|pod| {
        let policies = cluster.policies_of(pod, Direction::Egress);
        policies.iter().flat_map(|policy| policy.egress.iter().flatten()).any(leads_outside)
    });
    allowed.flat_map(|pod| pod.addresses.iter().copied()).collect()
}

/// The address and the networks that each of this node's containers had at the last update. `None` before the first.
#[derive(Default)]
pub(super) struct KnownNetworks(Option<BTreeMap<AttachmentKey, (IpAddr, Vec<Network>)>>);

impl KnownNetworks {
    /// Notes the present networks of the `changed` containers. Returns the addresses whose networks are new to the
    /// other nodes.
    pub(super) fn update(
        &mut self,
        local: &LocalContainers,
        changed: &BTreeSet<AttachmentKey>,
    ) -> Vec<IpAddr> {
        let entry = |it: &LocalContainer| (it.attached.port.address, it.attached.networks.clone());
        let known =
            self.0.get_or_insert_with(|| local.iter().map(|(key, it)| (key.clone(), entry(it))).collect());
        let mut newcomers = Vec::new();
        for key in changed {
            let earlier = known.remove(key);
            let Some(present) = local.get(key).map(entry) else { continue };
            if earlier.as_ref() != Some(&present) {
                newcomers.push(present.0);
            }
            known.insert(key.clone(), present);
        }
        newcomers
    }
}
