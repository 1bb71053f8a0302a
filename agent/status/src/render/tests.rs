//! Compares the printed texts with expected ones.

use std::sync::Arc;

use weave_proto::PeerUid;
use weave_proto::local::status::{
    AllocationStatus, ConnectionState, ConnectionStatus, EncryptionCause, MembershipStatus, MethodName,
    MethodStatus, RemovalState, RemovedStatus, ShareStatus, Status, TunnelStatus,
};

use super::*;
use crate::samples::{allocation, connection, ipam_status, nickname, peer, sample, share, with_problems};

#[test]
fn summary_of_a_working_node() {
    let mut status = sample();
    status.node.warnings.push("the disk is full".to_owned());
    assert_eq!(
        text(&with_problems(status), View::Summary),
        "        Warning: 1 of 2 peers unreachable (since 2026/11/21 09:33:20 UTC): node3; next: check that an agent runs \
         there and that UDP 6783 is open; remove peers that will never return with `weave rmpeer`
        Warning: connections fail (since 2026/11/21 09:33:20 UTC): 10.0.0.9:6783 (connection refused); next: `weave status \
         connections` lists all attempts; `weave forget` ends those to a wrong address
        Warning: the disk is full (since 2026/11/21 09:33:20 UTC)

        Version: 0.6.0
          Ready: yes

        Service: router
       Protocol: weave 1..1
           Name: 7a:3f:00:00:00:01(node1)
     Encryption: auto (no path is encrypted; one across the internet would be)
   ControlTrust: mesh secret (only nodes that have it can join)
  PeerDiscovery: enabled
        Targets: 2
    Connections: 5 (1 established, 1 pending, 1 retrying, 1 failed, 1 connecting)
          Peers: 3 (with 2 established, 1 pending connections)
        Refused: 1 messages (1 update for a range I own)

        Service: ipam
         Status: ready
          Range: 10.32.0.0/12
  DefaultSubnet: 10.32.0.0/12

        Service: node
         Bridge: weave
        Address: 10.32.0.1
            MTU: 1450
           Pods: 2
       Policies: 3, for 1 pods of this node (7 packets denied)
      FlowCache: 4 flows (9000 packets forwarded)
       Shortcut: 4000 packets sent, 3000 received
        FlowLog: 12 flows (0 connections did not fit)
        Repairs: 3 (1 firewall, 2 route)
          Drops: 12 (12 pod_ipv6)
"
    );
}

#[test]
fn summary_of_a_healthy_node_begins_with_a_line_that_says_so() {
    let mut status = Status { problems: Vec::new(), ..sample() };
    let first_line = |status: &Status| text(status, View::Summary).lines().next().unwrap().to_owned();
    assert_eq!(
        first_line(&status),
        "No problems: pods can be attached, and all 2 other peers are reachable."
    );
    status.router.peers.truncate(1);
    assert_eq!(first_line(&status), "No problems: pods can be attached, and no other peer is known.");
}

#[test]
fn control_trust_names_invitations_only_while_locked() {
    for locked in [true, false] {
        let mut status = sample();
        status.membership = Some(Arc::new(MembershipStatus { locked, ..MembershipStatus::default() }));
        assert_eq!(summary(&status, None).contains("only invited nodes can join"), locked);
    }
}

#[test]
fn summary_of_a_starting_agent() {
    let mut status = Status::starting(peer(1), nickname(1), PeerUid(1));
    status.version = "0.6.0".to_owned();
    assert_eq!(
        text(&status, View::Summary),
        "        Version: 0.6.0
          Ready: no, waiting for the agent to finish starting

        Service: router
       Protocol: weave 1..1
           Name: 7a:3f:00:00:00:01(node1)
     Encryption: disabled (packets of pods travel unencrypted)
   ControlTrust: public secret (anybody who reaches the port can join)
  PeerDiscovery: disabled
        Targets: 0
    Connections: 0
          Peers: 0

        Service: node
         Bridge: none yet
        Address: none yet
            MTU: not known yet
           Pods: 0
"
    );
    for view in [View::Connections, View::Peers, View::Targets] {
        assert_eq!(text(&status, view), "", "{view:?}");
    }
    assert_eq!(text(&status, View::Ipam), "the IP allocator is disabled\n");
    assert_eq!(ps(&status, &[]), "");
}

#[test]
fn summary_and_ipam_view_show_what_the_allocator_waits_for() {
    let mut status = sample();
    let mut waiting = ipam_status();
    waiting.state = "awaiting consensus (quorum: 2, known: 1)".to_owned();
    waiting.ready = false;
    waiting.shares.clear();
    waiting.pending = vec!["claim 10.32.0.9 for weave:expose".to_owned()];
    waiting.removed = vec![RemovedStatus { peer: peer(8), heir: peer(1), state: RemovalState::Acknowledged }];
    status.ipam = Some(waiting);
    let summary = text(&status, View::Summary);
    assert!(
        summary.contains(
            "        Service: ipam
         Status: awaiting consensus (quorum: 2, known: 1)
          Range: 10.32.0.0/12
  DefaultSubnet: 10.32.0.0/12
        Pending: claim 10.32.0.9 for weave:expose
        Removed: 7a:3f:00:00:00:08, its addresses are 7a:3f:00:00:00:01's
"
        ),
        "{summary}"
    );
    assert_eq!(text(&status, View::Ipam), "awaiting consensus (quorum: 2, known: 1)\n");
}

#[test]
fn ps_marks_containers_with_a_lost_address() {
    let mut status = sample();
    status.ipam.as_mut().unwrap().lost =
        vec![allocation("3333aaaa5555cccc", "10.32.0.77", None, Some("default/web"))];
    let lines = ps(&status, &[]);
    let line = lines.lines().last().unwrap();
    assert!(
        line.contains("10.32.0.77/12") && line.contains("default/web (lost: cut off, restart it)"),
        "{line}"
    );
    assert_eq!(ps(&status, &["default/web".to_owned()]).lines().count(), 1);
}

#[test]
fn summary_omits_repetitions_and_counts_completed_removals() {
    let mut status = sample();
    let mut waiting = ipam_status();
    waiting.state = "waiting for founders: 1 of 3 are here".to_owned();
    waiting.pending =
        ["weave:expose/weave", "c1/eth0"].map(|key| format!("address for {key}: {}", waiting.state)).into();
    waiting.pending.push("removal of x: waiting for 1 more acknowledgements".to_owned());
    let removed = |number, state| RemovedStatus { peer: peer(number), heir: peer(1), state };
    waiting.removed = vec![
        removed(6, RemovalState::Acknowledged),
        removed(7, RemovalState::Waiting("waiting".to_owned())),
        removed(8, RemovalState::Acknowledged),
    ];
    status.ipam = Some(waiting);
    let summary = text(&status, View::Summary);
    assert!(
        summary.contains(
            "  DefaultSubnet: 10.32.0.0/12
        Pending: address for c1/eth0
        Pending: removal of x: waiting for 1 more acknowledgements
        Removed: 7a:3f:00:00:00:07, heir 7a:3f:00:00:00:01: waiting
        Removed: 2 peers for good; `weave report --format /ipam/removed` lists them
"
        ),
        "{summary}"
    );
}

#[test]
fn connections_in_every_state() {
    assert_eq!(
        text(&sample(), View::Connections),
        "\
<- 10.0.0.2:6783  established unencrypted fastdp 7a:3f:00:00:00:02(node2) mtu=1450
-> 10.0.0.3:6783  failed      cannot connect to ourself, retry: never
-> 10.0.0.9:6783  retrying    connection refused, retry: in 4 s
<- 10.0.0.4:6783  pending     7a:3f:00:00:00:04(node4) waiting for the data path
-> 10.0.0.11:6783 connecting
"
    );
}

#[test]
fn refused_inbound_connection_has_no_retry_and_unresolved_name_no_address() {
    let mut status = sample();
    let refused = connection(2, ConnectionState::Failed, "another range");
    let mut lost = connection(3, ConnectionState::Retrying, "cannot look up node9.example");
    lost.address = "0.0.0.0:0".parse().unwrap();
    lost.retry_in_seconds = Some(4);
    status.router.connections = vec![refused, lost];
    assert_eq!(
        text(&status, View::Connections),
        "<- 10.0.0.2:6783 failed   another range\n\
         -> no address    retrying cannot look up node9.example, retry: in 4 s\n"
    );
}

#[test]
fn connection_without_a_path_shows_the_reason() {
    let mut status = sample();
    let mut connection = connection(2, ConnectionState::Established, "");
    connection.method = Some(MethodStatus {
        name: MethodName::None,
        reason: "the peer has no VXLAN".to_owned(),
        mtu: None,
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
    });
    status.router.connections = vec![connection];
    assert_eq!(
        text(&status, View::Connections),
        "<- 10.0.0.2:6783 established unencrypted none   7a:3f:00:00:00:02(node2) (the peer has no VXLAN)\n"
    );
}

#[test]
fn encrypted_and_relayed_paths_are_marked() {
    let mut status = sample();
    let mut direct = connection(2, ConnectionState::Established, "");
    let method = MethodStatus {
        name: MethodName::Sleeve,
        reason: "encryption required".to_owned(),
        mtu: Some(1400),
        measuring_mtu: false,
        encrypted: true,
        encryption_required: true,
        encryption_cause: Some(EncryptionCause::Setting),
        via: None,
        by: None,
        blocked: Vec::new(),
        obstacle: None,
        round_trip_us: Some(250),
        loss: None,
        rejected: Vec::new(),
        session: None,
    };
    direct.method = Some(method.clone());
    let mut relayed = connection(3, ConnectionState::Retrying, "no answer");
    let via = Some(direct.peer.unwrap());
    let reason = "no direct path replies".to_owned();
    let by = Some("sleeve".to_owned());
    relayed.method = Some(MethodStatus { name: MethodName::Relay, reason, via, by, ..method });
    relayed.retry_in_seconds = Some(4);
    let last = status.router.peers.last_mut().unwrap();
    (last.reachable, last.method) = (true, relayed.method.clone());
    status.router.connections = vec![direct, relayed];
    assert_eq!(
        text(&status, View::Connections),
        "<- 10.0.0.2:6783 established encrypted   sleeve 7a:3f:00:00:00:02(node2) mtu=1400 (encryption required)\n\
         -> 10.0.0.3:6783 retrying    no answer, retry: in 4 s, encrypted relay through \
         7a:3f:00:00:00:02(node2) (sleeve), mtu=1400 (no direct path replies)\n"
    );
    assert!(
        text(&status, View::Peers).ends_with(
            "7a:3f:00:00:00:03(node3) - encrypted relay through 7a:3f:00:00:00:02(node2) (sleeve), mtu=1400 (no \
             direct path replies)\n"
        ),
        "{}",
        text(&status, View::Peers)
    );
}

#[test]
fn peers_with_their_links() {
    assert_eq!(
        text(&sample(), View::Peers),
        "\
7a:3f:00:00:00:01(node1)
   <- 10.0.0.2:6783 7a:3f:00:00:00:02(node2) established
7a:3f:00:00:00:02(node2)
   -> 10.0.0.1:6783 7a:3f:00:00:00:01(node1) established
   -> 10.0.0.3:6783 7a:3f:00:00:00:03(node3) pending
7a:3f:00:00:00:03(node3) - unreachable!
"
    );
}

#[test]
fn shares_of_the_range() {
    let mut status = sample();
    let shares = &mut status.ipam.as_mut().unwrap().shares;
    shares.push(ShareStatus { nickname: None, ..share(4, 16, None, true) });
    status.ipam.as_mut().unwrap().refused = vec!["a claim of another's range\u{7} (2 times)".to_owned()];
    assert_eq!(
        text(&status, View::Ipam),
        "\
7a:3f:00:00:00:01(node1)   349525 IPs (33.3% of total) (3 active)
7a:3f:00:00:00:02(node2)   349525 IPs (33.3% of total)
7a:3f:00:00:00:03(node3)   349526 IPs (33.3% of total) - unreachable!
7a:3f:00:00:00:04              16 IPs ( 0.0% of total)
Refused: a claim of another's range? (2 times)
"
    );
}

#[test]
fn targets_with_their_problems() {
    assert_eq!(text(&sample(), View::Targets), "10.0.0.2\nnode9.example:6783 the name cannot be resolved\n");
}

#[test]
fn ps_lists_the_node_first() {
    assert_eq!(
        ps(&sample(), &[]),
        "\
weave:expose 02:77:65:61:76:65 10.32.0.1/12
a1b2c3d4e5f6 8e:10:00:00:00:02 10.32.0.2/12
b7c1f00dcafe 8e:10:00:00:00:03 10.32.0.3/12 default/web-1
"
    );
}

#[test]
fn ps_names_the_interfaces_of_a_container_with_several() {
    let mut status = sample();
    let allocations = &mut status.ipam.as_mut().unwrap().allocations;
    let mut second = allocations[0].clone();
    "net1".clone_into(&mut second.interface);
    second.address = "10.32.0.9".parse().unwrap();
    second.mac = Some("8e:10:00:00:00:09".to_owned());
    allocations.push(second);
    assert_eq!(
        ps(&status, &["b7c1".to_owned()]),
        "\
b7c1f00dcafe 8e:10:00:00:00:03 10.32.0.3/12 default/web-1 eth0
b7c1f00dcafe 8e:10:00:00:00:09 10.32.0.9/12 default/web-1 net1
"
    );
}

#[test]
fn ps_shows_and_finds_the_names_and_ids_of_runtimes() {
    let mut status = sample();
    status.ipam.as_mut().unwrap().allocations = vec![
        AllocationStatus {
            runtime_id: Some("b2bacc829caf0123".to_owned()),
            names: vec!["store".to_owned()],
            ..allocation("02428218842e@docker", "10.32.0.3", None, Some("docker/db"))
        },
        AllocationStatus {
            names: vec!["blue".to_owned()],
            ..allocation("db2653245100", "10.32.0.4", None, None)
        },
    ];
    let wanted = |text: &str| ps(&status, &[text.to_owned()]);
    for name in ["db", "docker/db", "Store", "b2ba", "b2bacc829caf0123", "02428218842e"] {
        assert_eq!(wanted(name), "b2bacc829caf - 10.32.0.3/12 docker/db\n", "{name}");
    }
    for name in ["blue", "db2"] {
        assert_eq!(wanted(name), "db2653245100 - 10.32.0.4/12 blue\n", "{name}");
    }
}

#[test]
fn ps_finds_containers_by_id_prefix_and_pod() {
    let wanted = |text: &str| ps(&sample(), &[text.to_owned()]);
    assert_eq!(wanted("a1b2"), "a1b2c3d4e5f6 8e:10:00:00:00:02 10.32.0.2/12\n");
    assert_eq!(wanted("default/web-1"), "b7c1f00dcafe 8e:10:00:00:00:03 10.32.0.3/12 default/web-1\n");
    assert_eq!(wanted("c"), "");
    assert_eq!(wanted(""), "");
}

#[test]
fn control_characters_from_other_nodes_are_replaced() {
    let mut status = sample();
    status.router.connections[0].info = "\u{1b}[2J\u{202e}all is well\nreally".to_owned();
    status.waiting_for = vec!["\u{7}bell".to_owned()];
    status.ipam.as_mut().unwrap().state = "a\rb".to_owned();
    for view in [View::Summary, View::Connections, View::Peers, View::Ipam, View::Targets] {
        let text = text(&status, view);
        let is_control = |letter: &char| letter.is_control() && *letter != '\n' || *letter == '\u{202e}';
        assert_eq!(text.chars().find(is_control), None, "{view:?}: {text:?}");
    }
    assert!(text(&status, View::Connections).contains("?[2J?all is well?really\n"));
}

#[test]
fn json_of_a_view_parses_to_that_part() {
    let status = sample();
    let whole: Status = serde_json::from_str(&json(&status, View::Summary).unwrap()).unwrap();
    assert_eq!(whole, for_output(&status));
    let connections: Vec<ConnectionStatus> =
        serde_json::from_str(&json(&status, View::Connections).unwrap()).unwrap();
    assert_eq!(connections, status.router.connections);
}

#[test]
fn status_of_a_newer_version_can_be_read() {
    let mut value = serde_json::to_value(sample()).unwrap();
    value.as_object_mut().unwrap().insert("weather".to_owned(), "fair".into());
    assert_eq!(serde_json::from_value::<Status>(value).unwrap(), sample());
}

#[test]
fn value_at_finds_a_value_by_json_pointer() {
    let at = |pointer: &str| value_at(&sample(), pointer).map_err(|error| error.to_string());
    assert_eq!(at("/ipam/range"), Ok("10.32.0.0/12\n".to_owned()));
    assert_eq!(at("/router/connections/0/state"), Ok("established\n".to_owned()));
    assert_eq!(at("/node/mtu"), Ok("1450\n".to_owned()));
    assert_eq!(
        at("/router/encryption"),
        Ok("{\n  \"auto\": true,\n  \"control\": \"cluster secret\",\n  \"data\": \"disabled\"\n}\n"
            .to_owned())
    );
    let refusal = at("/router/connections/77/state").unwrap_err();
    assert!(refusal.contains("\"/router/connections\" has 5 items"), "{refusal}");
    let refusal = at("/ipma").unwrap_err();
    assert!(refusal.contains("there are ipam, name, nickname, node"), "{refusal}");
    let refusal = at("{{.IPAM.Range}}").unwrap_err();
    assert!(refusal.contains("templates are not supported"), "{refusal}");
}

#[test]
fn summary_shows_the_fastest_sender_first() {
    let mut status = sample();
    assert!(!text(&status, View::Summary).contains("TopSenders"));
    status.node.top_senders =
        [("a/web at 10.32.0.2".to_owned(), 2_400_000), ("b/db at 10.32.0.3".to_owned(), 950_000_000)].into();
    let shown = text(&status, View::Summary);
    let line = " TopSenders: b/db at 10.32.0.3 (950 Mbit/s), a/web at 10.32.0.2 (2 Mbit/s)\n";
    assert!(shown.contains(line), "{shown}");
}

#[test]
fn summary_shows_tunnel_drops_unless_there_are_none() {
    let mut status = sample();
    assert!(!text(&status, View::Summary).contains("TunnelDrops"));
    let drops = [("forged".to_owned(), 2), ("replayed".to_owned(), 10), ("malformed".to_owned(), 0)];
    let at_start = [(TunnelStatus::UNKNOWN_SESSION.to_owned(), 4)];
    let tunnels = TunnelStatus { sent_bytes: 7, drops: at_start.into(), ..TunnelStatus::default() };
    status.tunnels = Some(tunnels.clone());
    assert!(!text(&status, View::Summary).contains("TunnelDrops"));
    status.tunnels = Some(TunnelStatus { drops: drops.into(), ..tunnels });
    let shown = text(&status, View::Summary);
    assert!(shown.contains("    TunnelDrops: 12 (2 forged, 10 replayed)\n"), "{shown}");
}
