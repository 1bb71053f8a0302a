//! Tests Services with rules like those of kube-proxy: destination translation at priority -100, masquerading at 100.

use crate::firewall::DropReason;
use crate::net::lab::*;
use crate::spec::NodeSpec;

/// Adds a Service with cluster IP 10.96.0.1:80 and node port 30080, which lead to `backend`.
fn services(host: &Host, backend: &str) {
    let rules = format!(
        "table ip proxy {{
            chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
            chain output {{ type nat hook output priority -100; jump services; }}
            chain services {{
                ip daddr 10.96.0.1 tcp dport 80 jump endpoint
                fib daddr type local tcp dport 30080 meta mark set meta mark | 0x4000 jump endpoint
            }}
            chain endpoint {{
                ip saddr {backend} meta mark set meta mark | 0x4000
                tcp dport {{ 80, 30080 }} dnat to {backend}:8080
            }}
            chain postrouting {{
                type nat hook postrouting priority 100;
                meta mark & 0x4000 == 0 return
                meta mark set meta mark ^ 0x4000
                masquerade fully-random
            }}
        }}"
    );
    host.shell(&format!("nft -f - <<'end'\n{rules}\nend"));
    // kube-proxy allows node ports on the loopback address.
    host.run("sysctl -qw net.ipv4.conf.all.route_localnet=1");
}

#[test]
#[ignore = "needs root: make test"]
fn services_work_on_and_between_nodes_with_and_without_bridge_netfilter() {
    let _lab = lab();
    let Pair { one: (host, node, inside), two: (other, _other_node, other_inside) } = pair();
    let neighbour = pod(&host, &node, &port("vethwetwo", "10.33.0.3"));
    services(&host, "10.33.0.2");
    services(&other, "10.33.0.2");
    let server = Server::start(&inside, 8080, "hello");
    for netfilter in [false, true, false] {
        bridge_netfilter(&host, netfilter);
        bridge_netfilter(&other, netfilter);
        // `source` is the client's address as the server sees it.
        let assert_source = |from: &Host, to: &str, source: &str| {
            let reply = ask(from, to);
            assert_eq!(reply, format!("hello {source}"), "{to}, bridge-nf-call-iptables {netfilter}");
        };
        assert_source(&neighbour, "10.33.0.2:8080", "10.33.0.3");
        assert_source(&neighbour, "10.96.0.1:80", "10.33.0.3");
        assert_source(&inside, "10.96.0.1:80", "10.33.0.1");
        assert_source(&other_inside, "10.96.0.1:80", "10.34.0.2");
        // The node's own packets to a local pod keep their source address.
        assert_source(&host, "10.96.0.1:80", "192.168.77.1");
        // The other node first sends to the Service, with its underlay address. That is translated to its overlay
        // address before the packet enters VXLAN.
        assert_source(&other, "10.96.0.1:80", "10.34.0.1");
        assert_source(&other, "127.0.0.1:30080", "10.34.0.1");
        assert_source(&other, "192.168.77.1:30080", "10.33.0.1");
        assert_source(&host, "192.168.77.2:30080", "10.34.0.1");
        // A pod connects to a node port, and kube-proxy's rules masquerade it.
        assert_source(&other_inside, "192.168.77.2:30080", "10.34.0.1");
        assert_source(&neighbour, "192.168.77.1:30080", "10.33.0.1");
    }
    server.stop(&inside);
}

#[test]
#[ignore = "needs root: make test"]
fn pods_and_neighbours_cannot_reach_the_nodes_loopback_addresses() {
    let _lab = lab();
    let Pair { one: (host, node, inside), two: (neighbour, _other_node, _other_inside) } = pair();
    // kube-proxy sets this, too. Then all links route loopback addresses.
    host.run("sysctl -qw net.ipv4.conf.all.route_localnet=1");
    let server = Server::start(&host, 8082, "hello");
    assert_eq!(ask(&host, "127.0.0.1:8082"), "hello 127.0.0.1");
    for (client, device, gateway) in [(&inside, "eth0", "10.33.0.1"), (&neighbour, "up0", "192.168.77.1")] {
        client.run("ip address del 127.0.0.1/8 dev lo");
        client.run(&format!("ip route add 127.0.0.1 via {gateway} dev {device}"));
        client.run("sysctl -qw net.ipv4.conf.all.route_localnet=1");
        let dropped = || block_on(node.counters()).unwrap()[&DropReason::ToLoopback].packets;
        let before = dropped();
        assert_connection_dropped(client, "127.0.0.1:8082");
        assert!(dropped() > before, "packets from {device} are not counted");
    }
    server.stop(&host);
}

#[test]
#[ignore = "needs root: make test"]
fn a_pods_connection_to_the_outside_has_the_nodes_address() {
    let _lab = lab();
    let Pair { one: (host, node, inside), two: (other, _other_node, _other_inside) } = pair();
    let server = Server::start(&other, 8081, "from");
    assert_eq!(ask(&inside, "192.168.77.2:8081"), "from 192.168.77.1");
    let mut desired = spec(1);
    desired.peers = vec![route_to(2)];
    desired.options.no_masquerade = vec!["0.0.0.0/0".parse().unwrap()];
    apply(&node, desired);
    assert!(host.run("nft list chain inet weave out_of_overlay").contains("ip daddr != @peers4 accept"));
    assert_eq!(ask(&inside, "192.168.77.2:8081"), "from 192.168.77.1", "a peer's node");
    server.stop(&other);
}

#[test]
#[ignore = "needs root: make test"]
fn pods_can_reply_to_port_6783_except_of_peers() {
    let _lab = lab();
    let (host, client) = two_hosts();
    let node = host.node();
    apply(&node, spec(1));
    let inside = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    let server = inside.udp(5000);
    client.run("ip route add 10.33.0.2 via 192.168.77.1");
    for from in [6783, 6784] {
        client.udp(from).assert_reaches(&server, "10.33.0.2");
    }
    host.udp(6783).assert_reaches(&server, "10.33.0.2");
    // Packets of the peer's pods to the outside also have the peer's address, but other ports.
    apply(&node, NodeSpec { vxlan_from: vec![ip("192.168.77.2")], ..spec(1) });
    client.udp(5001).assert_reaches(&server, "10.33.0.2");
    client.udp(6785).send_request(&server, "10.33.0.2");
    server.assert_silent();
    assert_eq!(block_on(node.counters()).unwrap()[&DropReason::PodToAgent].packets, 1);
}
