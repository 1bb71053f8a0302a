//! With `--multicast`, pods receive the groups that they have joined, and all broadcasts.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::api_server::kubernetes_flags;
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::command::{self, ChildGuard};
use weave_netns::host::UPLINK;
use weave_netns::ns::Netns;
use weave_netns::packet::{self, BROADCAST};
use weave_netns::pair::AS_GATEWAY;
use weave_netns::raw_link::RawLink;
use weave_netns::wait::{pause, throughout, until};
use weave_netns::{
    AgentOptions, Family, Host, Pair, PathKind, Pod, eventually, in_both_families, run_in_lab,
};
use weave_policy::{ClusterState, Labels, Policy};

const MULTICAST: &str = "--multicast";
const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef";
/// How long a test waits for a datagram, or for a second copy of it.
const OBSERVATION: Duration = Duration::from_millis(200);
const PORT: u16 = 9999;
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const RANGE_BROADCAST: Ipv4Addr = Ipv4Addr::new(10, 47, 255, 255);
const GROUP_MAC: [u8; 6] = [0x01, 0x00, 0x5e, 1, 2, 3];
/// The filter for VXLAN packets of `weave-mc`.
const COPIES: &str = "udp dst port 6784 and udp[12:4] >> 8 = 6785";

/// Returns a group that pods must join, and a link-local one, in the family of the lab.
fn groups(pod: &Pod) -> Result<[IpAddr; 2]> {
    let [group, link_local] =
        if pod.ip().is_ipv4() { ["239.1.2.3", "224.0.0.251"] } else { ["ff05::1:3", "ff02::fb"] };
    Ok([group.parse()?, link_local.parse()?])
}

/// A socket of a pod that has joined a group, without any other setting.
struct Member {
    socket: UdpSocket,
    group: IpAddr,
}

impl Member {
    fn join(pod: &Pod, group: impl Into<IpAddr>) -> Result<Self> {
        let group = group.into();
        let socket = open(pod, group, PORT)?;
        match group {
            IpAddr::V4(group) if !group.is_multicast() => {}
            IpAddr::V4(group) => socket.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?,
            IpAddr::V6(group) => socket.join_multicast_v6(&group, 0)?,
        }
        socket.set_read_timeout(Some(OBSERVATION))?;
        Ok(Self { socket, group })
    }

    /// Sends a new datagram to the group, and returns how often it arrives.
    fn copies(&self, sender: &Pod, len: usize) -> Result<usize> {
        self.copies_from(sender.ns(), len)
    }

    fn copies_from(&self, sender: &Netns, len: usize) -> Result<usize> {
        self.count(&self.send(sender, len)?)
    }

    /// Sends one datagram, waits for it however slow the machine is, and checks that it arrives once.
    fn ensure_one_copy(&self, sender: &Pod) -> Result<()> {
        let payload = self.send(sender.ns(), 100)?;
        let what = format!("a single datagram of {} arrives", sender.name());
        let copies = until(&what, || self.count(&payload), |copies| *copies > 0)?;
        ensure!(copies == 1, "{what} {copies} times");
        Ok(())
    }

    /// Sends a new datagram to the group, and returns its payload.
    fn send(&self, sender: &Netns, len: usize) -> Result<Vec<u8>> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let payload = NUMBER.fetch_add(1, Ordering::Relaxed).to_be_bytes().repeat(len / 4);
        open_in(sender, self.group, 0)?.send_to(&payload, (self.group, PORT))?;
        Ok(payload)
    }

    fn count(&self, payload: &[u8]) -> Result<usize> {
        Ok(self.received()?.iter().filter(|it| *it == payload).count())
    }

    /// Returns the datagrams that arrive before the next silence.
    fn received(&self) -> Result<Vec<Vec<u8>>> {
        let (mut datagrams, mut buffer) = (Vec::new(), vec![0; 65_536]);
        loop {
            match self.socket.recv(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(datagrams),
                len => datagrams.push(buffer[..len?].to_vec()),
            }
        }
    }

    /// Waits until a datagram arrives, and checks that it does so once.
    fn wait(&self, sender: &Pod, len: usize) -> Result<()> {
        self.wait_from(sender.ns(), len)
    }

    fn wait_from(&self, sender: &Netns, len: usize) -> Result<()> {
        let what = format!("{len} bytes of {} to {} arrive", sender.name(), self.group);
        let copies = until(&what, || self.copies_from(sender, len), |copies| *copies > 0)?;
        ensure!(copies == 1, "{what} {copies} times");
        Ok(())
    }
}

fn open(pod: &Pod, group: IpAddr, port: u16) -> Result<UdpSocket> {
    open_in(pod.ns(), group, port)
}

fn open_in(namespace: &Netns, group: IpAddr, port: u16) -> Result<UdpSocket> {
    let any: IpAddr = if group.is_ipv4() { "0.0.0.0" } else { "::" }.parse()?;
    let socket = namespace.enter(|| UdpSocket::bind(SocketAddr::new(any, port)))??;
    socket.set_broadcast(true)?;
    Ok(socket)
}

fn ensure_silent(capture: Capture) -> Result<()> {
    pause(OBSERVATION);
    let seen = capture.finish()?;
    ensure!(seen.is_empty(), "received {seen:#?}");
    Ok(())
}

fn wait_output(host: &Host, arguments: &[&str], text: &str) -> Result<()> {
    eventually(&format!("{arguments:?} shows {text:?}"), || {
        let output = host.try_weave(arguments)?.output();
        ensure!(output.split_whitespace().collect::<Vec<_>>().join(" ").contains(text), "{output}");
        Ok(())
    })
}

in_both_families!(members_receive_their_group_and_other_nodes_get_no_copy);
fn members_receive_their_group_and_other_nodes_get_no_copy(family: Family) {
    family.run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b", "c"], |options| options.flag(MULTICAST))?;
        let [a, b, c] = [0, 1, 2].map(|it| &hosts[it]);
        // Only the second node passes bridged frames to the IP hooks, as a node of Kubernetes does.
        for (host, value) in [(a, "0"), (b, "1")] {
            for name in ["iptables", "ip6tables"] {
                host.ns()?.sysctl(&format!("net.bridge.bridge-nf-call-{name}"), value)?;
            }
        }
        let (sender, near, far, idle, remote) =
            (a.pod("sender")?, a.pod("near")?, b.pod("far")?, b.pod("idle")?, c.pod("remote")?);
        let [group, link_local] = groups(&sender)?;
        let broadcasts = [Ipv4Addr::BROADCAST, RANGE_BROADCAST].map(IpAddr::V4);
        let everywhere = [link_local].into_iter().chain(broadcasts.into_iter().filter(|_| group.is_ipv4()));
        for group in everywhere {
            [&near, &far, &remote]
                .into_iter()
                .try_for_each(|pod| Member::join(pod, group)?.wait(&sender, 100))?;
        }

        let (near_member, far_member) = (Member::join(&near, group)?, Member::join(&far, group)?);
        let copies = Capture::inbound(&*c.ns()?, UPLINK, COPIES)?;
        let wanted_copies = Capture::inbound(&*b.ns()?, UPLINK, COPIES)?;
        for (member, sender) in [(&near_member, &sender), (&far_member, &sender), (&near_member, &far)] {
            [100, 20_000].into_iter().try_for_each(|len| member.wait(sender, len))?;
        }
        wanted_copies.wait()?;
        ensure_silent(copies)?;
        // A new bridge floods until the pods had time to answer its first query.
        eventually("a pod that is no member gets no copy", || {
            let copies = Capture::inbound(idle.ns(), INTERFACE, "udp")?;
            far_member.wait(&sender, 100).and_then(|()| ensure_silent(copies))
        })?;
        wait_output(a, &["status", "multicast"], &format!("{group} pod lab/near"))?;
        eventually("the third node knows both members", || {
            let listed = c.status(&["multicast"])?;
            ensure!(listed[0]["nodes"].as_array().is_some_and(|it| it.len() == 2), "{listed}");
            Ok(())
        })?;
        a.ns()?.run("nft list ruleset")?;

        // The kernel carries the packets. A restart changes no entry.
        for host in [a, b] {
            host.kill_agent()?;
            far_member.wait(&sender, 100)?;
            host.relaunch()?;
            throughout(Duration::from_secs(2), "the group arrives", || far_member.ensure_one_copy(&sender))?;
            host.wait_ready()?;
            far_member.ensure_one_copy(&sender)?;
        }

        drop(far_member);
        eventually("the node of the former member gets no copy", || {
            let copies = Capture::inbound(&*b.ns()?, UPLINK, COPIES)?;
            near_member.wait(&sender, 100).and_then(|()| ensure_silent(copies))
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_group_arrives_within_a_second_of_the_join() {
    Family::Ipv6.run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[MULTICAST])?;
        Member::join(&pair.other, Ipv4Addr::BROADCAST)?.wait(&pair.one, 100)?;
        for group in [GROUP.into(), groups(&pair.one)?[0]] {
            let member = Member::join(&pair.other, group)?;
            pause(Duration::from_secs(1));
            ensure!(member.copies(&pair.one, 100)? == 1, "{group} does not arrive");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn groups_take_the_encrypted_path_of_unicast() {
    for kind in [PathKind::Sleeve, PathKind::Quic, PathKind::Relay] {
        Family::Ipv6.run_in_lab(|lab| {
            let pair = Pair::with_flags(lab, kind, 1500, &[MULTICAST])?;
            let plain = Capture::start(&*pair.hosts[0].ns()?, UPLINK, "udp port 6784 or udp port 9999")?;
            for group in groups(&pair.one)?.into_iter().chain([GROUP.into(), Ipv4Addr::BROADCAST.into()]) {
                let member = Member::join(&pair.other, group)?;
                [100, 20_000]
                    .into_iter()
                    .try_for_each(|len| member.wait(&pair.one, len))
                    .context(kind.method())?;
            }
            ensure_silent(plain)
        });
    }
}

#[test]
#[ignore = "needs root: make test"]
fn large_datagrams_of_running_pods_arrive_after_the_mtu_shrinks() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[MULTICAST])?;
        for host in &pair.hosts {
            host.ns()?.ip(&format!("link set {UPLINK} mtu 1400"))?;
        }
        for host in &pair.hosts {
            until("the bridge has the MTU 1350", || host.ns()?.mtu("weave"), |mtu| *mtu == 1350)?;
        }
        let member = Member::join(&pair.other, GROUP)?;
        member.wait(&pair.one, 1400)?;
        // br_netfilter drops fragments above the bridge's MTU.
        for host in &pair.hosts {
            host.ns()?.sysctl("net.bridge.bridge-nf-call-iptables", "0")?;
        }
        member.wait(&pair.one, 8000)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn attached_container_keeps_the_groups_of_its_first_network() {
    Family::Ipv6.run_in_lab(|lab| {
        let host = &lab.mesh_with(&["a"], |options| options.flag(MULTICAST))?[0];
        let (connected, bare) = (host.bare_pod("connected")?, host.bare_pod("bare")?);
        connected.ip_batch(
            "link add first type veth peer name end\nlink set first up\nlink set end up\n\
             addr add 192.0.2.2/24 dev first\naddr add 2001:db8::2/64 dev first nodad\nroute add default via 192.0.2.1\n",
        )?;
        connected.sysctl("net.ipv6.conf.end.disable_ipv6", "1")?;
        for (container, device) in [(&connected, "dev first"), (&bare, "dev ethwe")] {
            host.weave(&["attach", container.name()])?;
            for group in ["239.1.2.3", "255.255.255.255", "ff05::1:3"] {
                let route = container.ip(&format!("route get {group}"))?;
                ensure!(route.contains(device), "{route}");
            }
        }
        let route = bare.ip("route get ff05::1:3")?;
        ensure!(route.contains("mtu 1280"), "{route}");
        Ok(())
    });
}

/// Routes the groups of a node to its bridge, and returns its namespace.
fn route_groups(host: &Host) -> Result<Arc<Netns>> {
    let node = host.ns()?;
    node.ip_batch("route add 224.0.0.0/4 dev weave\nroute add 255.255.255.255 dev weave\n")?;
    if node.read_sysctl("net.ipv6.conf.weave.disable_ipv6")?.trim() == "0" {
        node.ip("route add ff05::/16 dev weave table local")?;
    }
    Ok(node)
}

#[test]
#[ignore = "needs root: make test"]
fn node_sends_to_the_members_on_all_nodes() {
    for kind in [PathKind::Fastdp, PathKind::Sleeve] {
        Family::Ipv6.run_in_lab(|lab| {
            let pair = Pair::with_flags(lab, kind, 1500, &[MULTICAST])?;
            let node = route_groups(&pair.hosts[0])?;
            for group in ["239.1.2.3", "224.0.0.251", "255.255.255.255", "ff05::1:3"] {
                for pod in [&pair.other, &pair.one] {
                    Member::join(pod, group.parse::<IpAddr>()?)?.wait_from(&node, 100)?;
                }
            }
            // The queries and reports of the node's bridge stay on the node. The other node would count them.
            let drops = pair.hosts[1].ns()?.run("nft list counter bridge weave multicast")?;
            ensure!(drops.contains("packets 0 "), "{drops}");
            Ok(())
        });
    }
}

#[test]
#[ignore = "needs root: make test"]
fn stream_of_iperf_arrives_and_switching_off_removes_all() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[MULTICAST])?;
        let report = lab.scratch().join("iperf");
        let server =
            format!("iperf --server --udp --bind {GROUP} --interval 1 --output {}", report.display());
        let server = ChildGuard(pair.other.ns().start(command::line(&server))?);
        wait_output(&pair.hosts[0], &["status", "multicast"], &GROUP.to_string())?;
        eventually("a whole stream arrives", || {
            pair.one.ns().run(&format!("iperf --client {GROUP} --udp --bandwidth 1M --time 1"))?;
            let report = std::fs::read_to_string(&report)?;
            ensure!(report.contains("(0%)"), "{report}");
            Ok(())
        })?;
        drop(server);

        let host = &pair.hosts[1];
        host.stop_agent()?;
        host.launch(&AgentOptions::with_peers(&[&pair.hosts[0]]))?;
        host.wait_ready()?;
        pair.wait_reachable("multicast is off")?;
        let rules = host.ns()?.run("nft list ruleset")?;
        ensure!(!host.links()?.contains("weave-mc") && !rules.contains("weave-mc"), "{rules}");
        let member = Member::join(&pair.other, Ipv4Addr::BROADCAST)?;
        eventually("the node gets no copy", || {
            let copies = Capture::inbound(&*host.ns()?, UPLINK, COPIES)?;
            ensure!(member.copies(&pair.one, 100)? == 0, "the pod gets a copy");
            ensure_silent(copies)
        })?;
        pair.hosts[0].reset()?;
        ensure!(!pair.hosts[0].links()?.contains("weave-mc"), "`reset` leaves the device");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn forged_multicast_of_pods_and_of_outsiders_is_dropped() {
    for kind in [PathKind::Fastdp, PathKind::Sleeve] {
        run_in_lab(|lab| {
            let pair = Pair::with_flags(lab, kind, 1500, &[MULTICAST, AS_GATEWAY])?;
            let (sender, near) = (&pair.one, pair.hosts[0].pod("near")?);
            let members = [Member::join(&near, GROUP)?, Member::join(&pair.other, GROUP)?];
            members.iter().try_for_each(|member| member.wait(sender, 100))?;
            let frame = |macs, from, to, text: &str| {
                packet::udp_frame(
                    macs,
                    SocketAddrV4::new(from, PORT),
                    SocketAddrV4::new(to, PORT),
                    text.as_bytes(),
                )
            };
            let (link, mac) = (RawLink::open(sender.ns(), INTERFACE)?, sender.mac()?);
            let forged = frame((GROUP_MAC, mac), near.address(), GROUP, "source");
            link.send(&forged)?;
            link.send(&frame((GROUP_MAC, near.mac()?), sender.address(), GROUP, "MAC"))?;
            for to in [near.address(), pair.other.address()] {
                link.send(&frame((BROADCAST, mac), sender.address(), to, "unicast in a broadcast"))?;
            }
            let wrapped = packet::vxlan(6785, &forged);
            let (outsider, node) = (lab.host("outsider")?.ns()?, &pair.hosts[1]);
            let gateway: IpAddr = node.weave(&["expose"])?.trim().parse()?;
            outsider.ip(&format!("route add 10.32.0.0/12 via {}", node.address()))?;
            for from in [sender.ns(), pair.other.ns(), &outsider] {
                let socket = from.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
                socket.set_ttl(255)?;
                [gateway, node.address().into()]
                    .into_iter()
                    .try_for_each(|to| socket.send_to(&wrapped, (to, 6784)).map(drop))?;
            }
            link.send(&frame((GROUP_MAC, mac), sender.address(), GROUP, "honest"))?;
            for member in members {
                let received = eventually("a datagram arrives", || {
                    let texts =
                        member.received()?.into_iter().filter(|it| it.len() != 100).map(String::from_utf8);
                    Some(texts.collect::<Vec<_>>()).filter(|texts| !texts.is_empty()).context("none")
                })?;
                ensure!(received == [Ok("honest".to_owned())], "{kind:?}: {received:?}");
            }
            Ok(())
        });
    }
}

#[test]
#[ignore = "needs root: make test"]
fn pod_above_its_rate_is_named_and_others_go_on() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[MULTICAST, "--multicast-rate=100"])?;
        let (host, calm) = (&pair.hosts[0], pair.hosts[0].pod("calm")?);
        let member = Member::join(&pair.other, GROUP)?;
        member.wait(&pair.one, 100)?;
        let (socket, copies) =
            (open(&pair.one, GROUP.into(), 0)?, Capture::inbound(pair.other.ns(), INTERFACE, "udp")?);
        let start = Instant::now();
        (0..5000).try_for_each(|_| socket.send_to(b"flood", (GROUP, PORT)).map(drop))?;
        // On a busy machine, the flood takes seconds, and the limit lets more of it pass.
        let allowed = 2500 + 100 * usize::try_from(start.elapsed().as_secs())?;
        member.received()?;
        let arrived = copies.finish()?.len();
        ensure!(arrived < allowed, "{arrived} packets have arrived");
        member.ensure_one_copy(&calm).context("the other pod is limited, too")?;
        // Drops are a problem once they have gone on for 30 s.
        eventually("the status names the pod", || {
            (0..500).try_for_each(|_| socket.send_to(b"flood", (GROUP, PORT)).map(drop))?;
            let status = host.try_weave(&["status"])?.output();
            ensure!(
                status.contains("--multicast-rate") && status.contains(&format!("lab/{}", pair.one.name())),
                "{status}"
            );
            Ok(())
        })?;
        member.received()?;
        member.wait(&calm, 100)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_with_thousands_of_groups_is_named_and_others_still_join() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[MULTICAST])?;
        let (host, greedy) = (&pair.hosts[0], pair.hosts[0].pod("greedy")?);
        // A socket may have 20 groups. Together they exceed the 4,096 entries that a bridge has by default.
        let join = |number| {
            let socket = open(&greedy, GROUP.into(), 0)?;
            let group = |last| Ipv4Addr::new(239, 9, number, last);
            (0..20).try_for_each(|last| socket.join_multicast_v4(&group(last), &Ipv4Addr::UNSPECIFIED))?;
            Ok(socket)
        };
        let _sockets = (0..=255).map(join).collect::<Result<Vec<_>>>()?;
        wait_output(
            host,
            &["status"],
            "has 64 multicast groups, and further ones do not reach it: lab/greedy",
        )?;
        let listed = host.status(&["multicast"])?;
        ensure!(listed.as_array().is_some_and(|it| it.len() <= 64), "{listed}");
        Member::join(&pair.one, GROUP)?.wait(&pair.other, 100)?;
        let bridge = host.ns()?.ip("-details link show weave")?;
        ensure!(bridge.contains("mcast_snooping 1"), "{bridge}");
        Ok(())
    });
}

in_both_families!(policies_judge_each_copy);
fn policies_judge_each_copy(family: Family) {
    family.run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.secret(SECRET).flag(MULTICAST))?;
        let [a, b] = [&hosts[0], &hosts[1]];
        let (server, open, muted, caller) =
            (a.pod("server")?, a.pod("open")?, a.pod("muted")?, a.pod("caller")?);
        let (friend, stranger) = (b.pod("friend")?, b.pod("stranger")?);
        let [group, _] = groups(&server)?;
        let (outgoing, partial) = (a.pod("outgoing")?, a.pod("partial")?);
        let (closed, unguarded, far) =
            (Member::join(&server, group)?, Member::join(&open, group)?, Member::join(&stranger, group)?);
        closed.wait(&stranger, 100)?;
        [&muted, &outgoing, &partial].into_iter().try_for_each(|sender| unguarded.wait(sender, 100))?;

        enforce(
            &hosts,
            &[&server, &open, &muted, &outgoing, &partial, &caller, &friend, &stranger],
            policies(group),
        )?;

        for (member, sender) in
            [(&closed, &friend), (&unguarded, &stranger), (&unguarded, &caller), (&far, &caller)]
        {
            [100, 5000].into_iter().try_for_each(|len| member.wait(sender, len))?;
        }
        for (member, sender) in
            [(&closed, &stranger), (&closed, &caller), (&unguarded, &muted), (&far, &muted)]
        {
            for len in [100, 5000] {
                ensure!(member.copies(sender, len)? == 0, "{len} bytes of {} arrive", sender.name());
            }
        }
        let fragments = Capture::inbound(open.ns(), INTERFACE, "udp")?;
        ensure!(unguarded.copies(&outgoing, 5000)? == 0, "a block for the internet allows a group");
        ensure_silent(fragments)?;
        let other_node = route_groups(b)?;
        unguarded.wait_from(&other_node, 100)?;
        ensure!(closed.copies_from(&other_node, 100)? == 0, "a datagram of the other node arrives");
        if group.is_ipv4() {
            let [closed, unguarded, far] =
                [closed, unguarded, far].map(|it| Member { group: RANGE_BROADCAST.into(), ..it });
            closed.wait(&friend, 100)?;
            far.wait(&open, 100)?;
            for (member, sender) in
                [(&closed, &stranger), (&unguarded, &muted), (&unguarded, &partial), (&far, &partial)]
            {
                ensure!(member.copies(sender, 100)? == 0, "a broadcast of {} arrives", sender.name());
            }
        }
        a.ns()?.run("nft list table bridge weave_policy").map(drop)
    });
}

/// Returns the specs of the policies, by the names of their pods.
fn policies(group: IpAddr) -> [(&'static str, Value); 5] {
    let block = format!("{group}/{}", if group.is_ipv4() { 32 } else { 128 });
    let (all, cluster) = if group.is_ipv4() { ("0.0.0.0/0", "10.0.0.0/8") } else { ("::/0", "fd00::/8") };
    let internet = json!({"cidr": all, "except": [cluster]});
    let some_pods = json!({"cidr": "10.47.0.0/16"});
    let from_friend = json!([{"podSelector": {"matchLabels": {"name": "friend"}}}]);
    [
        ("server", json!({"ingress": [{"from": from_friend, "ports": [{"port": PORT, "protocol": "UDP"}]}]})),
        ("outgoing", json!({"policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": internet}]}]})),
        ("partial", json!({"policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": some_pods}]}]})),
        ("muted", json!({"policyTypes": ["Egress"]})),
        ("caller", json!({"policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": {"cidr": block}}]}]})),
    ]
}

/// Restarts the first agent with policies, each for the pod of its name. Without an API server, it enforces what it has saved.
fn enforce(hosts: &[Arc<Host>], pods: &[&Pod], policies: [(&str, Value); 5]) -> Result<()> {
    let mut cluster = ClusterState {
        namespaces: [("lab".to_owned(), Labels::default())].into(),
        ..ClusterState::default()
    };
    cluster.pods = pods
        .iter()
        .map(|pod| weave_policy::Pod {
            namespace: "lab".into(),
            name: pod.name().into(),
            labels: Labels::from([("name".to_owned(), pod.name().to_owned())]),
            addresses: pod.addresses().into(),
            ..weave_policy::Pod::default()
        })
        .map(|pod| (pod.object_name(), pod.into()))
        .collect();
    for (name, mut spec) in policies {
        spec["podSelector"] = json!({"matchLabels": {"name": name}});
        let object = json!({"metadata": {"namespace": "lab", "name": name}, "spec": spec});
        let (policy, _) = Policy::from_network_policy(&serde_json::from_value(object)?);
        cluster.policies.insert(policy.object_name(), policy);
    }
    let host = &hosts[0];
    host.stop_agent()?;
    std::fs::write(host.data_dir().join("network-policies.json"), serde_json::to_vec(&cluster)?)?;
    std::fs::write(host.data_dir().join("routes.json"), "[]")?;
    let mut options = AgentOptions::with_peers(&[&hosts[1]]).secret(SECRET).flag(MULTICAST);
    options.flags.extend(kubernetes_flags(host, "https://127.0.0.1:6443")?);
    host.launch(&options)?;
    eventually("the agent enforces the policies", || {
        let rules = host.ns()?.run("nft list map bridge weave_policy receivers")?;
        ensure!(rules.contains(&pods[0].host_interface()?), "{rules}");
        Ok(())
    })
}
