//! Pods keep connecting to the partner while agents are killed, exit nodes lose power, firewalls are reloaded, routes
//! change, and so do the exit nodes' own routes, addresses and routing tables. `WEAVE_TEST_SEED` selects other faults.
#![expect(clippy::print_stdout, reason = "a failure shows the faults before it")]

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::exits::{ExitMesh, Lan, PARTNER, PLAINTEXT, PRINTER, Witness, wait_source};
use weave_netns::host::UPLINK;
use weave_netns::lab::{BRIDGE, GATEWAY};
use weave_netns::probe::{PORT, Server};
use weave_netns::rng::SeededRng;
use weave_netns::wait::pause;
use weave_netns::{Host, Lab, Pod, eventually, run_in_lab};

const SEED: u64 = 1;
const ROUNDS: usize = 3;
/// Each namespace has its own port at the partner, by which the witnesses tell them apart.
const BILLING: SocketAddr = PARTNER;
const AUDIT: SocketAddr = SocketAddr::new(PARTNER.ip(), PORT + 1);
/// No change lets `billing` use the node `a`, or `audit` any other node than `hub2`. Other routes come and go, so that
/// the marks of the exit nodes change.
const ROUTE_CHANGES: [&str; 8] = [
    "add default --via hub2,hub1 --from billing",
    "add default --via hub1,hub2 --from billing",
    "add default --via hub1 --from billing",
    "add default --via hub2 --from billing",
    "add 203.0.113.0/24 --via hub1 --from billing",
    "remove 203.0.113.0/24 --from billing",
    "add 198.51.100.0/24 --via hub1",
    "remove 198.51.100.0/24",
];

/// The route to the LAN of both exit nodes.
const OFFICE: &str = "192.168.0.0/16";
/// Changes of an exit node's own routing, each with the commands that undo it. `FLOATING` is a further address of the node.
const UPLINK_CHANGES: [[&str; 2]; 7] = [
    ["route del default", "route add default via GATEWAY"],
    ["link set office down", "link set office up"],
    ["addr flush dev office", "addr add 192.168.7.2/24 dev office"],
    [
        "addr add FLOATING/32 dev UPLINK\nroute replace default via GATEWAY src FLOATING",
        "route replace default via GATEWAY\naddr del FLOATING/32 dev UPLINK",
    ],
    [
        "route add default via GATEWAY table 100\nrule add pref 100 lookup 100",
        "rule del pref 100\nroute flush table 100",
    ],
    [
        "route add 192.168.7.0/24 dev office table 52\nrule add pref 5270 lookup 52\nroute del 192.168.7.0/24",
        "route flush table 52\nrule del pref 5270\nroute add 192.168.7.0/24 dev office",
    ],
    ["rule add pref 90 from 10.32.0.0/12 prohibit", "rule del pref 90"],
];

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillAgent,
    PowerOffExit,
    ReloadIptables,
    /// Only on the pods' node: an exit node forwards without masquerading until it has restored its rules.
    FlushRuleset,
    DeleteRoutingRules,
    ChangeRoute,
    ReplacePod,
    ChangeUplink,
}

/// A pod that opens connections and sends datagrams until it is dropped.
struct Client {
    stop: Arc<AtomicBool>,
    pod: Pod,
}

impl Client {
    fn start(host: &Host, namespace: &str, server: SocketAddr) -> Result<Self> {
        let (pod, stop) = (host.pod_in(namespace)?, Arc::new(AtomicBool::new(false)));
        let is_stopped = Arc::clone(&stop);
        pod.ns().spawn(move || {
            let lasting = UdpSocket::bind("0.0.0.0:0");
            while !is_stopped.load(Ordering::Relaxed) {
                // Failures are expected. Only the witnesses judge.
                let _ = lasting.as_ref().map(|socket| socket.send_to(b"x", server));
                let _ = TcpStream::connect_timeout(&server, Duration::from_millis(10));
                pause(Duration::from_millis(10));
            }
            Ok(())
        })?;
        Ok(Self { stop, pod })
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn floating_address(hub: &Host) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(hub.address()) + 200)
}

/// Changes an exit node's own routing for a while.
fn change_uplink(hub: &Host, [change, undo]: [&str; 2], duration: Duration) -> Result<()> {
    println!("{change}");
    let run = |commands: &str| {
        let commands = commands.replace("GATEWAY", GATEWAY).replace("UPLINK", UPLINK);
        hub.ns()?.ip_batch(&(commands.replace("FLOATING", &floating_address(hub).to_string()) + "\n"))
    };
    run(change)?;
    pause(duration);
    run(undo).map(drop)
}

fn run(lab: &Lab, flags: &[&str], seed: u64) -> Result<()> {
    let mut rng = SeededRng::from_settings(lab.settings(), seed);
    let mesh = ExitMesh::new(lab, flags)?;
    let ExitMesh { a, hub1, hub2, .. } = &mesh;
    let _audit_server = Server::start_at(lab.underlay(), "audit", AUDIT)?;
    mesh.route_billing()?;
    a.route("add default --via hub2 --from audit")?;
    let mut lans = vec![Lan::behind(hub1)?, Lan::behind(hub2)?];
    a.route(&format!("add {OFFICE} --via hub1,hub2 --from office"))?;
    a.wait_route(OFFICE, Some("hub1"), &["ready", "ready"])?;
    // An exit node itself resets the printer's retransmissions, by whichever route it has.
    let own_reset = format!("src host {} and tcp and tcp[tcpflags] & tcp-rst != 0", Lan::NODE);
    let gateway = Capture::inbound(
        lab.underlay(),
        BRIDGE,
        &format!("dst host {} and not ({own_reset})", PRINTER.ip()),
    )?;
    let office = Client::start(a, "office", PRINTER)?;
    let billing_witness = Witness::start(lab, &format!("ip and not dst port {}", AUDIT.port()))?;
    let audit_witness = Witness::start(lab, &format!("dst port {}", AUDIT.port()))?;
    let mut billing = Client::start(a, "billing", BILLING)?;
    let audit = Client::start(a, "audit", AUDIT)?;

    use Fault::*;
    let kinds = [
        KillAgent,
        PowerOffExit,
        ReloadIptables,
        FlushRuleset,
        DeleteRoutingRules,
        ReplacePod,
        ChangeRoute,
        ChangeRoute,
    ];
    let mut faults = kinds.repeat(ROUNDS);
    faults.extend([ChangeUplink; UPLINK_CHANGES.len()]);
    rng.shuffle(&mut faults);
    let mut uplink_changes = UPLINK_CHANGES.into_iter().cycle();
    for fault in faults {
        let (host, hub) = (rng.pick(&[a, hub1, hub2]), rng.pick(&[hub1, hub2]));
        let duration = Duration::from_millis(rng.below(6000));
        println!("{fault:?}: node {}, exit node {}, {duration:?}", host.name(), hub.name());
        match fault {
            KillAgent => {
                host.kill_agent()?;
                pause(duration);
                host.resume()?;
            }
            PowerOffExit => {
                hub.power_off()?;
                pause(duration);
                hub.power_on()?;
                hub.resume()?;
                // The LAN comes up after the agent.
                pause(duration / 2);
                lans.push(Lan::behind(hub)?);
            }
            ChangeUplink => {
                // Only the exit node in use has the packets for the LAN.
                let is_first = a.route_status(OFFICE)?["active"]["node"] == "hub1";
                let change = uplink_changes.next().unwrap_or_default();
                change_uplink(if is_first { hub1 } else { hub2 }, change, duration)?;
            }
            ReloadIptables => {
                let rules = "*filter\n:FORWARD DROP [0:0]\nCOMMIT\n*nat\nCOMMIT\n*mangle\nCOMMIT\n";
                host.ns()?.succeed(weave_netns::command::line("iptables-nft-restore"), rules)?;
            }
            FlushRuleset => drop(a.ns()?.run("nft flush ruleset")?),
            DeleteRoutingRules => drop(host.ns()?.ip("rule flush protocol 87")?),
            // A removal fails if the route does not exist.
            ChangeRoute => {
                let words = ["route"].into_iter().chain(rng.pick(&ROUTE_CHANGES).split(' '));
                a.try_weave(&Vec::from_iter(words))?;
            }
            ReplacePod => {
                billing.pod.call(a, "DEL")?;
                billing = eventually("a new pod starts", || Client::start(a, "billing", BILLING))?;
            }
        }
        pause(duration / 6);
        // The table and the routing rules back each other up, so the next fault waits until both exist.
        eventually("the node has repaired itself", || {
            a.ns()?.run("nft list table inet weave_routes")?;
            ensure!(a.ns()?.ip("rule")?.contains("8700"));
            Ok(())
        })?;
    }

    a.route("add 203.0.113.1 --via hub1 --from billing")?;
    wait_source(billing.pod.ns(), BILLING, hub1.address())?;
    wait_source(audit.pod.ns(), AUDIT, hub2.address())?;
    wait_source(office.pod.ns(), PRINTER, Lan::NODE)?;
    let leaked = gateway.finish()?;
    ensure!(leaked.is_empty(), "packets for the LAN have reached the default gateway: {leaked:?}");
    let [first, second] = [hub1, hub2].map(|hub| [hub.address(), floating_address(hub)]);
    billing_witness.ensure_only_from(&[first, second].concat())?;
    audit_witness.ensure_only_from(&second)
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_partner_sees_only_allowed_addresses_over_vxlan() {
    run_in_lab(|lab| run(lab, &[PLAINTEXT], SEED));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_partner_sees_only_allowed_addresses_encrypted() {
    run_in_lab(|lab| run(lab, &[], SEED + 1));
}
