//! Tests in network namespaces: a client and a server, connected by a router that has the table.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use weave_lab::wait::deadline;
use weave_policy::{
    Chain, ChainRule, ChainVerdict, Condition, Direction, Elements, Packet, PodPort, PortRange, Protocol,
    Ruleset,
};
use weave_proto::names::USUAL;

use super::*;
use crate::cut::{CutCounts, cut_forbidden};
use weave_kernel::conntrack::Connections;
use weave_node::net::lab::*;

mod random;

const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);
const SERVER: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 2);
/// Much longer than a packet needs, and shorter than the time until TCP repeats a lost one for the third time.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

struct Network {
    client: Host,
    router: Host,
    server: Host,
}

fn network() -> Network {
    let (client, router, server) = (Host::new(), Host::new(), Host::new());
    for (end, net) in [(&client, 1), (&server, 2)] {
        router.run(&format!("ip link add up{net} type veth peer name eth0 netns {}", end.name()));
        router.run(&format!("ip address add 10.{net}.0.1/24 dev up{net}"));
        router.run(&format!("ip link set up{net} up"));
        end.run(&format!("ip address add 10.{net}.0.2/24 dev eth0"));
        end.run("ip link set eth0 up");
        end.run(&format!("ip route add default via 10.{net}.0.1"));
    }
    router.wait_for_links();
    router.shell("echo 1 > /proc/sys/net/ipv4/ip_forward");
    Network { client, router, server }
}

impl Network {
    fn table(&self) -> PolicyTable {
        self.router.inside(|| PolicyTable::open(PolicyNeed::default())).unwrap()
    }

    fn list(&self) -> String {
        self.router.run("nft -a list table inet weave_policy")
    }
}

fn rule(conditions: impl Into<Vec<Condition>>, verdict: ChainVerdict) -> ChainRule {
    ChainRule { conditions: conditions.into(), verdict }
}

fn chain(direction: Direction, rules: impl Into<Vec<ChainRule>>) -> Arc<Chain> {
    Arc::new(Chain { direction, rules: rules.into() })
}

fn addresses(list: impl IntoIterator<Item = Ipv4Addr>) -> Elements {
    Elements::Addresses(Arc::new(list.into_iter().collect()))
}

/// The client may only connect to TCP port 80 of the server.
fn only_port_80() -> Ruleset {
    let rules =
        [rule([Condition::PeerAndPort("web".to_owned())], ChainVerdict::Allow), rule([], ChainVerdict::Deny)];
    Ruleset {
        egress: [(CLIENT, "client".to_owned())].into(),
        chains: [("client".to_owned(), chain(Direction::Egress, rules))].into(),
        sets: [(
            "web".to_owned(),
            Elements::PodPorts(Arc::new(
                [PodPort { address: SERVER, protocol: Protocol::Tcp, port: 80 }].into(),
            )),
        )]
        .into(),
        ..Ruleset::default()
    }
}

/// The client may connect to nothing.
fn isolated() -> Ruleset {
    let chains = [("isolated".to_owned(), chain(Direction::Egress, [rule([], ChainVerdict::Deny)]))];
    Ruleset { egress: [(CLIENT, "isolated".to_owned())].into(), chains: chains.into(), ..Ruleset::default() }
}

#[test]
#[ignore = "needs root: make test"]
fn packets_meet_rules_only_while_a_policy_applies() {
    let _lab = lab();
    let network = network();
    let mut table = network.table();
    for ruleset in [Ruleset::default(), isolated(), Ruleset::default(), isolated()] {
        table.apply(&ruleset).unwrap();
        assert_eq!(
            table.restore().unwrap(),
            TableUpdate::Unchanged,
            "the change gives another table than a replacement"
        );
        for address in ["10.2.0.2", "10.1.0.1"] {
            if ruleset.restricts_pods() {
                assert_eq!(network.client.try_ping(address), Ping::Silence, "{address}");
            } else {
                assert!(network.client.ping(address), "{address}");
            }
        }
        assert_eq!(network.list().contains("goto judge_restricted"), ruleset.restricts_pods());
    }
}

#[test]
#[ignore = "needs root: make test"]
fn denied_connections_fail_and_are_listed() {
    let _lab = lab();
    let network = network();
    let mut table = network.table();
    let servers = [80, 81].map(|port| Server::start(&network.server, port, "server"));
    let on_router = Server::start(&network.router, 80, "router");
    table.apply(&only_port_80()).unwrap();
    assert_eq!(ask(&network.client, "10.2.0.2:80"), "server 10.1.0.2");
    assert_connection_dropped(&network.client, "10.2.0.2:81");
    // The policies also apply to connections to the node.
    assert_connection_dropped(&network.client, "10.1.0.1:80");
    assert_eq!(network.client.try_ping("10.2.0.2"), Ping::Silence);
    assert!(network.router.ping("10.1.0.2") && network.server.ping("10.1.0.2"));
    let denied: BTreeSet<_> = table
        .denials()
        .unwrap()
        .into_iter()
        .map(|it| {
            assert!(it.packets > 0 && it.source == CLIENT && it.direction == Direction::Egress, "{it:?}");
            (it.destination, it.protocol, it.port)
        })
        .collect();
    let router = Ipv4Addr::new(10, 1, 0, 1);
    let expected = [(SERVER, Protocol::Tcp, 81), (router, Protocol::Tcp, 80), (SERVER, Protocol::Other, 0)];
    assert_eq!(denied, expected.map(|(to, protocol, port)| (to.into(), protocol, port)).into());

    // The receiver's policies decide, too.
    let mut both = only_port_80();
    both.ingress.insert(SERVER, "server".to_owned());
    both.chains.insert("server".to_owned(), chain(Direction::Ingress, [rule([], ChainVerdict::Deny)]));
    table.apply(&both).unwrap();
    assert_connection_dropped(&network.client, "10.2.0.2:80");
    assert!(table.denials().unwrap().iter().any(|it| it.direction == Direction::Ingress && it.port == 80));

    table.remove().unwrap();
    assert_eq!(ask(&network.client, "10.2.0.2:81"), "server 10.1.0.2");
    table.remove().unwrap();
    servers.into_iter().for_each(|server| server.stop(&network.server));
    on_router.stop(&network.router);
}

#[test]
#[ignore = "needs root: make test"]
fn denied_packets_are_dropped_when_their_list_is_full() {
    let _lab = lab();
    let network = network();
    let mut table = network.table();
    table.apply(&isolated()).unwrap();
    let server = network.server.udp(9999);
    let client = network.client.inside(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let ports = 10_000..15_000;
    for port in ports.clone() {
        client.send_to(b"1", (SERVER, port)).unwrap();
    }
    assert!((1000..ports.len()).contains(&table.denials().unwrap().len()), "the list is not full");
    client.send_to(b"2", (SERVER, 9999)).unwrap();
    server.assert_silent();
    table.remove().unwrap();
    network.client.udp(0).assert_reaches(&server, "10.2.0.2");
}

/// Asserts that a connection stays open, and that no data arrives.
#[track_caller]
fn assert_silent(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    assert_eq!(stream.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    stream.set_read_timeout(Some(deadline())).unwrap();
}

#[test]
#[ignore = "needs root: make test"]
fn a_forbidden_connection_stops_until_it_is_allowed_again() {
    let _lab = lab();
    let network = network();
    let mut table = network.table();
    let listener = network.server.inside(|| TcpListener::bind("0.0.0.0:80")).unwrap();
    let connect = || {
        let client = network.client.inside(|| TcpStream::connect((SERVER, 80))).unwrap();
        let (server, _) = listener.accept().unwrap();
        server.set_read_timeout(Some(deadline())).unwrap();
        (client, server)
    };
    let mut byte = [0];
    let netfilter = network.router.inside(|| Netlink::open_netfilter().unwrap());
    let cut = |ruleset: Ruleset| {
        cut_forbidden(&netfilter, Connections::All(&[IpFamily::V4]), |it, _| ruleset.allows(it)).unwrap()
    };
    let stopped = CutCounts { stopped: 1, resumed: 0 };
    // The kernel tracks connections only if a rule needs it. Without the agent's table it has no room for labels.
    let tracking = "table ip other { chain forward { type filter hook forward priority 0; ct state new; }; }";
    network.router.shell(&format!("nft '{tracking}'"));
    let (mut client, mut server) = connect();
    table.apply(&isolated()).unwrap();
    assert_eq!(cut(isolated()), stopped);
    client.write_all(b"0").unwrap();
    assert_silent(&mut server);
    drop((client, server));

    table.apply(&Ruleset::default()).unwrap();
    (client, server) = connect();
    assert_eq!(cut(Ruleset::default()), CutCounts::default());

    table.apply(&isolated()).unwrap();
    client.write_all(b"1").unwrap();
    server.read_exact(&mut byte).unwrap();
    let cut_at = |address: IpAddr| {
        let (ruleset, addresses) = (isolated(), [address].into());
        cut_forbidden(&netfilter, Connections::Of(&addresses), |it, _| ruleset.allows(it)).unwrap()
    };
    assert_eq!(cut_at([10, 32, 0, 99].into()), CutCounts::default(), "the kernel filters the list");
    assert_eq!(cut_at(SERVER.into()), stopped);
    assert_eq!(cut(isolated()), CutCounts::default());
    client.write_all(b"2").unwrap();
    assert_silent(&mut server);
    server.write_all(b"3").unwrap();
    assert_silent(&mut client);

    table.apply(&Ruleset::default()).unwrap();
    let resumed = CutCounts { stopped: 0, resumed: 1 };
    assert_eq!(cut(Ruleset::default()), resumed);
    for socket in [&mut client, &mut server] {
        // TCP repeats what was lost.
        socket.read_exact(&mut byte).unwrap();
    }
    assert_eq!(&byte, b"2");
}

#[test]
#[ignore = "needs root: make test"]
fn a_restart_changes_nothing_and_changes_of_others_are_repaired() {
    let _lab = lab();
    let network = network();
    network.table().apply(&only_port_80()).unwrap();
    let before = network.list();
    let mut table = network.table();
    table.apply(&only_port_80()).unwrap();
    assert_eq!(table.restore().unwrap(), TableUpdate::Unchanged);
    assert_eq!(network.list(), before);

    for change in [
        "add element inet weave_policy web { 10.2.0.2 . tcp . 81 }",
        "delete element inet weave_policy web { 10.2.0.2 . tcp . 80 }",
        "flush chain inet weave_policy client",
        "add chain inet weave_policy more",
        "delete table inet weave_policy",
    ] {
        network.router.run(&format!("nft {change}"));
        assert_eq!(table.restore().unwrap(), TableUpdate::Written, "{change}");
        assert_eq!(table.restore().unwrap(), TableUpdate::Unchanged, "{change}");
    }
}

#[test]
#[ignore = "needs root: make test"]
fn deleted_table_is_reported_although_an_own_change_restores_it() {
    let _lab = lab();
    let network = network();
    let mut table = network.table();
    table.apply(&only_port_80()).unwrap();
    // The kernel refuses the first change. The second one needs a new table anyway.
    let with_multicast = Ruleset { multicast_range: Some("10.1.0.0/24".parse().unwrap()), ..isolated() };
    for ruleset in [isolated(), with_multicast] {
        network.router.run("nft flush ruleset");
        table.apply(&ruleset).unwrap();
        assert!(table.is_in_kernel(&ruleset).unwrap());
        assert_eq!(table.restore().unwrap(), TableUpdate::Written);
        assert_eq!(table.restore().unwrap(), TableUpdate::Unchanged);
    }
    table.apply(&isolated()).unwrap();
    assert_eq!(table.restore().unwrap(), TableUpdate::Unchanged, "an own replacement is reported");
}

#[test]
#[ignore = "needs root: make test"]
fn new_rules_watch_dns_before_the_first_heartbeat() {
    let watching = Ruleset {
        domain_sets: [(CLIENT, [].into())].into(),
        resolvers: [SERVER.into()].into(),
        ..isolated()
    };
    for earlier in [None, Some(isolated())] {
        let network = network();
        let mut table = network.table();
        for ruleset in earlier.iter().chain([&watching]) {
            table.apply(ruleset).unwrap();
        }
        let ports = network.router.run("nft list set inet weave_policy watched_ports");
        assert!(ports.contains("53 ") && ports.contains("expires"), "{ports}");
        assert_eq!(table.restore().unwrap(), TableUpdate::Unchanged);
    }
}

#[test]
#[ignore = "needs root: make test"]
fn reset_removes_the_table() {
    let _lab = lab();
    let network = network();
    network.table().apply(&isolated()).unwrap();
    let report = network.router.inside(|| weave_node::net::reset::reset(&USUAL)).unwrap();
    assert_eq!(report.removed, ["nftables table inet weave_policy"]);
    assert!(!network.router.succeeds("nft list table inet weave_policy"));
}

#[test]
#[ignore = "needs root: make test"]
fn nft_lists_the_table_as_in_the_golden_file() {
    let _lab = lab();
    let network = network();
    let ports = [
        PortRange { protocol: Protocol::Tcp, first: 80, last: 90 },
        PortRange { protocol: Protocol::Udp, first: 53, last: 53 },
    ];
    let first = Ipv4Addr::new(192, 0, 2, 0);
    let blocks = [(first, Ipv4Addr::new(192, 0, 2, 127)), (SERVER, SERVER)];
    let sets = [
        ("pods", addresses([CLIENT])),
        ("ports", Elements::Ports(Arc::new(ports.into()))),
        (
            "pod_ports",
            Elements::PodPorts(Arc::new(
                [PodPort { address: SERVER, protocol: Protocol::Sctp, port: 9 }].into(),
            )),
        ),
        ("blocks", Elements::Blocks(Arc::new(blocks.into()))),
    ];
    let from_pods = [Condition::Port("ports".to_owned()), Condition::Peer("pods".to_owned())];
    let ingress = [
        rule([Condition::Itself], ChainVerdict::Allow),
        rule(from_pods, ChainVerdict::Allow),
        rule([], ChainVerdict::Deny),
    ];
    let egress = [
        rule([Condition::PeerAndPort("blocks".to_owned())], ChainVerdict::Deny),
        rule([Condition::PeerAndPort("pod_ports".to_owned())], ChainVerdict::Goto("last".to_owned())),
    ];
    let chains = [
        ("to_server", chain(Direction::Ingress, ingress)),
        ("from_server", chain(Direction::Egress, egress)),
        ("last", chain(Direction::Egress, [rule([], ChainVerdict::Deny)])),
    ];
    let ruleset = Ruleset {
        egress: [(SERVER, "from_server".to_owned())].into(),
        ingress: [(SERVER, "to_server".to_owned())].into(),
        chains: chains.map(|(name, chain)| (name.to_owned(), chain)).into(),
        sets: sets.map(|(name, elements)| (name.to_owned(), elements)).into(),
        ..Ruleset::default()
    };
    network.table().apply(&ruleset).unwrap();
    let listed = network.router.run("nft list table inet weave_policy");
    // The nft of Debian 13 has another notation for the same match.
    let listed = listed.replace("tcp flags & (syn | ack) != syn", "tcp flags != syn / syn,ack");
    assert_eq!(listed, include_str!("golden.nft"), "{listed}");
}
