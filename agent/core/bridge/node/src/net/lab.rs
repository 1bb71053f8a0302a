//! Hosts and pods as network namespaces, for the tests of this crate and of the policy engine.

#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::new_without_default,
    reason = "only tests use this module"
)]

use std::fmt::{Debug, Write as _};
use std::io::{BufRead, BufReader, ErrorKind, Read};
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use weave_kernel::names::BRIDGE_MAC;
use weave_lab::TempNetns;
pub use weave_lab::until;
use weave_lab::wait::{deadline, ensure_at_most};
use weave_os::sync::lock;
use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, PeerName};

use crate::net::{NetError, NodeNetwork, NodeSettings};
use crate::spec::{HostOptions, NodeSpec, PeerSpec};

pub const UNIVERSE: &str = "10.32.0.0/12";

/// How long a test waits for a packet that must not arrive. The kernel delivers packets while it sends them.
const SILENCE: Duration = Duration::from_secs(1);
/// The port of the datagram that ends a [`Capture`].
const MARKER_PORT: u16 = 9;

static ONE_TEST_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Waits until no other test uses namespaces.
pub fn lab() -> MutexGuard<'static, ()> {
    lock(&ONE_TEST_AT_A_TIME)
}

/// Like [`until`], for a change that the agent must notice by itself. The limit is shorter than the intervals of the agent's
/// periodic repairs, which would hide a missed change. Only for timed tests.
#[track_caller]
pub fn until_noticed<T: Debug>(
    expected: &str,
    observe: impl FnMut() -> T,
    is_expected: impl FnMut(&T) -> bool,
) {
    let started = Instant::now();
    until(expected, observe, is_expected);
    ensure_at_most(Duration::from_secs(20), expected, started.elapsed()).unwrap();
}

/// What has happened to an ICMP echo request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ping {
    Reply,
    /// The sender has received an ICMP error, or has no route.
    Refused,
    Silence,
}

/// A node or a pod.
pub struct Host(TempNetns);

impl std::ops::Deref for Host {
    type Target = TempNetns;

    fn deref(&self) -> &TempNetns {
        &self.0
    }
}

impl Host {
    pub fn new() -> Self {
        Self(TempNetns::new())
    }

    /// Sends an echo request that should get a reply, and returns whether it does. `arguments` are an address and options of `ping`.
    #[track_caller]
    pub fn ping(&self, arguments: &str) -> bool {
        self.ping_once(deadline(), arguments) == Ping::Reply
    }

    /// Sends an echo request that may get no reply.
    #[track_caller]
    pub fn try_ping(&self, arguments: &str) -> Ping {
        self.ping_once(SILENCE, arguments)
    }

    /// Panics if `ping` fails for another reason than the network.
    #[track_caller]
    fn ping_once(&self, wait: Duration, arguments: &str) -> Ping {
        let ping = self.finish(&format!("env LC_ALL=C ping -n -c 1 -W {} {arguments}", wait.as_secs()));
        let output = ping.output();
        let has_no_route = output.contains("Network is unreachable") || output.contains("No route to host");
        match ping.code {
            Some(0) => Ping::Reply,
            Some(1) if output.contains("+1 errors") => Ping::Refused,
            Some(1) if output.contains("1 packets transmitted, 0 received") => Ping::Silence,
            Some(2) if has_no_route => Ping::Refused,
            _ => panic!("ping {arguments}: {ping:?}"),
        }
    }

    pub fn node(&self) -> NodeNetwork {
        self.inside(|| NodeNetwork::start(NodeSettings::default())).unwrap()
    }

    /// Returns all network state that the agent can change, as text.
    pub fn snapshot(&self) -> String {
        let mut text = String::new();
        for line in [
            "ip -d link show",
            "ip address show",
            "ip route show table all",
            "ip neigh show nud permanent",
            "bridge fdb show",
            "nft -a list ruleset",
        ] {
            let output = self.run(line);
            let _infallible = writeln!(text, "== {line}\n{output}");
        }
        let settings = self.shell(
            "cd /proc/sys/net/ipv4; grep -H . ip_forward conf/weave*/rp_filter conf/weave*/forwarding \
             conf/weave*/send_redirects conf/weave*/arp_ignore 2>/dev/null || true",
        );
        without_counters(&(text + &settings))
    }
}

/// Removes timers of bridges and counters, which change all the time.
fn without_counters(text: &str) -> String {
    let mut kept = String::new();
    for line in text.lines() {
        let mut skip = false;
        for word in line.split_whitespace() {
            if !skip {
                kept.push_str(word);
                kept.push(' ');
            }
            skip = word.ends_with("_timer") || word == "packets" || word == "bytes";
        }
        kept.push('\n');
    }
    kept
}

/// Asserts that two snapshots are equal. The message has only the differences.
pub fn assert_same(before: &str, after: &str) {
    if let Some(differences) = differences(before, after) {
        panic!("{differences}");
    }
}

/// Returns the lines in which two snapshots differ. `None` if they are equal.
pub fn differences(before: &str, after: &str) -> Option<String> {
    let missing: Vec<&str> =
        before.lines().filter(|line| !after.lines().any(|other| other == *line)).collect();
    let extra: Vec<&str> = after.lines().filter(|line| !before.lines().any(|other| other == *line)).collect();
    (before != after).then(|| format!("missing: {missing:#?}\nextra: {extra:#?}"))
}

pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

pub fn name(number: u8) -> PeerName {
    PeerName::from_bits([0x7a, 0, 0, 0, 0, number])
}

pub fn cidr(text: &str) -> Cidr {
    text.parse().unwrap()
}

pub fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns the spec of node `number`, which owns 10.(32+number).0.0/16 and has the first address.
pub fn spec(number: u8) -> NodeSpec {
    NodeSpec {
        name: name(number),
        bridge_mac: BRIDGE_MAC,
        mesh_range: cidr(UNIVERSE),
        address: Some(ip(&format!("10.{}.0.1", 32 + number))),
        extra_addresses: Vec::new(),
        own_ranges: vec![cidr(&format!("10.{}.0.0/16", 32 + number))],
        peers: Vec::new(),
        vxlan_from: Vec::new(),
        has_tun: false,
        pods: Vec::new(),
        mtu: 1450,
        options: HostOptions::default(),
    }
}

/// Returns the route to node `number`, with the underlay address 192.168.77.number.
pub fn route_to(number: u8) -> PeerSpec {
    PeerSpec {
        peer: name(number),
        underlay: Some(ip(&format!("192.168.77.{number}"))),
        overlay: ip(&format!("10.{}.0.1", 32 + number)),
        ranges: [cidr(&format!("10.{}.0.0/16", 32 + number))].into(),
        uses_tun: false,
        mtu: None,
    }
}

pub fn port(interface: &str, address: &str) -> PodPort {
    let last: Vec<u8> = match ip(address) {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets()[12..].to_vec(),
    };
    PodPort {
        host_interface: interface.to_owned(),
        mac: [0x5e, 0, last[0], last[1], last[2], last[3]],
        address: ip(address),
        netns: String::new(),
        pod: None,
    }
}

pub fn mac_text(mac: [u8; 6]) -> String {
    weave_kernel::names::Mac(mac).to_string()
}

/// Applies a spec completely.
pub fn apply(node: &NodeNetwork, spec: NodeSpec) {
    try_apply(node, spec).unwrap();
}

pub fn try_apply(node: &NodeNetwork, spec: NodeSpec) -> Result<(), NetError> {
    node.set_spec(spec);
    block_on(node.wait_applied())
}

/// Creates a pod as the CNI plugin does: a namespace, a veth pair, an address, routes and the gateway's neighbour
/// entry.
pub fn pod(host: &Host, node: &NodeNetwork, pod: &PodPort) -> Host {
    let inside = Host::new();
    let bridge = node.bridge().unwrap();
    let (gateway, gateway_mac) = (bridge.address.unwrap(), bridge.bridge_mac);
    let (port, mac, address) = (&pod.host_interface, mac_text(pod.mac), pod.address);
    host.run(&format!("ip link add {port} type veth peer name eth0 address {mac} netns {}", inside.name()));
    inside.run(&format!("ip link set eth0 mtu {} up", bridge.mtu));
    inside.run(&format!("ip address add {address}/32 dev eth0"));
    inside.run(&format!("ip route add {gateway} dev eth0 scope link"));
    inside.run(&format!("ip route add default via {gateway} src {address}"));
    inside.run(&format!("ip neigh replace {gateway} lladdr {gateway_mac} dev eth0 nud permanent"));
    block_on(node.attach(pod.clone())).unwrap();
    host.wait_for_links();
    inside
}

/// Creates two hosts with a veth pair as underlay, 192.168.77.1 and .2. Each is the other's default gateway.
pub fn two_hosts() -> (Host, Host) {
    let (one, two) = (Host::new(), Host::new());
    one.run(&format!("ip link add up0 type veth peer name up0 netns {}", two.name()));
    for (host, own, other) in [(&one, 1, 2), (&two, 2, 1)] {
        host.run(&format!("ip address add 192.168.77.{own}/24 dev up0"));
        host.run("ip link set up0 addrgenmode none");
        host.run("ip link set up0 up");
        host.run(&format!("ip route add default via 192.168.77.{other}"));
    }
    one.wait_for_links();
    (one, two)
}

/// Sets whether bridged packets pass the IP hooks of netfilter.
pub fn bridge_netfilter(host: &Host, on: bool) {
    host.shell(&format!("echo {} > /proc/sys/net/bridge/bridge-nf-call-iptables", u8::from(on)));
}

/// A running tcpdump.
pub struct Capture {
    child: Child,
    packets: Arc<Mutex<String>>,
}

impl Capture {
    pub fn start(host: &Host, interface: &str, filter: &str) -> Self {
        Self::with(host, &["-i", interface, &format!("({filter}) or udp dst port {MARKER_PORT}")])
    }

    /// Captures only incoming packets.
    pub fn incoming(host: &Host, interface: &str) -> Self {
        Self::with(host, &["-i", interface, "-Q", "in"])
    }

    fn with(host: &Host, words: &[&str]) -> Self {
        let mut child = Command::new("ip")
            .args(["netns", "exec", host.name(), "tcpdump", "--immediate-mode", "-U", "-ln"])
            .args(words)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // tcpdump prints this when the capture has started.
        let mut errors = BufReader::new(child.stderr.take().unwrap());
        let mut line = String::new();
        while !line.contains("listening on") {
            line.clear();
            assert!(errors.read_line(&mut line).unwrap() > 0, "tcpdump ended");
        }
        std::thread::spawn(move || {
            let _ended = errors.read_to_string(&mut String::new());
        });
        Self { packets: collect_output(&mut child), child }
    }

    /// Stops tcpdump and returns its output. To know that it has printed all earlier packets, this sends a marker from a host to
    /// an address behind the captured interface, and waits for it.
    pub fn stop(self, from: &Host, to: &str) -> String {
        from.udp(0).0.send_to(b".", (to, MARKER_PORT)).unwrap();
        let packets = lines_before(&self.packets, &format!("> {to}.{MARKER_PORT}:"));
        stop(self.child);
        packets
    }
}

/// Reads a program's output in the background.
fn collect_output(child: &mut Child) -> Arc<Mutex<String>> {
    let text = Arc::new(Mutex::new(String::new()));
    let mut output = BufReader::new(child.stdout.take().unwrap());
    let writer = Arc::clone(&text);
    std::thread::spawn(move || {
        let mut line = String::new();
        while output.read_line(&mut line).unwrap_or(0) > 0 {
            writer.lock().unwrap().push_str(&line);
            line.clear();
        }
    });
    text
}

/// Waits until a program has printed a line with `marker`, and returns the lines before it.
fn lines_before(output: &Mutex<String>, marker: &str) -> String {
    let text =
        until(&format!("the output has {marker:?}"), || lock(output).clone(), |text| text.contains(marker));
    text.split_inclusive('\n').take_while(|line| !line.contains(marker)).collect()
}

/// Running `ip monitor` and `nft monitor`.
pub struct Monitor {
    children: Vec<(Child, Arc<Mutex<String>>)>,
}

impl Monitor {
    pub fn start(host: &Host) -> Self {
        let start = |words: &[&str]| {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", host.name()]).args(words);
            let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
            let events = collect_output(&mut child);
            (child, events)
        };
        let children =
            vec![start(&["ip", "monitor", "link", "address", "route", "neigh"]), start(&["nft", "monitor"])];
        // They have started when their sockets have joined multicast groups.
        let listeners = || {
            let sockets = host.run("cat /proc/net/netlink");
            let listeners = sockets.lines().skip(1).filter(|line| {
                let mut words = line.split_whitespace().skip(2);
                let pid: u32 = words.next().and_then(|pid| pid.parse().ok()).unwrap_or(0);
                let groups = words.next().unwrap_or("00000000");
                children.iter().any(|(child, _)| child.id() == pid) && groups != "00000000"
            });
            listeners.count()
        };
        until("both monitors listen", listeners, |count| *count >= children.len());
        Self { children }
    }

    /// Stops both and returns the events. Waits until they have reported a last change.
    pub fn stop(self, host: &Host) -> String {
        host.run("ip route add 203.0.113.7/32 dev lo");
        host.run("nft add table ip nt-probe");
        let mut all = String::new();
        for ((child, events), last) in self.children.into_iter().zip(["203.0.113.7", "nt-probe"]) {
            all += &lines_before(&events, last);
            stop(child);
        }
        host.run("ip route del 203.0.113.7/32 dev lo");
        host.run("nft delete table ip nt-probe");
        all
    }
}

fn stop(mut child: Child) {
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    child.wait().unwrap();
}

/// Two connected nodes with one pod each: 10.33.0.2 and 10.34.0.2.
pub struct Pair {
    pub one: (Host, NodeNetwork, Host),
    pub two: (Host, NodeNetwork, Host),
}

pub fn pair() -> Pair {
    let (one, two) = two_hosts();
    let ready = |host: Host, own: u8, other: u8| {
        let node = host.node();
        apply(&node, NodeSpec { peers: vec![route_to(other)], ..spec(own) });
        let inside = pod(&host, &node, &port("vethweone", &format!("10.{}.0.2", 32 + own)));
        (host, node, inside)
    };
    Pair { one: ready(one, 1, 2), two: ready(two, 2, 1) }
}

/// A TCP server that sends one line to each client.
pub struct Server {
    stop: Arc<std::sync::atomic::AtomicBool>,
    port: u16,
}

impl Server {
    pub fn start(host: &Host, port: u16, line: &str) -> Self {
        let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let (stopped, line) = (Arc::clone(&stop), line.to_owned());
        host.inside(move || {
            let listener = std::net::TcpListener::bind(("0.0.0.0", port)).unwrap();
            std::thread::spawn(move || {
                for connection in listener.incoming() {
                    if stopped.load(Ordering::Relaxed) {
                        return;
                    }
                    let Ok(mut connection) = connection else { continue };
                    let peer = connection.peer_addr().unwrap().ip();
                    let _client_gone =
                        std::io::Write::write_all(&mut connection, format!("{line} {peer}").as_bytes());
                }
            });
        });
        Self { stop, port }
    }

    /// Stops the server on `host`.
    pub fn stop(self, host: &Host) {
        self.stop.store(true, Ordering::Relaxed);
        let port = self.port;
        let _refused = host.inside(move || std::net::TcpStream::connect(("127.0.0.1", port)).map(drop));
    }
}

/// Returns the reply of the server at an address.
#[track_caller]
pub fn ask(host: &Host, address: &str) -> String {
    let mut connection = connect(host, address, deadline()).expect(address);
    connection.set_read_timeout(Some(deadline())).unwrap();
    std::io::read_to_string(&mut connection).expect(address)
}

/// Asserts that a TCP connection to an address is neither accepted nor refused.
#[track_caller]
pub fn assert_connection_dropped(host: &Host, address: &str) {
    assert_eq!(connect(host, address, SILENCE).expect_err(address).kind(), ErrorKind::TimedOut, "{address}");
}

fn connect(host: &Host, address: &str, wait: Duration) -> std::io::Result<std::net::TcpStream> {
    let address = address.parse().map_err(std::io::Error::other)?;
    host.inside(move || std::net::TcpStream::connect_timeout(&address, wait))
}

/// A UDP socket in a namespace.
pub struct Udp(std::net::UdpSocket);

impl Host {
    pub fn udp(&self, port: u16) -> Udp {
        let socket = self.inside(move || std::net::UdpSocket::bind(("0.0.0.0", port))).unwrap();
        socket.set_read_timeout(Some(deadline())).unwrap();
        Udp(socket)
    }
}

impl Udp {
    /// Sends a request to the server's port at this address.
    pub fn send_request(&self, server: &Self, address: &str) {
        self.0.send_to(b"?", (ip(address), server.0.local_addr().unwrap().port())).unwrap();
    }

    /// Asserts that a request to the server's port at this address and its reply arrive.
    #[track_caller]
    pub fn assert_reaches(&self, server: &Self, address: &str) {
        self.send_request(server, address);
        let (_, client) = server.0.recv_from(&mut [0]).expect("the request arrives");
        server.0.send_to(b"!", client).unwrap();
        self.0.recv(&mut [0]).expect("the reply arrives");
    }

    /// Asserts that no datagram arrives.
    #[track_caller]
    pub fn assert_silent(&self) {
        self.0.set_read_timeout(Some(SILENCE)).unwrap();
        assert_eq!(self.0.recv(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
        self.0.set_read_timeout(Some(deadline())).unwrap();
    }
}
