//! The flow cache forwards the packets of busy flows as the ordinary way does, and only as long as that does.

mod limits;
mod policies;
mod sequences;
mod shortcut;

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use quinn_udp::{Transmit, UdpSockRef, UdpSocketState};
use rustix::net::sockopt;
use serde_json::Value;
use weave_netns::agent::SHIPPED_CAPABILITIES;
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::lab::others;
use weave_netns::ns::Netns;
use weave_netns::pair::BLOCK_SLEEVE;
use weave_netns::probe::{self, Flow, PORT};
use weave_netns::raw_link::RawLink;
use weave_netns::wait::{deadline, pause, until, within};
use weave_netns::{
    AgentOptions, Family, Host, Lab, Pair, Pod, eventually, in_both_families, packet, run_in_lab,
};

/// The time between two messages of a busy flow.
const INTERVAL: Duration = Duration::from_millis(2);
/// So many echoes are compared with the packets that take the ordinary way meanwhile.
const SAMPLE: u64 = 200;
const BACKEND_PORT: u16 = 4000;
/// Two leases. The kernel's clock ends them, so they last no longer on a busy machine.
const END_OF_LEASES: Duration = Duration::from_millis(200);

/// Counts the packets that take the ordinary way. Drops invalid ones, as kube-proxy does.
const COUNTERS: &str = "table inet other {
    counter ordinary { }
    counter invalid { }
    chain forward {
        type filter hook forward priority 10;
        counter name ordinary
        ct state invalid counter name invalid drop
    }
}";

/// Starts two agents with the rights of the manifest.
fn pair(lab: &Lab) -> Result<Pair> {
    pair_with(lab, &[])
}

fn pair_with(lab: &Lab, flags: &[&str]) -> Result<Pair> {
    let hosts = vec![lab.host("a")?, lab.host("b")?];
    for host in &hosts {
        host.launch(
            &AgentOptions::founder(2, &others(&hosts, host)).capabilities(&SHIPPED_CAPABILITIES).flags(flags),
        )?;
        host.ns()?.nft(COUNTERS)?;
    }
    Pair::from_hosts(hosts)
}

fn counter(host: &Host, name: &str) -> Result<u64> {
    let listed: Value =
        serde_json::from_str(&host.ns()?.run(&format!("nft -j list counter inet other {name}"))?)?;
    listed["nftables"][1]["counter"]["packets"].as_u64().with_context(|| listed.to_string())
}

/// Returns how many packets per echo take the ordinary way through a node. That is 2 without the cache.
fn ordinary_per_echo(host: &Host, flow: &Flow) -> Result<f64> {
    let (ordinary, echoes) = (counter(host, "ordinary")?, flow.echoes());
    flow.wait_echoes(SAMPLE)?;
    let echoes = flow.echoes() - echoes;
    Ok((counter(host, "ordinary")? - ordinary) as f64 / echoes as f64)
}

/// Waits until a node's only flow is cached in both directions.
fn wait_cached(host: &Host, flow: &Flow) -> Result<()> {
    eventually(&format!("{} caches the flow", host.name()), || {
        let share = ordinary_per_echo(host, flow)?;
        ensure!(share < 0.5, "{share} packets per echo take the ordinary way");
        Ok(())
    })
}

/// Runs a new UDP flow for so many echoes, and checks that at least `per_echo` packets of each take the ordinary way.
fn ensure_uncached(pair: &Pair, host: &Host, echoes: u64, per_echo: u64) -> Result<()> {
    let before = counter(host, "ordinary")?;
    let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
    flow.wait_echoes(echoes)?;
    let report = flow.finish()?;
    let (ordinary, echoes) = (counter(host, "ordinary")? - before, report.sent - report.lost);
    ensure!(
        ordinary >= per_echo * echoes,
        "with {echoes} echoes, only {ordinary} packets take the ordinary way"
    );
    Ok(())
}

/// Checks that the first pod goes on sending its UDP flow after the current leases, and that `receiver` gets nothing of it.
fn ensure_flow_stops(pair: &Pair, receiver: &Pod) -> Result<()> {
    pause(END_OF_LEASES);
    let filter = format!("udp port {PORT}");
    let arrived = Capture::inbound(receiver.ns(), "eth0", &filter)?;
    let sent = Capture::start(pair.one.ns(), "eth0", &filter)?;
    until("the pod sends more datagrams", || Ok(sent.lines().len() as u64), |sent| *sent >= SAMPLE / 2)?;
    let arrived = arrived.finish()?;
    ensure!(arrived.is_empty(), "{} still receives the flow: {:?}", receiver.name(), arrived.first());
    Ok(())
}

/// Adds a Service that leads to a pod, and returns its address. `masks` hides the client, as kube-proxy does for some Services.
fn add_service(host: &Host, number: u8, backend: SocketAddr, masks: bool) -> Result<SocketAddr> {
    let (family, address) = if backend.is_ipv4() {
        ("ip", format!("10.96.0.{number}"))
    } else {
        ("ip6", format!("fd00:96::{number}"))
    };
    let mark = if masks { "meta mark set 0x4000" } else { "" };
    host.ns()?.nft(&format!(
        "table {family} proxy {{ chain services {{ type nat hook prerouting priority dstnat;
         {family} daddr {address} meta l4proto {{ tcp, udp }} {mark} dnat to {backend}; }}; }}"
    ))?;
    Ok(SocketAddr::new(address.parse()?, 80))
}

fn add_rule(host: &Host, rule: &str) -> Result<()> {
    host.ns()?.nft(&format!("insert rule inet other forward {rule}")).map(drop)
}

fn cache_status(host: &Host) -> Result<Value> {
    Ok(host.status(&[])?["node"]["flow_cache"].clone())
}

in_both_families!(busy_flows_skip_the_firewall_and_arrive_unchanged);
fn busy_flows_skip_the_firewall_and_arrive_unchanged(family: Family) {
    check_busy_flows(family, &[]);
}

in_both_families!(
    long_encrypted_flows_skip_the_firewall_and_arrive_unchanged,
    ignore = "needs root: make test STAGE=long"
);
fn long_encrypted_flows_skip_the_firewall_and_arrive_unchanged(family: Family) {
    check_busy_flows(family, &["--methods=sleeve"]);
}

fn check_busy_flows(family: Family, flags: &[&str]) {
    family.run_in_lab(|lab| {
        let pair = pair_with(lab, flags)?;
        let (a, b, client) = (&pair.hosts[0], &pair.hosts[1], pair.one.ns());
        let near = a.pod("near")?;
        let _server = near.serve()?;
        // Requests have complete checksums, and those of replies are completed after the translation. Receivers verify both.
        client.run("ethtool -K eth0 tx off")?;
        a.ns()?.run(&format!("ethtool -K {} tx off", pair.one.host_interface()?))?;
        let targets = [
            pair.other.service(),
            near.service(),
            add_service(a, 1, pair.other.service(), false)?,
            add_service(a, 2, pair.other.service(), true)?,
            add_service(a, 3, pair.one.service(), true)?,
        ];
        let hop_limit = if family == Family::Ipv4 { "ip[8]" } else { "ip6[7]" };
        let wrong_hops =
            Capture::inbound(pair.other.ns(), "eth0", &format!("(tcp or udp) and {hop_limit} != 62"))?;
        for (target, start) in
            targets.into_iter().flat_map(|target| [Flow::tcp, Flow::udp].map(|it| (target, it)))
        {
            let flow = start(client, target, INTERVAL)?;
            wait_cached(a, &flow).with_context(|| format!("to {target}"))?;
            wait_cached(b, &flow)?;
            let report = flow.finish()?;
            ensure!(report.lost == 0, "to {target}: {report:?}");
        }
        targets.into_iter().try_for_each(|target| probe::transfer(client, target, 8 << 20))?;
        ensure!(wrong_hops.finish()?.is_empty(), "two nodes must count two hops");
        for pod in [&pair.one, &pair.other, &near] {
            let errors = pod.ns().run("nstat -as *CsumErrors *InHdrErrors")?;
            ensure!(!errors.contains("Errors"), "{}: {errors}", pod.name());
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn rules_of_other_programs_apply_to_cached_flows() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let (a, node) = (&pair.hosts[0], pair.hosts[0].ns()?);
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        wait_cached(a, &flow)?;
        add_rule(a, "meta l4proto udp drop")?;
        ensure_flow_stops(&pair, &pair.other)?;
        drop(flow);
        for rule in ["meta mark set 1", "ip dscp set af11", "ip ttl set 9", "ct mark set 1"] {
            node.nft(&format!("flush chain inet other forward\n{COUNTERS}"))?;
            add_rule(a, &format!("udp dport {PORT} {rule}"))?;
            ensure_uncached(&pair, a, 3 * SAMPLE, 1).context(rule)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn flow_to_a_host_port_is_cached_and_a_trace_passes_beside_it() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let (a, b) = (&pair.hosts[0], &pair.hosts[1]);
        let near = a.pod("near")?;
        let _server = near.serve()?;
        a.ns()?.nft(&format!(
            "table ip portmap {{ chain ports {{ type nat hook prerouting priority dstnat;
             fib daddr type local tcp dport 80 dnat to {}; }}; }}",
            near.service()
        ))?;
        let flow = Flow::tcp(pair.one.ns(), SocketAddr::from((a.address(), 80)), INTERVAL)?;
        wait_cached(a, &flow)?;
        ensure!(flow.finish()?.lost == 0);

        let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let ensure_trace = |code, text: &str| {
            let ends = [pair.one.address().to_string(), pair.other.service().to_string()];
            let trace = a.try_weave(&["trace", &ends[0], &ends[1]])?;
            ensure!(trace.code == Some(code) && trace.output().contains(text), "{trace:?}");
            Ok(())
        };
        pair.hosts.iter().try_for_each(|host| wait_cached(host, &flow))?;
        ensure_trace(0, "answer")?;
        add_rule(b, "ct state new drop")?;
        ensure_trace(1, "b drops the packet").context("a rule that the cached flow does not meet")?;
        wait_cached(b, &flow)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_with_a_limit_of_its_bandwidth_is_not_cached() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let (a, b) = (&pair.hosts[0], &pair.hosts[1]);
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        wait_cached(a, &flow)?;
        a.ns()?.run(&format!("tc qdisc add dev {} ingress", pair.one.host_interface()?))?;
        until("the permit ends", || ordinary_per_echo(a, &flow), |share| *share >= 0.95)?;
        wait_cached(b, &flow)?;
        flow.finish()?;
        ensure_uncached(&pair, a, 5 * SAMPLE, 1).context("there is a new permit")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn packets_to_a_pod_skip_its_port_unless_that_has_a_qdisc() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let (node, port) = (pair.hosts[1].ns()?, pair.other.host_interface()?);
        let packets = |ns: &Netns, device: &str, direction: &str| -> Result<f64> {
            let shown: Value = serde_json::from_str(&ns.run(&format!("ip -j -s link show {device}"))?)?;
            shown[0]["stats64"][direction]["packets"].as_f64().context("no counter")
        };
        let wait_share = |expected: RangeInclusive<f64>| {
            let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
            wait_cached(&pair.hosts[1], &flow)?;
            eventually(&format!("the port sends {expected:?} of what the pod receives"), || {
                // The port counts for longer than the pod. On a busy machine, the difference is most of the time.
                let sent_before = packets(&node, &port, "tx")?;
                let received_before = packets(pair.other.ns(), "eth0", "rx")?;
                flow.wait_echoes(SAMPLE)?;
                let received = packets(pair.other.ns(), "eth0", "rx")? - received_before;
                let sent = packets(&node, &port, "tx")? - sent_before;
                ensure!(
                    received >= SAMPLE as f64 && expected.contains(&(sent / received)),
                    "{sent} of {received}"
                );
                Ok(())
            })
        };
        wait_share(0.0..=0.3)?;
        node.run(&format!("tc qdisc add dev {port} root pfifo"))?;
        wait_share(1.0..=f64::INFINITY)
    });
}

/// A burst waits in the kernel's queues. So a packet that skips the port could overtake the one that renews the lease.
#[test]
#[ignore = "needs root: make test"]
fn timed_renewed_leases_keep_the_order_of_bursts() {
    const BURSTS: u32 = 1000;
    const BURST_LEN: u32 = 8;
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let to = SocketAddr::new(pair.other.ip(), BACKEND_PORT);
        let (sender, receiver) = (
            pair.one.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??,
            pair.other.ns().enter(|| UdpSocket::bind(to))??,
        );
        receiver.set_read_timeout(Some(deadline()))?;
        // The node then segments each burst, and the other node receives its packets together.
        pair.hosts[0].ns()?.run("ethtool -K weave-vx tx-udp-segmentation off")?;
        let segmenting = UdpSocketState::new(UdpSockRef::from(&sender))?;
        let count_disordered = || -> Result<u32> {
            let (numbers, mut disordered): (Vec<_>, _) =
                ((0..BURST_LEN).flat_map(u32::to_be_bytes).collect(), 0);
            let burst = Transmit {
                destination: to,
                ecn: None,
                contents: &numbers,
                segment_size: Some(4),
                src_ip: None,
            };
            for _ in 0..BURSTS {
                segmenting.try_send(UdpSockRef::from(&sender), &burst)?;
                let mut arrived = vec![0; numbers.len()];
                arrived.chunks_mut(4).try_for_each(|number| receiver.recv(number).map(drop))?;
                disordered += u32::from(arrived != numbers);
                pause(INTERVAL);
            }
            Ok(disordered)
        };
        eventually("the bursts are cached", || {
            let before = counter(&pair.hosts[1], "ordinary")?;
            let disordered = count_disordered()?;
            let ordinary = counter(&pair.hosts[1], "ordinary")? - before;
            ensure!(ordinary < u64::from(BURSTS), "{ordinary} packets take the ordinary way");
            // More than twenty leases have ended. A burst may meet the tick of the clock.
            ensure!(disordered <= 2, "{disordered} bursts have another order");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn packets_unlike_the_witnessed_one_take_the_ordinary_way() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let (a, forger) = (&pair.hosts[0], pair.hosts[0].pod("forger")?);
        add_rule(a, "meta length > 500 drop")?;
        add_rule(a, "ip dscp cs1 drop")?;
        let (from, to) =
            (SocketAddrV4::new(pair.one.address(), 4000), SocketAddrV4::new(pair.other.address(), 4000));
        let sender = pair.one.ns().enter(|| UdpSocket::bind(from))??;
        let _receiver = pair.other.ns().enter(|| UdpSocket::bind(to))??;
        let gateway = a.ns()?.mac("weave")?;
        let forged = |mac| packet::udp_frame((gateway, mac), from, to, b"x");
        let (own_link, other_link) =
            (RawLink::open(pair.one.ns(), "eth0")?, RawLink::open(forger.ns(), "eth0")?);
        let (forger_mac, pod_mac) = (forger.mac()?, pair.one.mac()?);
        let inner_datagram = "udp dst port 6784 and udp[28:2] = 0x800 and udp[52:2] = 4000 and udp[58] != 0";
        let wrong = Capture::start(&*a.ns()?, UPLINK, inner_datagram)?;
        eventually("the flow is cached between the other packets", || {
            let before = counter(a, "ordinary")?;
            for _ in 0..SAMPLE {
                sender.send_to(&[0; 100], to)?;
                own_link.send(&forged(forger_mac))?;
                [forger_mac, pod_mac].into_iter().try_for_each(|mac| other_link.send(&forged(mac)))?;
                sender.send_to(&[1; 600], to)?;
                sockopt::set_ip_tos(&sender, 0x20)?;
                sender.send_to(&[1], to)?;
                sockopt::set_ip_tos(&sender, 0)?;
                sender.set_ttl(1)?;
                sender.send_to(&[1], to)?;
                sender.set_ttl(64)?;
                pause(INTERVAL);
            }
            let ordinary = counter(a, "ordinary")? - before;
            ensure!(ordinary < SAMPLE / 4, "{ordinary} packets take the ordinary way");
            Ok(())
        })?;
        // The capture must show this datagram, which is allowed. Its frame has 169 bytes.
        sender.send_to(&[1; 77], to)?;
        wrong.wait()?;
        let wrong = wrong.finish()?;
        ensure!(wrong.iter().all(|frame| frame.contains("length 169:")), "{wrong:?}");
        Ok(())
    });
}

/// Returns for how many idle seconds a node tracks a client's connection to [`BACKEND_PORT`]. 0 if it does not.
fn tracking_timeout(host: &Host, client: u16) -> Result<u64> {
    let listed =
        host.ns()?.run(&format!("conntrack -L -p tcp --sport {client} --reply-port-src {BACKEND_PORT}"))?;
    listed.split_whitespace().nth(2).map_or(Ok(0), str::parse).with_context(|| listed.clone())
}

/// Sends until the nodes have not seen so many bytes. Returns both ends of a connection through a Service.
fn bypass_tracking(pair: &Pair, mebibytes: u64) -> Result<(TcpStream, TcpStream)> {
    let (a, backend) = (&pair.hosts[0], SocketAddr::new(pair.other.ip(), BACKEND_PORT));
    let listener = pair.other.ns().enter(|| TcpListener::bind(backend))??;
    let service = add_service(a, 1, backend, false)?;
    let mut client = pair.one.ns().enter(|| TcpStream::connect_timeout(&service, deadline()))??;
    let (mut server, mut buffer) = (listener.accept()?.0, vec![0; 1 << 16]);
    server.set_read_timeout(Some(deadline()))?;
    let mut send = |chunks| -> Result<()> {
        (0..chunks)
            .try_for_each(|_| client.write_all(&buffer).and_then(|()| server.read_exact(&mut buffer)))?;
        Ok(())
    };
    eventually("the stream is cached", || {
        for host in &pair.hosts {
            let before = counter(host, "ordinary")?;
            send(SAMPLE)?;
            let ordinary = counter(host, "ordinary")? - before;
            ensure!(ordinary < SAMPLE / 4, "{ordinary} packets take the ordinary way on {}", host.name());
        }
        Ok(())
    })?;
    send(mebibytes * 16)?;
    Ok((client, server))
}

fn reset(stream: TcpStream) -> Result<()> {
    Ok(sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?)
}

#[test]
#[ignore = "needs root: make test"]
fn reset_after_a_long_stream_arrives() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        // The next sequence number then seems to be before the last one that the tracking has seen.
        let (client, mut server) = bypass_tracking(&pair, 3 << 10)?;
        reset(client)?;
        let end = server.read(&mut [0]).map_err(|error| error.kind());
        ensure!(end == Err(ErrorKind::ConnectionReset), "{end:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn tracking_keeps_open_connections_and_forgets_reset_ones() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        for host in &pair.hosts {
            // As kube-proxy does.
            host.ns()?.sysctl("net.netfilter.nf_conntrack_tcp_timeout_close_wait", "3600")?;
        }
        let (aborted, _server) = bypass_tracking(&pair, 16)?;
        let aborted_port = aborted.local_addr()?.port();
        reset(aborted)?;
        let (half_closed, _server) = bypass_tracking(&pair, 16)?;
        half_closed.shutdown(Shutdown::Write)?;
        let (idle, _server) = bypass_tracking(&pair, 16)?;
        // The permits of the first node end with its agent, and those of the second one expire.
        pair.hosts[0].stop_agent()?;
        for host in &pair.hosts {
            eventually("each connection has the timeout of its state", || {
                let ports = [aborted_port, half_closed.local_addr()?.port(), idle.local_addr()?.port()];
                let timeouts = ports.map(|port| tracking_timeout(host, port).ok());
                ensure!(matches!(timeouts, [Some(..=10), Some(3000..=3600), Some(3601..)]), "{timeouts:?}");
                Ok(())
            })?;
            ensure!(counter(host, "invalid")? == 0);
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn killed_agents_lose_no_cached_connection() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let (mut client, mut server) = bypass_tracking(&pair, 16)?;
        let service = add_service(&pair.hosts[0], 2, pair.other.service(), false)?;
        let flows =
            [Flow::tcp(pair.one.ns(), service, INTERVAL)?, Flow::udp(pair.one.ns(), service, INTERVAL)?];
        wait_cached(&pair.hosts[0], &flows[0])?;
        let (mut sender, mut receiver) = bypass_tracking(&pair, 16)?;
        std::thread::scope(|scope| {
            let mut buffer = vec![0; 1 << 16];
            let mut send = || sender.write_all(&buffer).and_then(|()| receiver.read_exact(&mut buffer));
            let kills = scope.spawn(|| pair.hosts.iter().try_for_each(|host| host.kill_agent()));
            while !kills.is_finished() {
                send()?;
            }
            (0..SAMPLE).try_for_each(|_| send())?;
            kills.join().ok().context("the thread has panicked")?
        })?;
        probe::transfer(pair.one.ns(), service, 8 << 20)?;
        client.write_all(&[0]).and_then(|()| server.read_exact(&mut [0]))?;
        for host in &pair.hosts {
            host.relaunch()?;
            wait_cached(host, &flows[0])?;
            ensure!(
                tracking_timeout(host, client.local_addr()?.port())? > 3600,
                "the idle connection would soon be forgotten"
            );
            ensure!(counter(host, "invalid")? == 0);
        }
        for flow in flows {
            let report = flow.finish()?;
            ensure!(report.lost == 0, "{report:?}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn cached_flow_follows_to_another_method() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        wait_cached(&pair.hosts[0], &flow)?;
        // The first byte of the inner source tells pods from the probes of offloads.
        let of_pods = "udp dst port 6784 and udp[28:2] = 0x800 and udp[42] = 10";
        Capture::start(&*pair.hosts[0].ns()?, UPLINK, of_pods)?.wait()?;
        lab.add_rules("no-vxlan", "udp dport 6784 drop")?;
        pair.wait_methods(["sleeve"; 2])?;
        flow.wait_echoes(SAMPLE)?;
        let plain = Capture::start(&*pair.hosts[0].ns()?, UPLINK, of_pods)?;
        flow.wait_echoes(SAMPLE)?;
        ensure!(plain.finish()?.is_empty(), "packets of pods still take VXLAN");
        lab.add_rules("no-sleeve", BLOCK_SLEEVE)?;
        pair.wait_methods(["quic"; 2])?;
        pair.hosts.iter().try_for_each(|host| wait_cached(host, &flow))?;
        flow.finish().map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn counters_include_cached_packets() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let b = &pair.hosts[1];
        let received = || b.status(&[])?["received"]["vxlan"]["packets"].as_u64().context("no counter");
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        wait_cached(b, &flow)?;
        flow.wait_echoes(5 * SAMPLE)?;
        let cached = || Ok((2 * flow.echoes()).saturating_sub(counter(b, "ordinary")?));
        until("enough packets are cached", cached, |cached| *cached >= 10 * SAMPLE)?;
        let sent = flow.finish()?.sent;
        eventually("the counters have the flow", || {
            let (received, cache) = (received()?, cache_status(b)?);
            ensure!((sent * 99 / 100..sent + 50).contains(&received), "{received} of {sent}");
            ensure!(
                cache["state"] == "on" && cache["packets"].as_u64() > Some(10 * SAMPLE * 9 / 10),
                "{cache}"
            );
            Ok(())
        })
    });
}

/// After a minute, the agent loads them without traffic.
#[test]
#[ignore = "needs root: make test"]
fn timed_programs_are_loaded_when_a_pod_has_traffic() {
    /// These programs are loaded from the start.
    const GATES: usize = 2;
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let check_loaded = |is_expected: bool| {
            pair.hosts.iter().try_for_each(|host| {
                let open = std::fs::read_dir(format!("/proc/{}/fd", host.pid()?))?;
                let targets = open.filter_map(|entry| entry.ok()?.path().read_link().ok());
                let is_loaded = targets.filter(|it| it.ends_with("anon_inode:bpf-prog")).count() > GATES;
                ensure!(is_loaded == is_expected, "{} has programs: {is_loaded}", host.name());
                Ok(())
            })
        };
        pause(Duration::from_secs(3));
        check_loaded(false)?;
        // One pod only sends, and the other only receives.
        let to = SocketAddr::new(pair.other.ip(), BACKEND_PORT);
        let _receiver = pair.other.ns().enter(|| UdpSocket::bind(to))??;
        (0..SAMPLE).try_for_each(|_| probe::send_udp(pair.one.ns(), to, b"x"))?;
        within(Duration::from_secs(30), "both agents load their programs", || check_loaded(true))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn without_the_capability_or_the_option_all_packets_take_the_ordinary_way() {
    run_in_lab(|lab| {
        let (a, b) = (lab.host("a")?, lab.host("b")?);
        a.launch(&AgentOptions::founder(2, &[&b]).capabilities(&["net_admin", "net_raw", "dac_override"]))?;
        b.launch(&AgentOptions::founder(2, &[&a]).flag("--accelerate=never"))?;
        let pair = Pair::from_hosts(vec![a, b])?;
        let lines = [
            "FlowCache: unavailable: the agent lacks the capability BPF",
            "FlowCache: off (--accelerate=never)",
        ];
        for (host, line) in pair.hosts.iter().zip(lines) {
            host.ns()?.nft(COUNTERS)?;
            ensure_uncached(&pair, host, 4 * SAMPLE, 2)?;
            let shown = host.weave(&["status"])?;
            ensure!(shown.contains(line), "{shown}");
        }
        Ok(())
    });
}

/// The verifier of each kernel has its own limits, and stricter ones for the rights of the manifest.
#[test]
#[ignore = "needs a virtual machine: make test-vm"]
#[cfg(target_arch = "x86_64")]
fn vm_kernels_of_debian_12_and_13_accept_the_programs() {
    use weave_netns::command;
    const RUN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/run-in-vm.sh");
    let script = format!(
        "weave doctor | grep -o 'modprobe [^`]*' | sh
        printf '#!/bin/sh\\necho requested $3 > /dev/console' > /requested && chmod +x /requested
        echo /requested > /proc/sys/kernel/modprobe
        /setpriv --bounding-set=-all,+{} weave launch --open-to-anyone --machine-id=vm --nickname=vm &
        is_decided() {{ weave status | grep -q 'FlowCache: unavailable' || [ $(ls -l /proc/$agent/fd | grep -c bpf.link) = 4 ]; }}
        agent=$!
        modprobe veth
        unshare -n sleep 600 &
        send() {{ ping -q -A -c 70 -w 2 $(echo $1 | cut -d/ -f1) || true; }}
        for second in $(seq 40); do address=$(weave attach $!) && send $address && is_decided && echo DECIDED && break; sleep 1; done
        ifconfig missing
        weave status | cat",
        SHIPPED_CAPABILITIES.join(",+")
    );
    run_in_lab(|lab| {
        let (cache, program) =
            (lab.settings().cache.join("weave-kernel-trixie"), lab.settings().binaries.join("weave"));
        // The agent looks for TCX after it has loaded all programs.
        for (kernel, expected) in
            [("bookworm", "FlowCache: unavailable: the kernel lacks TCX"), ("", "FlowCache: 0 flows")]
        {
            let arguments =
                [cache.clone(), program.clone(), lab.scratch().join(format!("vm{kernel}")), kernel.into()];
            let shown = command::succeed(command::words(RUN, arguments), &script)?;
            ensure!(
                shown.contains(expected) && shown.contains("DECIDED") && !shown.contains("refuses"),
                "{shown}"
            );
            ensure!(!shown.contains("cannot load BPF programs"), "the gates are missing: {shown}");
            // Unlike `ifconfig`, the agent looks for missing devices without making the kernel run `modprobe`.
            ensure!(shown.contains("requested netdev-missing") && !shown.contains("netdev-weave"), "{shown}");
        }
        Ok(())
    });
}
