//! A peer cannot send packets through a tunnel into another network of a node.
//!
//! ```text
//!   one ── a ══ tunnel ══ b ── other
//!                         └─── LAN
//! ```

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::ns::Netns;
use weave_netns::pair::AS_GATEWAY;
use weave_netns::probe::{self, Flow, PORT, Server};
use weave_netns::{Family, Host, Pair, PathKind, eventually, in_both_families};

use crate::gateway::publish;

/// The interval of a flow that is busy enough for the flow cache.
const INTERVAL: Duration = Duration::from_millis(2);
const REASON: &str = "outside_range";

/// A host in a network that only one node reaches.
struct Lan {
    ns: Netns,
    /// The node's address in that network.
    node: IpAddr,
    service: SocketAddr,
}

impl Lan {
    fn new(host: &Host, family: Family) -> Result<Self> {
        let (network, suffix) = match family {
            Family::Ipv4 => ("192.168.7.", "/24"),
            Family::Ipv6 => ("fd00:7::", "/64 nodad"),
        };
        let node: IpAddr = format!("{network}1").parse()?;
        let address: IpAddr = format!("{network}9").parse()?;
        let ns = host.bare_pod("lan")?;
        host.ns()?.ip(&format!("link add lan0 up type veth peer name lan0 netns {}", ns.name()))?;
        host.ns()?.ip(&format!("address add {node}{suffix} dev lan0"))?;
        ns.ip(&format!("address add {address}{suffix} dev lan0"))?;
        ns.ip("link set lan0 up")?;
        host.ns()?.wait_for_links()?;
        Ok(Self { ns, node, service: (address, PORT).into() })
    }

    /// Starts a server, and waits until the node's own pod reaches it.
    fn serve(&self, pair: &Pair) -> Result<Server> {
        let server = Server::start_at(&self.ns, "lan", self.service)?;
        eventually("the node's pod reaches the LAN", || probe::reach(pair.other.ns(), self.service, "lan"))?;
        Ok(server)
    }

    /// Calls `send`, and checks that the second node counts drops and forwards no datagram.
    fn ensure_closed(&self, pair: &Pair, send: impl FnOnce() -> Result<()>) -> Result<()> {
        let host = &pair.hosts[1];
        ensure!(host.drops(REASON)? == 0, "valid packets were dropped");
        let capture = Capture::inbound(&self.ns, "lan0", &format!("udp dst port {PORT}"))?;
        send()?;
        eventually("drops are counted", || {
            ensure!(host.drops(REASON)? > 0, "the LAN has received {} packets", capture.lines().len());
            Ok(())
        })?;
        let arrived = capture.lines();
        ensure!(arrived.is_empty(), "{arrived:?}");
        probe::send_udp(pair.other.ns(), self.service, b"valid")?;
        capture.wait()
    }
}

in_both_families!(route_through_a_peer_does_not_reach_its_lan);
fn route_through_a_peer_does_not_reach_its_lan(family: Family) {
    family.run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[])?;
        let lan = Lan::new(&pair.hosts[1], family)?;
        let _server = lan.serve(&pair)?;
        let sender = pair.hosts[0].ns()?;
        let route = sender.ip(&format!("route get {}", pair.other.ip()))?;
        let via = route.split_whitespace().skip_while(|word| *word != "via").nth(1).context("no next hop")?;
        sender.ip(&format!("route add {} via {via} dev weave-vx onlink", lan.service.ip()))?;
        lan.ensure_closed(&pair, || probe::send_udp(&sender, lan.service, b"routed"))
    });
}

fn only_translated_packets_reach_the_lan(family: Family, kind: PathKind, flags: &[&str]) {
    family.run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, kind, 1500, flags)?;
        let host = &pair.hosts[1];
        let node = host.ns()?;
        let lan = Lan::new(host, family)?;
        let _server = lan.serve(&pair)?;

        let to_lan = publish(&node, (pair.other.ip(), 30080).into(), lan.service)?;
        probe::reach(pair.one.ns(), to_lan, "lan").context("a Service with an endpoint in the LAN")?;
        let to_pod = publish(&node, (lan.node, 30081).into(), pair.one.service())?;
        probe::reach(&lan.ns, to_pod, "one").context("replies to a client in the LAN")?;

        let _busy = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        eventually("the flow cache is in use", || {
            let cache = &host.status(&[])?["node"]["flow_cache"];
            ensure!(cache["flows"].as_u64() > Some(0), "{cache}");
            Ok(())
        })?;
        // An agent encrypts only packets to the range. To imitate one that does not, change them before the receiver's rules.
        let ip = if family == Family::Ipv4 { "ip" } else { "ip6" };
        let address = lan.service.ip();
        let rewrite = format!(
            "table {ip} rewritten {{ chain arriving {{
                type filter hook prerouting priority raw - 10
                iifname \"weave-*\" udp dport {PORT} {ip} daddr set {address}
            }}; }}"
        );
        lan.ensure_closed(&pair, || node.nft(&rewrite).map(drop))
    });
}

in_both_families!(only_translated_packets_of_fastdp_reach_the_lan);
fn only_translated_packets_of_fastdp_reach_the_lan(family: Family) {
    only_translated_packets_reach_the_lan(family, PathKind::Fastdp, &[]);
}

in_both_families!(only_translated_packets_of_sleeve_reach_the_lan);
fn only_translated_packets_of_sleeve_reach_the_lan(family: Family) {
    only_translated_packets_reach_the_lan(family, PathKind::Sleeve, &[AS_GATEWAY]);
}

in_both_families!(only_translated_packets_of_quic_reach_the_lan);
fn only_translated_packets_of_quic_reach_the_lan(family: Family) {
    only_translated_packets_reach_the_lan(family, PathKind::Quic, &[]);
}

in_both_families!(only_translated_packets_of_a_relay_reach_the_lan);
fn only_translated_packets_of_a_relay_reach_the_lan(family: Family) {
    only_translated_packets_reach_the_lan(family, PathKind::Relay, &[AS_GATEWAY]);
}
