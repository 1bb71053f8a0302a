//! Without an option, packets that cross the internet are encrypted, and those within a private LAN are not.
//!
//! The lab's underlay has private addresses. So only its end of a path sees a public address.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::lab::others;
use weave_netns::probe::{self, Probe};
use weave_netns::site::{Nat, Site, public_lan, public_node};
use weave_netns::{AgentOptions, Host, Pair, eventually, run_in_lab};

/// Unencrypted packets on an uplink: those of fastdp, and those of pods without a tunnel.
const UNENCRYPTED: &str = "udp port 6784 or net 10.32.0.0/12";

fn ensure_none(capture: Capture) -> Result<()> {
    let seen = capture.finish()?;
    ensure!(seen.is_empty(), "unencrypted packets: {seen:?}");
    Ok(())
}

fn ensure_shows(host: &Host, command: &[&str], text: &str) -> Result<()> {
    eventually(&format!("weave {command:?} shows {text:?}"), || {
        let output = host.try_weave(command)?.output();
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
}

fn joining(peer: &Host) -> AgentOptions {
    AgentOptions::with_peers(&[peer]).flag("--ipalloc-init=observer")
}

/// Waits until a broadcast of the first pod reaches the second.
fn wait_broadcast(pair: &Pair) -> Result<()> {
    let receiver = pair.other.ns().enter(|| UdpSocket::bind("0.0.0.0:9999"))??;
    receiver.set_read_timeout(Some(Duration::from_millis(200)))?;
    let sender = pair.one.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    sender.set_broadcast(true)?;
    eventually("a broadcast arrives", || {
        sender.send_to(b"x", (Ipv4Addr::BROADCAST, 9999))?;
        receiver.recv(&mut [0; 1]).context("no datagram")
    })
    .map(drop)
}

#[test]
#[ignore = "needs root: make test"]
fn only_the_path_to_a_public_address_is_encrypted() {
    run_in_lab(|lab| {
        let (a, near, far) = (lab.host("a")?, lab.host("near")?, public_node(lab, "far")?);
        let unencrypted = Capture::start(&*far.ns()?, UPLINK, UNENCRYPTED)?;
        a.launch(&AgentOptions::founder(1, &[]).flag("--multicast"))?;
        near.launch(&joining(&a).flag("--multicast"))?;
        // The other end's requirement is enough.
        far.launch(&joining(&a).flags(&["--multicast", "--encrypt=false"]))?;
        let pair = Pair::from_hosts(vec![Arc::clone(&far), Arc::clone(&a)])?;
        wait_broadcast(&pair)?;
        let mtu = pair.one.ns().mtu(INTERFACE)?;
        ensure!(mtu == 1440, "the pod's MTU is {mtu}");

        a.wait_path_alive(&near, "fastdp")?;
        ensure_shows(&a, &["status"], "auto (packets of pods travel encrypted only to and from far)")?;
        ensure_shows(&a, &["status", "connections"], "the peer has a public address")?;
        ensure_shows(&far, &["status", "connections"], "the peer sees this node at a public address")?;
        ensure_shows(&a, &["check"], "4 paths must be encrypted")?;

        for host in [&a, &far] {
            host.stop_agent()?;
            Probe::ping(pair.one.ns(), pair.other.ip()).ensure_blocked()?;
            Probe::ping(pair.other.ns(), pair.one.ip()).ensure_blocked()?;
            host.relaunch()?;
            pair.wait_reachable("the pods reach each other again")?;
        }
        ensure_none(unencrypted)?;

        eventually("VXLAN from the public address is dropped", || {
            probe::send_udp(&*far.ns()?, (a.address(), 6784), &[0; 64])?;
            ensure!(a.drops("forged_vxlan")? > 0);
            Ok(())
        })
    });
}

/// The NAT forwards all ports, so VXLAN would pass.
#[test]
#[ignore = "needs root: make test"]
fn no_unencrypted_packet_passes_a_nat() {
    run_in_lab(|lab| {
        let (hub, site) = (lab.host("hub")?, Site::new(lab, "home", Nat::OneToOne)?);
        let unencrypted = Capture::start(&*hub.ns()?, UPLINK, UNENCRYPTED)?;
        hub.launch(&AgentOptions::founder(1, &[]))?;
        site.node.launch(&joining(&hub))?;
        let pair = Pair::from_hosts(vec![Arc::clone(&site.node), hub])?;
        site.node.kill_agent()?;
        site.node.relaunch()?;
        pair.wait_reachable("the pods reach each other again")?;
        pair.wait_methods(["sleeve"; 2])?;
        ensure_none(unencrypted)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn public_subnet_is_encrypted_unless_both_nodes_trust_it() {
    run_in_lab(|lab| {
        let hosts = public_lan(lab)?;
        let unencrypted = Capture::start(&*hosts[0].ns()?, UPLINK, UNENCRYPTED)?;
        let options = |host: &Arc<Host>| AgentOptions::founder(2, &others(&hosts, host));
        hosts.iter().try_for_each(|host| host.launch(&options(host)))?;
        let pair = Pair::from_hosts(hosts.clone())?;
        pair.wait_methods(["sleeve"; 2])?;

        let trust = |host: &Arc<Host>| {
            host.stop_agent()?;
            host.launch(&options(host).flag("--trusted-subnets=198.18.0.0/22"))?;
            pair.wait_reachable("the pods reach each other again")
        };
        trust(&hosts[0])?;
        ensure_none(unencrypted)?;
        trust(&hosts[1])?;
        pair.wait_methods(["fastdp"; 2])?;
        pair.transfer(1 << 20)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn public_ipv6_lan_keeps_vxlan_while_it_is_one_subnet() {
    const ADDRESSES: [&str; 2] = ["2001:db8::1", "2001:db8:0:300::1"];
    run_in_lab(|lab| {
        let hosts = public_lan(lab)?;
        for (host, address) in hosts.iter().zip(ADDRESSES) {
            host.ns()?
                .ip_batch(&format!("addr flush dev {UPLINK}\naddr add {address}/48 dev {UPLINK} nodad\n"))?;
        }
        for (host, peer) in hosts.iter().rev().zip(ADDRESSES) {
            host.launch(&AgentOptions {
                peers: vec![format!("[{peer}]:6783")],
                ..AgentOptions::founder(2, &[])
            })?;
        }
        let pair = Pair::from_hosts(hosts)?;
        pair.wait_methods(["fastdp"; 2])?;

        let own = ADDRESSES[0];
        pair.hosts[0].ns()?.ip_batch(&format!(
            "addr del {own}/48 dev {UPLINK}\naddr add {own}/64 dev {UPLINK} nodad\nroute add ::/0 dev {UPLINK}\n"
        ))?;
        pair.wait_methods(["sleeve"; 2])?;
        pair.wait_reachable("the pods reach each other by sleeve")?;
        pair.transfer(1 << 20)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn node_without_tun_device_reaches_only_its_lan_and_trusted_subnets() {
    run_in_lab(|lab| {
        let (a, near, far) = (lab.host("a")?, lab.host("near")?, public_node(lab, "far")?);
        let unencrypted = Capture::start(&*far.ns()?, UPLINK, UNENCRYPTED)?;
        let hide_device =
            ["unshare", "--mount", "sh", "-c", r#"mount -t tmpfs none /dev/net && exec "$0" "$@""#];
        let options =
            AgentOptions { wrapper: hide_device.map(str::to_owned).into(), ..AgentOptions::founder(1, &[]) };
        a.launch(&options)?;
        near.launch(&joining(&a))?;
        far.launch(&joining(&a))?;
        far.wait_ready()?;
        let distant = far.pod("distant")?;

        let trust = format!("--trusted-subnets={}/32", far.address());
        ensure_shows(&a, &["status"], "make /dev/net/tun available")?;
        ensure_shows(&a, &["status"], &trust)?;
        let pair = Pair::from_hosts(vec![Arc::clone(&a), near])?;
        Probe::ping(pair.one.ns(), distant.ip()).ensure_blocked()?;
        Probe::ping(distant.ns(), pair.one.ip()).ensure_blocked()?;
        ensure_none(unencrypted)?;

        // The packages run this check before they restart an agent.
        let mut check = weave_netns::command::words(std::path::Path::new(hide_device[0]), &hide_device[1..]);
        check.arg(a.agent_program()).args(["launch", "--check", "--open-to-anyone"]);
        check.arg(format!("--machine-id={}", a.label())).arg("--data-dir").arg(a.data_dir());
        let refusal = a.ns()?.finish(check, "")?;
        ensure!(!refusal.success() && refusal.output().contains(&trust), "{refusal:?}");

        a.stop_agent()?;
        a.launch(&options.flag(&trust))?;
        eventually("the trusted peer is reached", || {
            probe::ping(pair.one.ns(), distant.ip())?;
            probe::ping(distant.ns(), pair.one.ip())
        })
    });
}
