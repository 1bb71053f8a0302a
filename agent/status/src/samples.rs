//! Status documents for tests.

pub mod large;
pub mod schema;

use weave_proto::local::status::{
    AllocationStatus, CacheState, ConnectionState, ConnectionStatus, ControlTrust, DataEncryption,
    DeniedPackets, EncryptionStatus, ExitState, ExitStatus, FlowCacheStatus, FlowLogStatus, IpamStatus,
    MethodName, MethodStatus, NamespaceConnections, NodeStatus, PeerLinkStatus, PeerStatus, PolicyStatus,
    RingEntryStatus, RouteStatus, RouterStatus, ShareStatus, ShortcutStatus, Status, TargetStatus,
    WireStatus,
};
use weave_proto::peer::{UniverseId, WireVersion};
use weave_proto::routes::{Destination, ExitNode, Route};
use weave_proto::{AddressRange, Nickname, PeerName, PeerUid};

use crate::problems::ProblemTracker;

pub fn peer(number: u8) -> PeerName {
    PeerName::from_bits([0x7a, 0x3f, 0, 0, 0, number])
}

pub fn nickname(number: u8) -> Nickname {
    Nickname::lossy(&format!("node{number}"))
}

/// Returns an established, outbound link.
fn link(to: u8) -> PeerLinkStatus {
    PeerLinkStatus {
        peer: peer(to),
        nickname: None,
        address: format!("10.0.0.{to}:6783").parse().unwrap(),
        outbound: true,
        established: true,
    }
}

/// Returns a peer that is reachable if it has links.
fn peer_status(number: u8, links: Vec<PeerLinkStatus>) -> PeerStatus {
    PeerStatus {
        name: peer(number),
        nickname: nickname(number),
        uid: PeerUid(4),
        version: 9,
        overlay: Some(format!("10.32.0.{number}").parse().unwrap()),
        reachable: !links.is_empty(),
        links: links.into(),
        method: None,
    }
}

/// Returns the connection to a peer. It is outbound if the peer's number is odd.
pub fn connection(number: u8, state: ConnectionState, info: &str) -> ConnectionStatus {
    let mut connection = ConnectionStatus {
        address: format!("10.0.0.{number}:6783").parse().unwrap(),
        outbound: number % 2 == 1,
        tcp: false,
        state,
        peer: None,
        nickname: None,
        info: info.to_owned(),
        other_secret: false,
        unanswered: false,
        revoked: false,
        retry_in_seconds: None,
        method: None,
    };
    if matches!(state, ConnectionState::Established | ConnectionState::Pending) {
        connection.peer = Some(peer(number));
        connection.nickname = Some(nickname(number));
    }
    if state == ConnectionState::Established {
        connection.method = Some(vxlan_method());
    }
    connection
}

fn vxlan_method() -> MethodStatus {
    MethodStatus {
        name: MethodName::FastDp,
        reason: String::new(),
        mtu: Some(1450),
        measuring_mtu: false,
        encrypted: false,
        encryption_required: false,
        encryption_cause: None,
        via: None,
        by: None,
        blocked: Vec::new(),
        obstacle: None,
        round_trip_us: None,
        loss: None,
        rejected: Vec::new(),
        session: None,
    }
}

pub fn share(number: u8, addresses: u64, active: Option<u64>, reachable: bool) -> ShareStatus {
    ShareStatus {
        peer: peer(number),
        nickname: Some(nickname(number)),
        addresses,
        active,
        free: None,
        reachable,
        outside: false,
        key_unproved: false,
        node_deleted: false,
    }
}

pub fn allocation(container: &str, address: &str, mac: Option<&str>, pod: Option<&str>) -> AllocationStatus {
    AllocationStatus {
        container: container.to_owned(),
        interface: "eth0".to_owned(),
        address: address.parse().unwrap(),
        host_interface: mac.map(|_| "vethwepl1".to_owned()),
        mac: mac.map(str::to_owned),
        pod: pod.map(str::to_owned),
        runtime_id: None,
        networks: Vec::new(),
        host_ports: Vec::new(),
        other_interfaces: Vec::new(),
        identity: None,
        names: Vec::new(),
    }
}

pub fn ipam_status() -> IpamStatus {
    IpamStatus {
        state: "ready".to_owned(),
        ready: true,
        range: "10.32.0.0/12".parse().unwrap(),
        universe: Some(UniverseId(7)),
        shares: vec![
            share(1, 349_525, Some(3), true),
            share(2, 349_525, None, true),
            share(3, 349_526, None, false),
        ],
        entries: vec![RingEntryStatus {
            span: AddressRange::new("10.32.0.0".parse().unwrap(), "10.47.255.255".parse().unwrap()).unwrap(),
            owner: peer(1),
            version: 0,
        }],
        allocations: vec![
            allocation(
                "b7c1f00dcafe0123456789",
                "10.32.0.3",
                Some("8e:10:00:00:00:03"),
                Some("default/web-1"),
            ),
            allocation("a1b2c3d4e5f60123456789", "10.32.0.2", Some("8e:10:00:00:00:02"), None),
            allocation("weave:expose", "10.32.0.1", None, None),
        ],
        lost: vec![],
        free: Some(1_040_000),
        quarantined: 2,
        pending: vec![],
        pending_claims: Some(0),
        refused: vec![],
        removed: vec![],
        checkpoint_number: 0,
        voters: vec![],
    }
}

fn flow_log() -> FlowLogStatus {
    let connections = vec![NamespaceConnections {
        source: "shop".to_owned(),
        destination: "(outside)".to_owned(),
        allowed: 40,
        denied: 2,
    }];
    FlowLogStatus { flows: 12, unlisted: 0, connections }
}

/// Returns the status of a node with two pods, in a mesh of three peers. The third is unreachable.
pub fn sample() -> Status {
    let mut status = Status::starting(peer(1), nickname(1), PeerUid(4));
    status.version = "0.6.0".to_owned();
    status.wire = WireStatus { lowest: WireVersion(1), highest: WireVersion(1) };
    status.started_at = 1_795_250_000;
    status.waiting_for.clear();
    status.router = router_status();
    status.ipam = Some(ipam_status());
    status.node = node_status();
    with_problems(status)
}

fn router_status() -> RouterStatus {
    let mut retrying = connection(9, ConnectionState::Retrying, "connection refused");
    retrying.retry_in_seconds = Some(4);
    RouterStatus {
        port: 6783,
        discovery: true,
        conn_limit: Some(200),
        encryption: EncryptionStatus {
            data: DataEncryption::Disabled,
            auto: true,
            control: ControlTrust::ClusterSecret,
        },
        targets: vec![
            TargetStatus { target: "10.0.0.2".to_owned(), problem: None },
            TargetStatus {
                target: "node9.example:6783".to_owned(),
                problem: Some("the name cannot be resolved".to_owned()),
            },
        ],
        connections: vec![
            connection(2, ConnectionState::Established, ""),
            connection(3, ConnectionState::Failed, "cannot connect to ourself"),
            retrying,
            connection(4, ConnectionState::Pending, "waiting for the data path"),
            connection(11, ConnectionState::Connecting, ""),
        ],
        peers: vec![
            peer_status(1, vec![PeerLinkStatus { outbound: false, ..link(2) }]),
            peer_status(2, vec![link(1), PeerLinkStatus { established: false, ..link(3) }]),
            peer_status(3, vec![]),
        ],
        terminations: 5,
        refused: [("update for a range I own".to_owned(), 1)].into(),
        ..RouterStatus::default()
    }
}

/// Returns a default route of the namespace `billing` through node2 and node3, which have these states. The first
/// ready one is active.
pub fn route(states: [ExitState; 2]) -> RouteStatus {
    let via = [2, 3].map(|number| ExitNode { node: format!("node{number}"), peer: Some(peer(number)) });
    let exits = via.iter().zip(states).map(|(exit, state)| ExitStatus {
        node: exit.node.clone(),
        state,
        reason: None,
        uplinks: Vec::new(),
        lost: Vec::new(),
        source_changes: Vec::new(),
    });
    RouteStatus {
        active_by_family: None,
        errors: Vec::new(),
        own_networks: Vec::new(),
        active: states.iter().position(|state| *state == ExitState::Ready).map(|index| via[index].clone()),
        exits: exits.collect(),
        problems: Vec::new(),
        resolvers: Vec::new(),
        with_second_network: Vec::new(),
        unattached: Vec::new(),
        route: Route {
            to: Destination::Default,
            via: via.into(),
            from: vec!["billing".to_owned()],
            except: Vec::new(),
        },
    }
}

fn node_status() -> NodeStatus {
    NodeStatus {
        warnings: Vec::new(),
        bridge: "weave".to_owned(),
        bridge_mac: Some("02:77:65:61:76:65".to_owned()),
        address: Some("10.32.0.1".parse().unwrap()),
        ipv6_range: None,
        ipv6_only: false,
        mtu: Some(1450),
        pods: 2,
        problems: vec![],
        repairs: [("route".to_owned(), 2), ("firewall".to_owned(), 1)].into(),
        drops: [("pod_ipv6".to_owned(), 12), ("forged_arp".to_owned(), 0)].into(),
        policies: Some(PolicyStatus {
            policies: 3,
            pods: 1,
            errors: 0,
            denied: vec![denied("NetworkPolicy shop/db", 5432)],
        }),
        flow_cache: Some(flow_cache()),
        flow_log: Some(flow_log()),
        ..NodeStatus::default()
    }
}

fn flow_cache() -> FlowCacheStatus {
    FlowCacheStatus {
        state: CacheState::On,
        reason: None,
        flows: 4,
        packets: 9000,
        shortcut: Some(ShortcutStatus { reason: None, sent: 4000, received: 3000 }),
    }
}

/// Adds the problems of a status. They begin an hour after the agent has started.
pub(crate) fn with_problems(mut status: Status) -> Status {
    let mut tracker = ProblemTracker::default();
    let start = status.started_at;
    // The tracker dates the problems of its first update from the agent's start, so that one gets no peers.
    tracker.update(&mut Status::starting(peer(1), nickname(1), PeerUid(4)), Vec::new(), start);
    tracker.update(&mut status, Vec::new(), start + 3600);
    status
}

fn denied(policy: &str, port: u16) -> DeniedPackets {
    DeniedPackets {
        policy: policy.to_owned(),
        direction: "ingress".to_owned(),
        protocol: "TCP".to_owned(),
        port,
        packets: 7,
    }
}
