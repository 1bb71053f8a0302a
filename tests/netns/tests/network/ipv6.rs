//! Pods with addresses of both families (`--ipv6-prefix`). The network between the nodes has only IPv4, unless a test says
//! otherwise.

mod attachment;
mod guard;
mod node;
mod policies;

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use quinn_udp::{Transmit, UdpSocketState};
use weave_netns::capture::Capture;
use weave_netns::family::IPV6_PREFIX as PREFIX;
use weave_netns::host::UPLINK;
use weave_netns::probe::{self, Outcome, PORT, Probe};
use weave_netns::wait::{deadline, until};
use weave_netns::{AgentOptions, Host, Lab, Pair, PathKind, Pod, eventually, run_in_lab};

/// The addresses that follow from [`PREFIX`] and the default range.
const RANGE: &str = "fd00:6::a20:0/108";

/// Returns the address that belongs to an IPv4 address with [`PREFIX`].
pub(crate) fn twin(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(0xfd00_0006 << 96 | u128::from(address.to_bits()))
}

fn mesh(lab: &Lab, names: &[&str]) -> Result<Vec<Arc<Host>>> {
    lab.mesh_with(names, |options| options.flag(PREFIX))
}

/// Waits until one pod reaches the server of another by IPv6.
fn wait_reach(from: &Pod, to: &Pod) -> Result<()> {
    eventually(&format!("{} reaches {} by IPv6", from.name(), to.name()), || {
        probe::reach(from.ns(), to.ipv6_service()?, to.name()).map(drop)
    })
}

/// Waits until the node's warnings about IPv6 contain all of these texts. Without texts, until there are none.
fn wait_warning(host: &Host, texts: &[&str]) -> Result<()> {
    eventually(&format!("{} warns of {texts:?}", host.name()), || {
        let warnings = host.status(&[])?["warnings"].to_string();
        let is_expected = texts.iter().all(|text| warnings.contains(text));
        ensure!(is_expected && warnings.contains("IPv6") != texts.is_empty(), "{warnings}");
        Ok(())
    })
}

/// Stops the agent, and starts it with these options.
fn restart(host: &Host, options: &AgentOptions) -> Result<()> {
    host.stop_agent()?;
    host.launch(options)?;
    host.wait_ready()
}

/// Checks the packets between pods, and from a node to a pod, in both families.
fn both_families_pass(kind: PathKind) {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, kind, 1500, &["--ipv6-prefix=auto"])?;
        let (a, one, other) = (&pair.hosts[0], &pair.one, &pair.other);
        let _server = other.serve_ipv6()?;
        node::add_router(lab, a)?;
        let outside = Capture::start(&*a.ns()?, UPLINK, "net fd00::/8")?;
        for (from, to) in one.addresses().into_iter().zip([other.service(), other.ipv6_service()?]) {
            ensure!(probe::reach(one.ns(), to, "other")?.client.ip() == from, "{from} was translated");
            probe::reach(&*a.ns()?, to, "other")?;
            eventually("the largest packet arrives", || {
                let mtu = a.path_to(&pair.hosts[1])?["mtu"].as_u64().context("no MTU")?;
                ensure!(mtu > 1300, "the MTU is {mtu}");
                probe::ping_sized(one.ns(), to.ip(), u32::try_from(mtu)?)
            })?;
            probe::transfer(one.ns(), to, 1 << 20)?;
        }
        ensure!(outside.finish()?.is_empty(), "packets of pods left the overlay");
        pair.ensure_methods([kind.method(); 2])?;
        wait_warning(a, &[])?;
        let status = a.status(&[])?;
        ensure!(status["node"]["repairs"]["kernel state"] == 0, "{}", a.log());
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn both_families_pass_by_fastdp() {
    both_families_pass(PathKind::Fastdp);
}

#[test]
#[ignore = "needs root: make test"]
fn both_families_pass_by_sleeve() {
    both_families_pass(PathKind::Sleeve);
}

#[test]
#[ignore = "needs root: make test"]
fn both_families_pass_by_quic() {
    both_families_pass(PathKind::Quic);
}

#[test]
#[ignore = "needs root: make test"]
fn both_families_pass_by_a_relay() {
    both_families_pass(PathKind::Relay);
}

#[test]
#[ignore = "needs root: make test"]
fn both_families_pass_between_nodes_that_use_ipv6() {
    run_in_lab(|lab| {
        let hosts = vec![lab.host("a")?, lab.host("b")?];
        for (host, (own, other)) in hosts.iter().zip([("a", "b"), ("b", "a")]) {
            host.ns()?.ip(&format!("addr add 2001:db8::{own}/64 dev {UPLINK} nodad"))?;
            host.ns()?.ip(&format!("addr add fe80::{own}/64 dev {UPLINK} nodad"))?;
            host.launch(&AgentOptions::founder(2, &[]).flags(&[PREFIX, &format!("2001:db8::{other}")]))?;
        }
        let pair = Pair::from_hosts(hosts)?;
        let _server = pair.other.serve_ipv6()?;
        wait_reach(&pair.one, &pair.other)?;
        pair.wait_path_alive(PathKind::Fastdp)?;
        ensure!(pair.hosts[0].ns()?.ip("-6 route show dev weave-vx6")?.contains("fd00:6::"));
        probe::transfer(pair.one.ns(), pair.other.ipv6_service()?, 1 << 20)?;
        let peer: Ipv6Addr = "2001:db8::b".parse()?;
        probe::ping(pair.one.ns(), peer)?;
        probe::send_udp(pair.one.ns(), (peer, 6784), b"test")?;
        guard::wait_drops(&pair.hosts[0], "inet", "pod_to_agent", 1)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn ipv6_follows_a_change_of_the_path_and_its_mtu() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[PREFIX])?;
        let (one, to) = (&pair.one, pair.other.ipv6_service()?);
        let _server = pair.other.serve_ipv6()?;
        probe::ping_sized(one.ns(), to.ip(), 1450)?;
        lab.add_rules("block", "udp dport 6784 drop")?;
        wait_reach(one, &pair.other)?;
        pair.wait_methods(["sleeve"; 2])?;
        let large = Probe::ping_sized(one.ns(), to.ip(), 1450);
        until(
            "1450 bytes do not fit into sleeve",
            || large.send(),
            |outcome| matches!(outcome, Outcome::Refused(reason) if reason.contains("Packet too big: mtu=1440")),
        )?;
        probe::transfer(one.ns(), to, 1 << 20)?;
        // A stopping agent leaves its routes to VXLAN.
        lab.remove_rules("block")?;
        pair.hosts.iter().try_for_each(|host| host.stop_agent().map(drop))?;
        probe::reach(one.ns(), to, "other").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn path_below_1280_bytes_carries_ipv6_by_sleeve() {
    run_in_lab(|lab| {
        // The network drops large packets without an ICMP error.
        lab.add_rules("narrow", "ip length > 1280 drop")?;
        let pair = Pair::from_hosts(mesh(lab, &["a", "b"])?)?;
        for host in &pair.hosts {
            // Otherwise the rule would see several packets as one.
            host.ns()?.run(&format!("ethtool -K {UPLINK} tx off tso off gso off tx-udp-segmentation off"))?;
        }
        let (one, to) = (pair.one.ns(), pair.other.ipv6_service()?);
        let _server = pair.other.serve_ipv6()?;
        eventually("1280 bytes arrive", || probe::ping_sized(one, to.ip(), 1280))?;
        pair.ensure_methods(["sleeve"; 2])?;
        probe::transfer(one, to, 1 << 20)?;
        eventually("the pod's own fragments arrive", || Probe::ping_with(one, to.ip(), "-s 3000").reply())?;

        // One call sends two full datagrams and a short one, whose checksums are left to the agent.
        let receiver = pair.other.ns().enter(|| UdpSocket::bind((to.ip(), PORT + 1)))??;
        receiver.set_read_timeout(Some(deadline()))?;
        let (sender, sent) =
            (one.enter(|| UdpSocket::bind("[::]:0"))??, (0..=250).cycle().take(2500).collect::<Vec<u8>>());
        let transmit = Transmit {
            destination: receiver.local_addr()?,
            ecn: None,
            contents: &sent,
            segment_size: Some(1232),
            src_ip: None,
        };
        UdpSocketState::new((&sender).into())?.try_send((&sender).into(), &transmit)?;
        for expected in sent.chunks(1232) {
            let mut received = [0; 2000];
            let len = receiver.recv(&mut received)?;
            ensure!(received[..len] == *expected, "{len} other bytes have arrived");
        }
        wait_warning(&pair.hosts[0], &[])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn prefix_is_added_changed_and_removed_node_by_node() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (a, b) = (&hosts[0], &hosts[1]);
        let options = |other: &Host| AgentOptions::founder(2, &[other]);
        let old = a.pod("old")?;
        let _old_server = old.serve()?;
        let objects = || -> Result<Vec<String>> {
            Ok(a.fingerprint()?
                .into_iter()
                .filter(|line| !line.contains("addrgenmode") && !line.contains(UPLINK))
                .collect())
        };
        let without = objects()?;

        restart(a, &options(b).flag(PREFIX))?;
        wait_warning(a, &[&format!("this peer has {RANGE}, b has none"), "--ipv6-prefix"])?;
        wait_warning(b, &[&format!("this peer has none, a has {RANGE}")])?;
        restart(b, &options(a).flag("--ipv6-prefix=fd00:7::/64"))?;
        wait_warning(a, &["b has fd00:7::a20:0/108"])?;
        wait_warning(b, &[&format!("a has {RANGE}")])?;
        restart(b, &options(a).flag(PREFIX))?;
        hosts.iter().try_for_each(|host| wait_warning(host, &[]))?;
        let state = b.fingerprint()?;
        let is_left = |line: &String| line.contains("fd00:7:") && !line.contains("unreachable");
        ensure!(!state.iter().any(is_left), "the earlier prefix is left: {state:#?}");

        let (new, far) = (a.pod("new")?, b.pod("far")?);
        ensure!(far.ipv6_service()? == SocketAddr::new(IpAddr::V6(twin(far.address())), PORT));
        let _server = far.serve_ipv6()?;
        wait_reach(&new, &far)?;
        old.call(a, "CHECK")?;
        let listed = a.weave(&["ps"])?;
        ensure!(listed.contains(&format!("{}/12 {}/108", new.address(), twin(new.address()))), "{listed}");
        ensure!(a.weave(&["status"])?.contains(&format!("IPv6Range: {RANGE}")));
        ensure!(a.weave(&["token"])?.contains(" --ipv6-prefix fd00:6::/96 "));

        restart(a, &options(b).flag("--ipv6-prefix=off"))?;
        new.call(a, "CHECK")?;
        Probe::ping(new.ns(), twin(far.address())).ensure_blocked().context("without the option")?;
        new.detach(a)?;
        probe::reach(far.ns(), old.service(), "old")?;
        restart(b, &options(a).flag("--ipv6-prefix=off"))?;
        wait_warning(a, &[])?;
        wait_warning(b, &[])?;
        eventually("nothing of IPv6 is left", || {
            let now = objects()?;
            ensure!(now == without, "{now:#?} instead of {without:#?}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn no_packet_leaves_unencrypted_while_the_prefix_changes() {
    run_in_lab(|lab| {
        let options = |prefix| {
            AgentOptions::secured().secret(&"s3cret ".repeat(6)).flags(&[
                "--encrypt",
                "--no-discovery",
                prefix,
            ])
        };
        let (a, hub, c) = (lab.host("a")?, lab.host("hub")?, lab.host("c")?);
        node::add_router(lab, &a)?;
        hub.launch(&options(PREFIX))?;
        // The two other nodes have no link with each other, as in a large mesh.
        let spoke = |prefix| options(prefix).flags(&["--ipalloc-init=observer", &hub.address().to_string()]);
        for host in [&a, &c] {
            host.launch(&spoke(PREFIX))?;
            host.wait_ready()?;
        }
        let (old, old_far) = (a.pod("old")?, hub.pod("old-far")?);
        let wire = Capture::start(&*a.ns()?, UPLINK, "ip6 and udp")?;
        let send = |from: &Pod, to: &Pod| -> Result<()> {
            probe::send_udp(from.ns(), to.ipv6_service()?, b"secret")?;
            let error = probe::send_udp(&*a.ns()?, to.ipv6_service()?, b"secret").err();
            let kind = error.as_ref().and_then(|error| error.downcast_ref()).map(io::Error::kind);
            ensure!(kind == Some(ErrorKind::HostUnreachable), "the node has no unreachable route: {error:?}");
            Ok(())
        };

        let new_prefix = "--ipv6-prefix=fd00:7::/64";
        restart(&c, &spoke(new_prefix))?;
        wait_warning(&a, &["c has fd00:7::a20:0/108"])?;
        let new_far = c.pod("new-far")?;
        until(
            "a blocks the new range",
            || a.ns()?.ip("-6 route"),
            |routes| routes.contains("unreachable fd00:7:"),
        )?;
        send(&old, &new_far)?;

        // From now on, no peer can report its range.
        hub.stop_agent()?;
        restart(&a, &spoke(PREFIX))?;
        send(&old, &new_far)?;
        restart(&a, &spoke(new_prefix))?;
        let new = a.pod("new")?;
        send(&new, &old_far)?;

        probe::send_udp(new.ns(), node::OUTSIDE, b"public")?;
        wire.wait()?;
        let seen = wire.finish()?;
        ensure!(seen.iter().all(|line| line.contains("> 2001:db8:9::1")), "{seen:#?}");
        Ok(())
    });
}
