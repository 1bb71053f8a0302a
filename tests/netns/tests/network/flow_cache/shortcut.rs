//! The shortcut sends and accepts the same VXLAN packets as the kernel, and only where it skips nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use weave_netns::HostOptions;
use weave_netns::host::wire;
use weave_netns::probe::Probe;
use weave_netns::wait::{deadline, within};

use super::*;

const VXLAN_PORT: u16 = 6784;
const VNI: u32 = 6784;
/// Places in a VXLAN frame.
const OUTER_IP: usize = 14;
const OUTER_UDP: usize = 34;
const INNER_IP: usize = 64;
const INNER_UDP: usize = 84;

/// Counts the VXLAN packets that do not take the shortcut.
const OUTER_COUNTERS: &str = "table inet other {
    counter input { }
    counter output { }
    chain input { type filter hook input priority 10; udp dport 6784 counter name input; }
    chain output { type filter hook output priority 10; udp dport 6784 counter name output; }
}";

/// Starts two nodes on one cable, with VXLAN as their only method. Only the second one gets `flags`.
fn wired_pair(lab: &Lab, flags: &[&str]) -> Result<Pair> {
    launch_pair(wired_hosts(lab)?, flags)
}

fn wired_hosts(lab: &Lab) -> Result<Vec<Arc<Host>>> {
    let host = |name| lab.host_with(HostOptions::new(name).without_uplink());
    let hosts = vec![host("a")?, host("b")?];
    wire(&hosts[0], &hosts[1])?;
    Ok(hosts)
}

fn launch_pair(hosts: Vec<Arc<Host>>, flags: &[&str]) -> Result<Pair> {
    for (host, flags) in hosts.iter().zip([&[][..], flags]) {
        let options = AgentOptions::founder(2, &others(&hosts, host)).capabilities(&SHIPPED_CAPABILITIES);
        host.launch(&options.flag("--methods=fastdp").flags(flags))?;
        host.ns()?.nft(&format!("{COUNTERS}\n{OUTER_COUNTERS}"))?;
    }
    Pair::from_hosts(hosts)
}

fn set_offloads(pair: &Pair, offloads: &str) -> Result<()> {
    pair.hosts
        .iter()
        .try_for_each(|host| host.ns()?.run(&format!("ethtool -K {UPLINK} {offloads}")).map(drop))
}

/// Waits until so many VXLAN packets per echo pass a node's firewall. That is 1 for each direction without the shortcut.
fn wait_outer_per_echo(host: &Host, flow: &Flow, expected: u8) -> Result<()> {
    let what = format!("{expected} packets per echo pass the firewall of {}", host.name());
    eventually(&what, || {
        let before_reset = flow.echoes();
        host.ns()?.run("nft reset counters")?;
        let after_reset = flow.echoes();
        // On a busy machine, many echoes arrive while `nft` runs. Half of them count, and the sample grows with them.
        flow.wait_echoes((4 * (after_reset - before_reset)).clamp(SAMPLE, 5 * SAMPLE))?;
        let before_list = flow.echoes();
        let listed: Value = serde_json::from_str(&host.ns()?.run("nft -j list counters")?)?;
        let echoes = (before_list + flow.echoes() - before_reset - after_reset) / 2;
        let packets = |name: &str| {
            let found =
                listed["nftables"].as_array().into_iter().flatten().find(|it| it["counter"]["name"] == name);
            found.and_then(|it| it["counter"]["packets"].as_f64()).context("no counter")
        };
        let share = (packets("input")? + packets("output")?) / echoes as f64;
        ensure!((share - f64::from(expected)).abs() < 0.4, "{share}: {:?}", cache_status(host).ok());
        Ok(())
    })
}

fn wait_shown(host: &Host, text: &str) -> Result<()> {
    eventually(&format!("the status says `{text}`"), || {
        let shown = host.weave(&["status"])?;
        ensure!(shown.lines().any(|line| line.contains("Shortcut: ") && line.contains(text)), "{shown}");
        Ok(())
    })
}

/// Returns a socket in each pod. The first is connected to the second.
fn sockets(pair: &Pair) -> Result<(UdpSocket, UdpSocket)> {
    let bind = |pod: &Pod| {
        let address = SocketAddr::new(pod.ip(), BACKEND_PORT);
        pod.ns().enter(|| UdpSocket::bind(address))
    };
    let sender = bind(&pair.one)??;
    let receiver = bind(&pair.other)??;
    sender.connect(receiver.local_addr()?)?;
    receiver.set_read_timeout(Some(deadline()))?;
    Ok((sender, receiver))
}

/// Returns the different frames that end with `x`, without the identifications of IPv4 and the checksums that cover them.
fn captured_frames(capture: &RawLink, ip_headers: &[usize]) -> Result<BTreeSet<Vec<u8>>> {
    let mut frames = BTreeSet::new();
    let mut buffer = [0; 2000];
    while let Some(frame) = capture.receive(Duration::ZERO, &mut buffer)? {
        if !frame.ends_with(b"xxxx") {
            continue;
        }
        let mut frame = frame.to_vec();
        for &header in ip_headers {
            if frame[header] == 0x45 {
                frame[header + 4..][..2].fill(0);
                frame[header + 10..][..2].fill(0);
            }
        }
        frames.insert(frame);
    }
    Ok(frames)
}

in_both_families!(captures_are_equal_with_and_without_the_shortcut);
fn captures_are_equal_with_and_without_the_shortcut(family: Family) {
    const AF11: u8 = 0x28;
    family.run_in_lab(|lab| {
        let pair = wired_pair(lab, &[])?;
        // The captures then have complete checksums, and the receivers verify them.
        set_offloads(&pair, "tx off gro on")?;
        let (sender, receiver) = sockets(&pair)?;
        let capture = |passing: RangeInclusive<u64>| {
            let on_cable = RawLink::listen(&*pair.hosts[1].ns()?, UPLINK)?;
            let in_pod = RawLink::listen(pair.other.ns(), "eth0")?;
            let sent = counter(&pair.hosts[0], "output")?;
            let received = counter(&pair.hosts[1], "input")?;
            for number in 0..SAMPLE as usize {
                let class = AF11 | (number % 4) as u8;
                if family == Family::Ipv4 {
                    sockopt::set_ip_tos(&sender, class)?;
                } else {
                    sockopt::set_ipv6_tclass(&sender, class.into())?;
                }
                sender.send(&vec![b'x'; [1300, 101, 4][number % 3]])?;
                receiver.recv(&mut [0])?;
            }
            let sent = counter(&pair.hosts[0], "output")? - sent;
            let received = counter(&pair.hosts[1], "input")? - received;
            ensure!(
                passing.contains(&sent) && passing.contains(&received),
                "{sent} and {received} pass the firewalls"
            );
            Ok([captured_frames(&on_cable, &[OUTER_IP, INNER_IP])?, captured_frames(&in_pod, &[OUTER_IP])?])
        };
        let with = eventually("both nodes take the shortcut", || capture(0..=SAMPLE / 4))?;
        for host in &pair.hosts {
            host.ns()?.run(&format!("tc qdisc add dev {UPLINK} clsact"))?;
        }
        let without = eventually("no node takes the shortcut", || capture(SAMPLE..=u64::MAX))?;
        ensure!(
            with == without && with.iter().all(|frames| frames.len() == 4 * 3),
            "{with:x?}\n{without:x?}"
        );
        Ok(())
    });
}

/// Waits until short connections use each other's leases on both nodes, while their inner packets pass the firewalls.
fn wait_short_connections_take_it(pair: &Pair) -> Result<()> {
    /// The handshake, a byte and a FIN.
    const MIN_PACKETS: u64 = 5;
    let server = SocketAddr::new(pair.other.ip(), BACKEND_PORT);
    let listener = pair.other.ns().enter(|| TcpListener::bind(server))??;
    // One thread serves both ends. On a busy machine, a switch to another thread can outlast a lease.
    let connect = || -> Result<()> {
        let mut client = TcpStream::connect_timeout(&server, deadline())?;
        client.set_read_timeout(Some(deadline()))?;
        listener.accept()?.0.write_all(&[0])?;
        Ok(client.read_to_end(&mut Vec::new()).map(drop)?)
    };
    eventually("short connections take the shortcut", || {
        for host in &pair.hosts {
            host.ns()?.run("nft reset counters")?;
        }
        pair.one.ns().enter(|| (0..SAMPLE).try_for_each(|_| connect()))??;
        for host in &pair.hosts {
            let inner = counter(host, "ordinary")?;
            ensure!(inner >= MIN_PACKETS * SAMPLE, "only {inner} inner packets pass the firewall");
            for direction in ["input", "output"] {
                let outer = counter(host, direction)?;
                // A connection that begins its own lease has at least one such packet.
                ensure!(
                    outer < SAMPLE,
                    "{outer} of {inner} packets pass {direction}: {}",
                    cache_status(host)?
                );
            }
        }
        Ok(())
    })
}

in_both_families!(short_connections_take_the_shortcut_and_meet_all_rules);
fn short_connections_take_the_shortcut_and_meet_all_rules(family: Family) {
    family.run_in_lab(|lab| {
        let pair = wired_pair(lab, &[])?;
        // The receivers then verify all checksums.
        set_offloads(&pair, "tx off gro on")?;
        let node = pair.hosts[1].ns()?;
        // The rules look at an inner port. If they dropped the agents' probes, an agent could turn the offloads of VXLAN off.
        let inner_ports = INNER_IP - OUTER_UDP + if family == Family::Ipv4 { 20 } else { 40 };
        let dropping = |port_at: usize| format!("udp dport {VXLAN_PORT} @th,{},16 {PORT} drop", 8 * port_at);
        let ensure_applies = |hook: &str, rule: &str, delay: Duration| {
            wait_short_connections_take_it(&pair)?;
            node.nft(&format!(
                "table inet late {{ chain late {{ type filter hook {hook} priority 0; {rule}; }}; }}"
            ))?;
            pause(delay);
            let dropped = Probe::tcp(pair.one.ns(), pair.other.service()).ensure_dropped();
            node.nft("delete table inet late")?;
            dropped.with_context(|| format!("`{rule}` in {hook}"))
        };
        ensure_applies("forward", "ct state new drop", Duration::ZERO)?;
        for (hook, port_at) in [("input", inner_ports + 2), ("output", inner_ports)] {
            // A packet that the rule lets pass renews the lease of its outer flow, which the probe may share. Each
            // attempt begins with new leases, so one that outlasts its time fails them all.
            eventually("the rule applies after the leases", || {
                ensure_applies(hook, &dropping(port_at), END_OF_LEASES)
            })?;
        }
        for ns in [pair.one.ns(), pair.other.ns(), &*pair.hosts[0].ns()?, &*node] {
            let errors = ns.run("nstat -as *CsumErrors *InHdrErrors")?;
            ensure!(!errors.contains("Errors"), "{}: {errors}", ns.name());
        }
        Ok(())
    });
}

/// Sends short flows until most of their packets take the shortcut. Checks that each has one outer source port, and returns these.
fn outer_ports_of_flows(pair: &Pair) -> Result<BTreeSet<u16>> {
    const PACKETS_PER_FLOW: u64 = 6;
    let to = SocketAddr::new(pair.other.ip(), BACKEND_PORT);
    let receiver = pair.other.ns().enter(|| UdpSocket::bind(to))??;
    receiver.set_read_timeout(Some(deadline()))?;
    let on_cable = RawLink::listen(&*pair.hosts[1].ns()?, UPLINK)?;
    let port_at = |frame: &[u8], at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);

    let ports_by_flow = eventually("the flows take the shortcut", || {
        let mut ports_by_flow = BTreeMap::<u16, BTreeSet<u16>>::new();
        let before = counter(&pair.hosts[0], "output")?;
        for _ in 0..SAMPLE {
            let sender = pair.one.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
            for _ in 0..PACKETS_PER_FLOW {
                sender.send_to(b"xxxx", to)?;
                receiver.recv(&mut [0])?;
            }
            for frame in captured_frames(&on_cable, &[])? {
                ports_by_flow
                    .entry(port_at(&frame, INNER_UDP))
                    .or_default()
                    .insert(port_at(&frame, OUTER_UDP));
            }
        }
        let passed = counter(&pair.hosts[0], "output")? - before;
        ensure!(passed < SAMPLE * PACKETS_PER_FLOW / 2, "{passed} packets pass the firewall");
        Ok(ports_by_flow)
    })?;
    ensure!(ports_by_flow.values().all(|ports| ports.len() == 1), "{ports_by_flow:?}");
    Ok(ports_by_flow.into_values().flatten().collect())
}

#[test]
#[ignore = "needs root: make test"]
fn flows_spread_over_few_source_ports_and_each_keeps_its_own() {
    run_in_lab(|lab| {
        let ports = outer_ports_of_flows(&wired_pair(lab, &[])?)?;
        ensure!(ports.len() > 24 && ports.iter().all(|port| (49152..=49184).contains(port)), "{ports:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn device_of_an_older_agent_stays_and_has_the_shortcut() {
    run_in_lab(|lab| {
        let hosts = wired_hosts(lab)?;
        hosts[0].ns()?.ip(&format!(
            "link add weave-vx type vxlan id {VNI} dstport {VXLAN_PORT} nolearning udpcsum tos inherit"
        ))?;
        let pair = launch_pair(hosts, &[])?;
        let ports = outer_ports_of_flows(&pair)?;
        ensure!(ports.len() > 128, "{ports:?}");

        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        pair.hosts.iter().try_for_each(|host| wait_outer_per_echo(host, &flow, 0))
    });
}

/// Returns a socket and a destination whose packets reach the uplink with the same outer checksum, whether or not `weave-vx` has
/// checksum offload. The offload is on afterwards.
fn flow_with_ambiguous_checksum(pair: &Pair) -> Result<(UdpSocket, Ipv4Addr)> {
    /// Each socket has the right one of the 33 outer source ports by chance.
    const MAX_SOCKETS: usize = 2000;
    let node = pair.hosts[0].ns()?;
    let on_cable = RawLink::listen(&*pair.hosts[1].ns()?, UPLINK)?;
    let bind = || anyhow::Ok(pair.one.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??);
    let outer_checksum = |sender: &UdpSocket, to: Ipv4Addr| {
        sender.send_to(b"xxxx", (to, BACKEND_PORT))?;
        let mut buffer = [0; 2000];
        loop {
            let frame = on_cable.receive(deadline(), &mut buffer)?.context("no packet is on the cable")?;
            // An ICMP error ends with the same data.
            if frame.ends_with(b"xxxx") && frame.len() == INNER_UDP + 12 {
                return anyhow::Ok(u32::from(u16::from_be_bytes([
                    frame[OUTER_UDP + 6],
                    frame[OUTER_UDP + 7],
                ])));
            }
        }
    };

    let sender = bind()?;
    let pod = pair.other.address();
    node.run("ethtool -K weave-vx tx off")?;
    let unfinished = outer_checksum(&sender, pod)?;
    node.run("ethtool -K weave-vx tx on")?;
    let complete = outer_checksum(&sender, pod)?;
    // The complete checksum grows with the inner destination, modulo 0xffff.
    let low_half = ((pod.to_bits() & 0xffff) + unfinished + 0xffff - complete) % 0xffff;
    let to = Ipv4Addr::from_bits(pod.to_bits() & !0xffff | low_half);
    for _ in 0..MAX_SOCKETS {
        let sender = bind()?;
        if outer_checksum(&sender, to)? == unfinished {
            return Ok((sender, to));
        }
    }
    anyhow::bail!("no flow to {to} has the checksum {unfinished:x}")
}

#[test]
#[ignore = "needs root: make test"]
fn checksum_that_is_right_by_chance_begins_no_lease_without_offload() {
    run_in_lab(|lab| {
        let pair = wired_pair(lab, &[])?;
        let a = &pair.hosts[0];
        let (sender, ambiguous) = flow_with_ambiguous_checksum(&pair)?;
        let passing_firewall = |to: Ipv4Addr| {
            let before = counter(a, "output")?;
            (0..SAMPLE).try_for_each(|_| sender.send_to(b"xxxx", (to, BACKEND_PORT)).map(drop))?;
            Ok(counter(a, "output")? - before)
        };
        let usual = || passing_firewall(pair.other.address());
        until("a usual flow takes the shortcut", usual, |passed| *passed < SAMPLE / 2)?;

        a.ns()?.run("ethtool -K weave-vx tx off")?;
        pause(END_OF_LEASES);
        let passed = passing_firewall(ambiguous)?;
        ensure!(passed >= SAMPLE, "only {passed} of {SAMPLE} packets pass the firewall");
        Ok(())
    });
}

/// Returns a copy of a frame with other bits in one byte. The checksum of the outer IP header is right, unless it has that byte.
fn with_flipped(frame: &[u8], at: usize, bits: u8) -> Result<Vec<u8>> {
    let mut frame = frame.to_vec();
    frame[at] ^= bits;
    if at != OUTER_IP + 10 {
        let (header, _) = etherparse::Ipv4Header::from_slice(&frame[OUTER_IP..])?;
        frame[OUTER_IP + 10..][..2].copy_from_slice(&header.calc_header_checksum().to_be_bytes());
    }
    Ok(frame)
}

#[test]
#[ignore = "needs root: make test"]
fn forged_and_damaged_packets_of_a_cached_flow_reach_no_pod() {
    run_in_lab(|lab| {
        let pair = wired_pair(lab, &[])?;
        set_offloads(&pair, "tx off gro on")?;
        let (a, b) = (&pair.hosts[0], &pair.hosts[1]);
        let (_sender, receiver) = sockets(&pair)?;
        let [from, to] = [&pair.one, &pair.other].map(|pod| SocketAddrV4::new(pod.address(), BACKEND_PORT));
        let inner_macs = (b.ns()?.mac("weave-vx")?, a.ns()?.mac("weave-vx")?);
        let outer_macs = (b.ns()?.mac(UPLINK)?, a.ns()?.mac(UPLINK)?);
        let frame = |sender, vni, data: &[u8]| {
            let content = packet::vxlan(vni, &packet::udp_frame(inner_macs, from, to, data));
            packet::udp_frame(
                outer_macs,
                SocketAddrV4::new(sender, 50000),
                SocketAddrV4::new(b.address(), VXLAN_PORT),
                &content,
            )
        };
        let right = frame(a.address(), VNI, b"right");
        let base = frame(a.address(), VNI, b"-xxxx");
        let stranger = Ipv4Addr::from_bits(a.address().to_bits() + 50);
        let wrong = [
            ("sender", frame(stranger, VNI, b"-xxxx")),
            ("VNI", frame(a.address(), 1, b"-xxxx")),
            ("MAC address", with_flipped(&base, 5, 1)?),
            ("congestion mark without ECN", with_flipped(&base, OUTER_IP + 1, 3)?),
            ("length", with_flipped(&base, OUTER_IP + 2, 1)?),
            ("fragment", with_flipped(&base, OUTER_IP + 6, 0x20)?),
            ("IP checksum", with_flipped(&base, OUTER_IP + 10, 1)?),
            ("UDP checksum", with_flipped(&base, OUTER_UDP + 6, 1)?),
            ("data", with_flipped(&base, base.len() - 5, 1)?),
        ];
        let cable = RawLink::open(&*a.ns()?, UPLINK)?;
        let in_pod = RawLink::listen(pair.other.ns(), "eth0")?;
        for (fault, wrong) in wrong {
            eventually(&format!("the flow takes the shortcut next to a wrong {fault}"), || {
                let before = counter(b, "input")?;
                for number in 0..SAMPLE {
                    if number % 10 == 5 {
                        cable.send(&wrong)?;
                    }
                    cable.send(&right)?;
                    receiver.recv(&mut [0])?;
                    pause(INTERVAL / 4);
                }
                let passed = counter(b, "input")? - before;
                ensure!(passed < SAMPLE / 2, "{passed} packets pass the firewall: {}", cache_status(b)?);
                Ok(())
            })?;
            let arrived = captured_frames(&in_pod, &[])?;
            ensure!(arrived.is_empty(), "with a wrong {fault}: {arrived:x?}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn ipsec_ends_the_shortcut_and_gets_no_plain_packet() {
    run_in_lab(|lab| {
        let pair = wired_pair(lab, &["--no-shortcut"])?;
        let (a, b) = (&pair.hosts[0], &pair.hosts[1]);
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        wait_outer_per_echo(a, &flow, 0)?;
        wait_cached(b, &flow)?;
        wait_outer_per_echo(b, &flow, 2)?;
        wait_shown(b, "off (--no-shortcut)")?;

        a.ns()?.ip("xfrm policy add dst 192.0.2.1 dir in tmpl proto esp")?;
        wait_shown(a, "the node has IPsec policies")?;
        wait_outer_per_echo(a, &flow, 2)?;
        a.ns()?.ip("xfrm policy flush")?;
        wait_outer_per_echo(a, &flow, 0)?;

        // Without keys, the kernel drops these packets.
        a.ns()?.ip(&format!(
            "xfrm policy add dst {} proto udp dport {VXLAN_PORT} dir out tmpl proto esp",
            b.address()
        ))?;
        wait_shown(a, "the node has IPsec policies")?;
        let before = counter(b, "input")?;
        ensure_flow_stops(&pair, &pair.other)?;
        ensure!(counter(b, "input")? == before, "plain packets arrive");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_rules_and_neighbours_of_the_uplink_apply_within_a_lease() {
    run_in_lab(|lab| {
        let pair = wired_pair(lab, &[])?;
        let a = &pair.hosts[0];
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let peer = pair.hosts[1].address();
        let dropping = |hook| {
            format!(
                "nft add table ip late {{ chain late {{ type filter hook {hook} priority 0; udp dport {VXLAN_PORT} drop; }}; }}"
            )
        };
        for (change, undo, receiver) in [
            (dropping("input"), "nft delete table ip late".to_owned(), &pair.one),
            (dropping("output"), "nft delete table ip late".to_owned(), &pair.other),
            (format!("ip route add blackhole {peer}"), format!("ip route delete {peer}"), &pair.other),
            (
                format!("ip neigh replace {peer} dev {UPLINK} lladdr 02:00:00:00:00:01"),
                format!("ip neigh delete {peer} dev {UPLINK}"),
                &pair.other,
            ),
        ] {
            wait_outer_per_echo(a, &flow, 0)?;
            a.ns()?.run(&change)?;
            ensure_flow_stops(&pair, receiver).context(change)?;
            a.ns()?.run(&undo)?;
        }
        wait_outer_per_echo(a, &flow, 0)?;
        a.kill_agent()?;
        wait_outer_per_echo(a, &flow, 2)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_obstacles_end_the_shortcut_and_are_named() {
    const DELETE: &str = "nft delete table ip late";
    run_in_lab(|lab| {
        let pair = wired_pair(lab, &[])?;
        let a = &pair.hosts[0];
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let rule = |action| {
            format!(
                "nft add table ip late {{ chain late {{ type filter hook output priority 0; {action}; }}; }}"
            )
        };
        for (change, undo, directions, reason) in [
            (
                "tc qdisc add dev eth0 clsact",
                "tc qdisc delete dev eth0 clsact",
                2,
                "eth0 has an ingress qdisc",
            ),
            (
                "tc qdisc add dev weave-vx root pfifo",
                "tc qdisc delete dev weave-vx root",
                2,
                "weave-vx has a qdisc",
            ),
            (rule("meta mark set 1").as_str(), DELETE, 1, "marks, changes or diverts"),
            (rule("ip dscp set af11").as_str(), DELETE, 1, "marks, changes or diverts"),
            ("ethtool -K weave-vx tx off", "ethtool -K weave-vx tx on", 1, "checksum offload is off"),
        ] {
            wait_outer_per_echo(a, &flow, 0)?;
            a.ns()?.run(change)?;
            wait_outer_per_echo(a, &flow, directions).with_context(|| change.to_owned())?;
            wait_shown(a, reason)?;
            a.ns()?.run(undo)?;
        }
        a.ns()?.ip_batch(&format!(
            "link add lan up type bridge\nlink set {UPLINK} master lan\naddress flush dev {UPLINK}\naddress add {}/24 dev lan\n",
            a.address()
        ))?;
        wait_shown(a, "the uplink lan is a device of type bridge")?;
        wait_outer_per_echo(a, &flow, 2)
    });
}

in_both_families!(
    long_streams_arrive_whole_and_merged_with_each_offload_off,
    ignore = "needs root: make test STAGE=long"
);
fn long_streams_arrive_whole_and_merged_with_each_offload_off(family: Family) {
    const BYTES: usize = 16 << 20;
    const TUNNELS: [&str; 2] = ["tx-udp_tnl-segmentation", "tx-udp_tnl-csum-segmentation"];
    family.run_in_lab(|lab| {
        let pair = wired_pair(lab, &[])?;
        let service = add_service(&pair.hosts[0], 1, pair.other.service(), false)?;
        let received_packets = || -> Result<u64> {
            let shown: Value = serde_json::from_str(&pair.other.ns().ip("-j -s link show eth0")?)?;
            shown[0]["stats64"]["rx"]["packets"].as_u64().context("no counter")
        };
        let mean_len_of_stream = || -> Result<u64> {
            let before = received_packets()?;
            probe::transfer(pair.one.ns(), service, BYTES)?;
            Ok(BYTES as u64 / (received_packets()? - before))
        };
        set_offloads(&pair, &format!("gro off {} off {} off", TUNNELS[0], TUNNELS[1]))?;
        let flow = Flow::tcp(pair.one.ns(), service, INTERVAL)?;
        wait_outer_per_echo(&pair.hosts[1], &flow, 0)?;
        flow.finish()?;
        let mean_len = mean_len_of_stream()?;
        ensure!(mean_len > 3000, "behind an uplink that merges nothing, packets have {mean_len} bytes");

        set_offloads(&pair, &format!("gro on {} on {} on", TUNNELS[0], TUNNELS[1]))?;
        // A veth merges packets only if its other end has no TSO. So that is the first.
        for offload in ["tso", TUNNELS[0], TUNNELS[1], "gso", "sg", "rx", "tx", "gro"] {
            set_offloads(&pair, &format!("{offload} off"))?;
            let is_merging = offload != "gro";
            // In the end, only the ordinary way verifies the checksums of arriving packets.
            let flow = Flow::tcp(pair.one.ns(), service, INTERVAL)?;
            wait_outer_per_echo(&pair.hosts[0], &flow, u8::from(!is_merging)).context(offload)?;
            flow.finish()?;
            let mean_len = mean_len_of_stream().context(offload)?;
            ensure!(!is_merging || mean_len > 3000, "without {offload}, packets have {mean_len} bytes");
        }
        for ns in [pair.one.ns(), pair.other.ns(), &*pair.hosts[0].ns()?, &*pair.hosts[1].ns()?] {
            let errors = ns.run("nstat -as *CsumErrors *InHdrErrors")?;
            ensure!(!errors.contains("Errors"), "{}: {errors}", ns.name());
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_revoked_peer_loses_its_shortcut() {
    run_in_lab(|lab| {
        let [admin, lost] = lab.locked_mesh(["admin", "lost"], &["--encrypt=false"])?;
        admin.ns()?.nft(OUTER_COUNTERS)?;
        let pair = Pair::from_hosts(vec![lost, admin])?;
        let (lost, admin) = (&pair.hosts[0], &pair.hosts[1]);
        pair.wait_methods(["fastdp"; 2])?;
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        wait_outer_per_echo(admin, &flow, 0)?;
        // Without its agent, the node never learns of its revocation, and goes on sending.
        lost.stop_agent()?;
        admin.weave(&["revoke", "--yes", "--no-wait", "lost"])?;
        within(Duration::from_secs(5), "no packet reaches the pod", || {
            let in_pod = RawLink::listen(pair.other.ns(), "eth0")?;
            ensure!(
                in_pod.receive(Duration::from_millis(500), &mut [0; 2000])?.is_none(),
                "a packet arrives"
            );
            Ok(())
        })
    });
}
