//! Containers find each other by name. `dig` asks, and `dnsmasq` is the host's resolver.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::command::{self, ChildGuard};
use weave_netns::family::IPV6_PREFIX;
use weave_netns::ns::Netns;
use weave_netns::pair::AS_GATEWAY;
use weave_netns::probe::{Probe, ping};
use weave_netns::wait::{deadline, throughout, within};
use weave_netns::{AgentOptions, Host, Lab, eventually, run_in_lab};

const NOTHING: [&str; 0] = [];
/// The option of `dig` for a query that the caller repeats, because it may be lost.
const RETRY: &str = "+timeout=3";

/// A client, and the address of the server that it asks.
pub(crate) struct Client<'a> {
    ns: &'a Netns,
    server: String,
}

impl<'a> Client<'a> {
    pub(crate) fn new(ns: &'a Netns, host: &Host) -> Result<Self> {
        let arguments = eventually("the DNS server listens", || host.weave(&["dns-args"]))?;
        let server = arguments.split(' ').find_map(|it| it.strip_prefix("--dns=")).context("no --dns")?;
        Ok(Self { ns, server: server.to_owned() })
    }

    /// Asks once, and waits for a slow answer. The option `+timeout` in the query shortens that wait.
    fn dig(&self, query: &str) -> Result<String> {
        self.ns.run(&format!("dig -r +tries=1 +timeout={} @{} {query}", deadline().as_secs(), self.server))
    }

    pub(crate) fn check(&self, query: &str, expected: &BTreeSet<String>) -> Result<()> {
        let found = self.dig(&format!("+short {query}"))?;
        ensure!(found.lines().map(str::to_owned).collect::<BTreeSet<_>>() == *expected, "{found}");
        Ok(())
    }

    pub(crate) fn wait(&self, query: &str, expected: &[impl Display]) -> Result<()> {
        let expected = expected.iter().map(ToString::to_string).collect();
        eventually(&format!("{query} is {expected:?}"), || self.check(&format!("{RETRY} {query}"), &expected))
    }

    fn ensure_shows(&self, query: &str, text: &str) -> Result<()> {
        let answer = self.dig(query)?;
        ensure!(answer.contains(text), "no {text:?} in {answer}");
        Ok(())
    }
}

pub(crate) fn wait_warning(host: &Host, text: &str, is_expected: bool) -> Result<()> {
    eventually(&format!("the status has {text:?}: {is_expected}"), || {
        let status = host.try_weave(&["status"])?.output();
        ensure!(
            status.split_whitespace().collect::<Vec<_>>().join(" ").contains(text) == is_expected,
            "{status}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn container_has_its_name_on_all_nodes_until_it_or_its_node_is_gone() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b", "c"], |options| options.flag(IPV6_PREFIX))?;
        let [a, b, c] = [0, 1, 2].map(|it| &hosts[it]);
        let (asker, web) = (a.pod("asker")?, b.pod("web")?);
        let client = Client::new(asker.ns(), a)?;
        let web6 = web.ipv6_service()?.ip();
        client.wait("web.weave.local", &[web.address()])?;
        client.wait("+tcp WEB.Weave.Local", &[web.address()])?;
        client.wait("web.weave.local AAAA", &[web6])?;
        for address in [web.address().into(), web6] {
            client.wait(&format!("-x {address}"), &["web.weave.local."])?;
        }
        client.ensure_shows("web.weave.local MX", "status: NOERROR")?;
        client.ensure_shows("none.weave.local", "status: NXDOMAIN")?;
        ensure!(a.weave(&["dns-lookup", "web"])? == format!("{}\n{web6}\n", web.address()));
        let listed = a.weave(&["status", "dns"])?;
        ensure!(
            listed.lines().any(|it| it.starts_with("web ") && it.contains(&web6.to_string())),
            "{listed}"
        );

        let twin = c.pod("web")?;
        client.wait("web.weave.local", &[web.address(), twin.address()])?;
        web.detach(b)?;
        client.wait("web.weave.local", &[twin.address()])?;

        let expected = [twin.address().to_string()].into();
        c.kill_agent()?;
        c.relaunch()?;
        throughout(Duration::from_secs(3), "the name outlasts a restart", || {
            client.check("web.weave.local", &expected)
        })?;
        Client::new(twin.ns(), c)?.wait("asker.weave.local", &[asker.address()])?;
        c.stop_agent()?;
        // Without replies to pings, the name would end after 10 s.
        throughout(Duration::from_secs(13), "the name outlasts its agent", || {
            client.check("web.weave.local", &expected)
        })?;
        c.power_off()?;
        eventually("the name is gone", || client.ensure_shows("web.weave.local", "NXDOMAIN"))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn namespace_keeps_its_name_while_its_container_and_node_are_gone() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (a, b) = (&hosts[0], &hosts[1]);
        let start = |host: &Host, namespace: &str, name: &str| -> Result<_> {
            let ns = host.bare_pod(&format!("{namespace}{name}"))?;
            // Another network has the default route.
            ns.ip("link add other up type veth peer name other-end")?;
            ns.ip("route add default dev other")?;
            let address =
                host.weave(&["attach", &format!("--label=works.weave.namespace={namespace}"), ns.name()])?;
            host.weave(&["dns-add", ns.name(), "-h", name])?;
            Ok((ns, address.trim().to_owned()))
        };
        let ((web, _), (guest, _)) = (start(a, "shop", "web")?, start(a, "wiki", "web")?);
        let ((db, of_shop), (_other_db, of_blog)) = (start(b, "shop", "db")?, start(a, "blog", "db")?);
        let (web, guest) = (Client::new(&web, a)?, Client::new(&guest, a)?);
        guest.wait("db", &[&of_shop, &of_blog])?;
        guest.wait("db.shop", &[&of_shop])?;
        web.wait("db", &[&of_shop])?;
        for host in [a, b] {
            web.wait(&format!("{}.node", host.name()), &[host.weave(&["expose"])?.trim()])?;
        }

        b.weave(&["detach", db.name()])?;
        guest.wait("db", &[&of_blog])?;
        web.ensure_shows("db", "NXDOMAIN")?;
        b.stop_agent()?;
        a.stop_agent()?;
        a.relaunch()?;
        let first_answer = eventually("the server answers", || web.dig(&format!("{RETRY} db")))?;
        ensure!(first_answer.contains("NXDOMAIN"), "{first_answer}");
        web.wait("db.blog", &[&of_blog])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn operator_adds_and_removes_names_in_a_chosen_domain() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| {
            options.flags(&["--dns-domain=Shop.Example.", "--dns-ttl=7"])
        })?;
        let (a, b) = (&hosts[0], &hosts[1]);
        let (asker, db) = (a.pod("asker")?, b.bare_pod("db")?);
        let client = Client::new(asker.ns(), a)?;
        ensure!(a.weave(&["dns-args"])?.ends_with(" --dns-search=shop.example. --dns-option=ndots:1\n"));
        let address = b.weave(&["attach", db.name()])?;
        b.weave(&["dns-add", db.name(), "-h", "store.shop.example"])?;
        client.wait("store.shop.example", &[address.trim()])?;
        client.ensure_shows("store.shop.example", "\t7\tIN\tA\t")?;
        let refused = b.try_weave(&["dns-add", db.name(), "-h", "store.weave.local"])?;
        ensure!(
            !refused.success() && refused.stderr.contains("is not in the domain shop.example"),
            "{refused:?}"
        );

        // The answer is too long for UDP, so `dig` repeats the query by TCP.
        let many: Vec<_> = (1..=200).map(|it| format!("192.0.2.{it}")).collect();
        let words = ["dns-add", "-h", "many"].into_iter().chain(many.iter().map(String::as_str));
        b.weave(&words.collect::<Vec<_>>())?;
        client.wait("many.shop.example", &many)?;
        client.ensure_shows("+ignore +noedns many.shop.example", " tc ")?;
        b.weave(&["dns-remove", "192.0.2.1", "-h", "many"])?;
        b.stop_agent()?;
        b.relaunch()?;
        drop(db);
        client.wait("store.shop.example", &NOTHING)?;
        client.wait("many.shop.example", &many[1..])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn other_names_go_to_the_resolvers_of_the_host() {
    run_in_lab(|lab| {
        // Nothing listens at the first resolver's address.
        let host = host_with_resolvers(lab)?;
        let asker = host.pod("asker")?;
        let client = Client::new(asker.ns(), &host)?;
        let failing = "because no resolver of";
        (0..10).try_for_each(|_| client.ensure_shows("www.example", "SERVFAIL"))?;
        wait_warning(&host, failing, true)?;

        let resolver = "dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --bind-interfaces \
                        --listen-address=127.0.0.53 --host-record=www.example,192.0.2.80 --host-record=none.weave.local,192.0.2.81";
        let _resolver = ChildGuard(host.ns()?.start(command::words("env", resolver.split_whitespace()))?);
        for query in ["www.example", "+tcp www.example"] {
            client.wait(query, &["192.0.2.80"])?;
        }
        client.wait("-x 192.0.2.80", &["www.example."])?;
        client.ensure_shows("none.weave.local", "NXDOMAIN")?;
        wait_warning(&host, failing, false)
    });
}

/// Starts a node whose resolvers are at 127.0.0.52 and 127.0.0.53.
fn host_with_resolvers(lab: &Lab) -> Result<Arc<Host>> {
    let host = lab.host("a")?;
    let file = host.folder().join("resolv.conf");
    std::fs::write(&file, "\u{feff}nameserver 127.0.0.52\r\n# a comment\r\nnameserver 127.0.0.53\r\n")?;
    host.launch(&AgentOptions::founder(1, &[]).flag(&format!("--resolv-conf={}", file.display())))?;
    host.wait_ready().map(|()| host)
}

/// Runs `test` next to two resolvers for UDP. Their addresses begin with 52 and 53, and a name with `many` has 40.
/// The first ignores names with `lost`, and both ignore those with `dead`.
fn with_mock_resolvers(host: &Host, test: impl FnOnce() -> Result<()>) -> Result<()> {
    let serve = |socket: &UdpSocket, number: u8| {
        let mut buffer = [0; 512];
        let (len, client) = socket.recv_from(&mut buffer).ok()?;
        let has = |word: &[u8]| buffer[..len].windows(word.len()).any(|it| it == word);
        if has(b"dead") || has(b"lost") && number == 52 {
            return None;
        }
        let (count, end) =
            (if has(b"many") { 40 } else { 1 }, buffer[12..].iter().position(|&it| it == 0)? + 17);
        let mut answer = [&buffer[..2], &[0x81, 0x80, 0, 1, 0, count, 0, 0, 0, 0], &buffer[12..end]].concat();
        answer.extend((1..=count).flat_map(|it| [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, number, 0, 0, it]));
        socket.send_to(&answer, client).ok()
    };
    let (is_done, mut sockets) = (&AtomicBool::new(false), Vec::new());
    for number in [52, 53] {
        let socket = host.ns()?.enter(move || UdpSocket::bind(format!("127.0.0.{number}:53")))??;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        sockets.push((socket, number));
    }
    std::thread::scope(|scope| {
        for (socket, number) in sockets {
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    serve(&socket, number);
                }
            });
        }
        let result = test();
        is_done.store(true, Ordering::Relaxed);
        result
    })
}

#[test]
#[ignore = "needs root: make test"]
fn first_resolver_stays_first_and_long_answers_stay_whole() {
    run_in_lab(|lab| {
        let host = host_with_resolvers(lab)?;
        let asker = host.pod("asker")?;
        let client = Client::new(asker.ns(), &host)?;
        with_mock_resolvers(&host, || {
            client.wait("lost.example", &["53.0.0.1"])?;
            client.wait("www.example", &["52.0.0.1"])?;
            let many: Vec<_> = (1..=40).map(|it| format!("52.0.0.{it}")).collect();
            client.wait("+noedns +ignore many.example", &many)
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn busy_container_uses_only_its_share_and_is_named() {
    run_in_lab(|lab| {
        let host = host_with_resolvers(lab)?;
        let (busy, other) = (host.pod("busy")?, host.pod("other")?);
        let client = Client::new(other.ns(), &host)?;
        client.wait("busy.weave.local", &[busy.address()])?;
        let server = format!("{}:53", client.server);
        let socket = busy.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        let dead = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x04dead\0\0\x01\0\x01";
        let flood = || (0..1000).try_for_each(|_| socket.send_to(dead, &server).map(drop));
        with_mock_resolvers(&host, || {
            eventually("the container has its own socket, and the status names it", || {
                flood()?;
                let (sockets, status) =
                    (host.ns()?.run("ss -Huan")?, host.try_weave(&["status", "--json"])?.output());
                ensure!(sockets.contains(&format!(" {}:*", busy.address())), "{sockets}");
                ensure!(status.contains(&format!("the container busy ({})", busy.address())), "{status}");
                Ok(())
            })?;
            let mut connections = Vec::new();
            for _ in 0..4 {
                connections.extend(busy.ns().enter(|| [(); 40].map(|()| TcpStream::connect(&server)))?);
                flood()?;
                client.ensure_shows("www.example", "52.0.0.1")?;
                client.ensure_shows("+tcp other.weave.local", &other.address().to_string())?;
            }
            // When this query has failed, so have all of the flood.
            client.ensure_shows("dead.example", "SERVFAIL")?;
            ensure!(!host.try_weave(&["status", "--json"])?.output().contains("no resolver"));
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn only_the_node_and_its_containers_get_answers() {
    run_in_lab(|lab| {
        let (hosts, outsider) =
            (lab.mesh_with(&["a", "b"], |options| options.flag(AS_GATEWAY))?, lab.host("outsider")?);
        let (near, far) = (hosts[0].pod("near")?, hosts[1].pod("far")?);
        let (node, outside) = (hosts[0].ns()?, outsider.ns()?);
        for ns in [near.ns(), &node] {
            let client = Client::new(ns, &hosts[0])?;
            client.wait("far.weave.local", &[far.address()])?;
            client.wait("+tcp far.weave.local", &[far.address()])?;
        }
        outside.ip(&format!("route add 10.32.0.0/12 via {}", hosts[0].address()))?;
        let shared = Client::new(&outside, &hosts[0])?;
        outside.ip(&format!("route add {} via {}", shared.server, hosts[0].address()))?;
        let own_address = hosts[0].weave(&["expose"])?;
        let at_bridge = |ns| Client { ns, server: own_address.trim().to_owned() };
        at_bridge(near.ns()).wait("far.weave.local", &[far.address()])?;
        at_bridge(near.ns()).wait("+tcp far.weave.local", &[far.address()])?;
        let bridge: Ipv4Addr = own_address.trim().parse()?;
        for (from, to) in [(&*outside, bridge), (far.ns(), bridge), (&outside, hosts[0].address())] {
            eventually("the client reaches the node", || ping(from, to))?;
        }
        let at_uplink = Client { ns: &outside, server: hosts[0].address().to_string() };
        for client in [shared, at_bridge(&outside), at_bridge(far.ns()), at_uplink] {
            for transport in ["+notcp", "+tcp"] {
                let answer = client.dig(&format!("+timeout=1 {transport} far.weave.local"));
                // `dig` exits with 9 if the server does not reply.
                let has_no_reply =
                    answer.as_ref().is_err_and(|error| format!("{error:#}").contains("(Some(9))"));
                ensure!(has_no_reply, "{} got {answer:?}", client.ns.name());
            }
        }
        Ok(())
    });
}

/// Admits only port 53 from containers, as the manual's rules for ufw and firewalld do.
const ONLY_PORT_53: &str = "table inet host { chain input { type filter hook input priority 10;
    ct state invalid drop; ct state established,related accept; th dport 53 accept; iifname weave drop; }; }";

/// Leads port 53 of all the node's addresses elsewhere, as a runtime does for a container that publishes it.
const PUBLISHED_PORT_53: &str = "table ip runtime {
    chain publish { fib daddr type local meta l4proto { tcp, udp } th dport 53 redirect to :5353; }
    chain arriving { type nat hook prerouting priority -100; jump publish; }
    chain local { type nat hook output priority -100; jump publish; }
}";

#[test]
#[ignore = "needs root: make test"]
fn host_keeps_port_53_and_its_firewall_sees_no_other() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let node = host.ns()?;
        let lan = Client { ns: lab.underlay(), server: host.address().to_string() };
        let start_dnsmasq = || {
            let line = "dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --no-hosts \
                        --host-record=nas.lan,192.0.2.50";
            let dnsmasq = ChildGuard(node.start(command::words("env", line.split_whitespace()))?);
            lan.wait("nas.lan", &["192.0.2.50"])?;
            lan.wait("+tcp nas.lan", &["192.0.2.50"]).map(|()| dnsmasq)
        };
        node.nft(ONLY_PORT_53)?;
        let dnsmasq = start_dnsmasq()?;
        host.launch(&AgentOptions::founder(1, &[]))?;
        host.wait_ready()?;

        let pod = host.pod("web")?;
        let bridge: Ipv4Addr = serde_json::from_value(host.status(&[])?["node"]["address"].take())?;
        let mut clients = Vec::new();
        for ns in [pod.ns(), &node] {
            clients.extend([Client::new(ns, &host)?, Client { ns, server: bridge.to_string() }]);
        }
        let wait_for_answers = || {
            for client in &clients {
                client.wait("web.weave.local", &[pod.address()])?;
                client.wait("+tcp web.weave.local", &[pod.address()])?;
            }
            anyhow::Ok(())
        };
        wait_for_answers()?;
        drop(dnsmasq);
        let _dnsmasq = start_dnsmasq().context("dnsmasq does not start after the agent")?;

        // Without offload, the rules must update the checksums.
        pod.ns().run("ethtool -K eth0 tx off")?;
        node.run(&format!("ethtool -K {} tx off", pod.host_interface()?))?;
        node.nft(PUBLISHED_PORT_53)?;
        wait_for_answers()?;

        // The agent's own port is no way around a policy for port 53.
        node.nft("delete table inet host")?;
        let socket = pod.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        socket.set_read_timeout(Some(deadline()))?;
        for (id, port) in [(1, 253), (2, 53)] {
            let query =
                [&[id], &b"\0\x01\0\0\x01\0\0\0\0\0\0\x03web\x05weave\x05local\0\0\x01\0\x01"[..]].concat();
            socket.send_to(&query, (bridge, port))?;
        }
        let mut answer = [0; 512];
        socket.recv(&mut answer)?;
        ensure!(answer[0] == 2, "port 253 answers");

        // A client must not wait for a stopped agent before it asks its next server.
        host.stop_agent()?;
        for client in &clients {
            let server = (client.server.parse::<Ipv4Addr>()?, 53).into();
            for probe in [Probe::udp(client.ns, server), Probe::connect(client.ns, server)] {
                probe.with_control(Probe::ping(client.ns, bridge)).ensure_refused()?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_in_a_user_namespace_answers_queries() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let wrapper =
            ["unshare", "--map-root-user", "--net", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"];
        host.launch(&AgentOptions {
            wrapper: wrapper.map(str::to_owned).into(),
            ..AgentOptions::founder(1, &[])
        })?;
        host.wait_ready()?;
        host.weave(&["dns-add", "192.0.2.7", "-h", "printer"])?;
        let node = Netns::at(Path::new(&format!("/proc/{}/ns/net", host.pid()?)), "unprivileged")?;
        Client::new(&node, &host)?.wait("printer.weave.local", &["192.0.2.7"])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn taken_port_is_a_problem_until_it_is_free_and_no_dns_opens_none() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let node = host.ns()?;
        let take_port = || node.enter(|| UdpSocket::bind("0.0.0.0:253"))?.context("port 253 is taken");
        let rival = take_port()?;
        host.launch(&AgentOptions::founder(1, &[]))?;
        host.wait_ready()?;
        let pod = host.pod("web")?;
        wait_warning(&host, "sport = 253", true)?;
        ensure!(!host.try_weave(&["dns-args"])?.success(), "containers would get no answers");
        drop(rival);
        Client::new(pod.ns(), &host)?.wait("web.weave.local", &[pod.address()])?;
        wait_warning(&host, "sport = 253", false)?;

        host.stop_agent()?;
        host.launch(&AgentOptions::founder(1, &[]).flag("--no-dns"))?;
        host.wait_ready()?;
        take_port()?;
        ensure!(host.weave(&["dns-args"])?.is_empty() && host.weave(&["status", "dns"])?.is_empty());
        ensure!(!host.try_weave(&["dns-add", "192.0.2.1", "-h", "printer"])?.success());
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_name_is_known_on_other_nodes_within_a_second() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let asker = hosts[0].pod("asker")?;
        let client = Client::new(asker.ns(), &hosts[0])?;
        let mut pods = Vec::new();
        for name in ["one", "two", "three"] {
            let pod = hosts[1].pod(name)?;
            let (query, expected) = (format!("{name}.weave.local"), [pod.address().to_string()].into());
            within(Duration::from_secs(1), "the name is known", || client.check(&query, &expected))?;
            pods.push(pod);
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn container_can_start_without_a_name_or_lose_it() {
    run_in_lab(|lab| {
        let host = &lab.mesh(&["a"])?[0];
        let (hidden, named) = (host.bare_pod("hidden")?, host.bare_pod("named")?);
        let without = host.weave(&["attach", "--without-dns", hidden.name()])?;
        let with = host.weave(&["attach", named.name()])?;
        let client = Client::new(&hidden, host)?;
        client.wait(&format!("{}.weave.local", named.name()), &[with.trim()])?;
        client.wait(&format!("-x {}", without.trim()), &NOTHING)?;
        host.weave(&["dns-remove", named.name()])?;
        client.wait(&format!("-x {}", with.trim()), &NOTHING)
    });
}
