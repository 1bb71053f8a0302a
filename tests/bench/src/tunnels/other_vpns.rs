//! Pairs of nodes that are connected by other VPNs.

use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use weave_netns::command::{self, ChildGuard};
use weave_netns::host::wire;
use weave_netns::measure::Path;
use weave_netns::ns::Netns;
use weave_netns::wait::eventually;
use weave_netns::{Host, HostOptions, Lab};

use crate::dataplane::load_nat;

/// The underlay's 1500 bytes minus WireGuard's headers over IPv6.
const MTU: u32 = 1420;

/// A WireGuard implementation in user space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Vpn {
    Boringtun,
    WireguardGo,
}

impl Vpn {
    const fn name(self) -> &'static str {
        match self {
            Self::Boringtun => "bt",
            Self::WireguardGo => "go",
        }
    }

    pub(super) const fn program(self) -> &'static str {
        match self {
            Self::Boringtun => "boringtun-cli",
            Self::WireguardGo => "wireguard-go",
        }
    }
}

/// Two nodes that are connected by a tunnel, with one pod each.
pub(super) struct Tunnel {
    pub(super) nodes: [Arc<Netns>; 2],
    pods: [Netns; 2],
    _hosts: [Arc<Host>; 2],
    _running: Vec<ChildGuard>,
}

const fn pod_address(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 48, node, 2)
}

impl Tunnel {
    /// Creates the nodes, and waits until their pods reach each other.
    pub(super) fn set_up(lab: &Lab, vpn: Vpn) -> Result<Self> {
        let make = |node: u8| {
            let name = format!("{}-{node}", vpn.name());
            lab.host_with(HostOptions::new(&name).without_uplink())
        };
        let hosts = [make(1)?, make(2)?];
        let nodes = [hosts[0].ns()?, hosts[1].ns()?];
        wire(&hosts[0], &hosts[1])?;
        let running = wireguard(lab, vpn, &hosts)?;
        let device = |node: u8| format!("{}{node}", vpn.name());
        let pods = [pod(&hosts[0], 1, 2, &device(1))?, pod(&hosts[1], 2, 1, &device(2))?];
        nodes.iter().try_for_each(|node| load_nat(node, "10.48.0.0/16"))?;
        let tunnel = Self { nodes, pods, _hosts: hosts, _running: running };
        let ping = format!("ping -c 1 -W 1 {}", pod_address(2));
        eventually(TIMEOUT, &format!("{vpn:?} carries packets"), || tunnel.pods[0].run(&ping).map(drop))?;
        Ok(tunnel)
    }

    pub(super) fn path(&self) -> Path<'_> {
        Path::new(&self.pods[0], &self.pods[1], pod_address(2))
    }
}

/// How long a tunnel may take to carry its first packet.
const TIMEOUT: Duration = Duration::from_secs(10);

fn wireguard(lab: &Lab, vpn: Vpn, hosts: &[Arc<Host>; 2]) -> Result<Vec<ChildGuard>> {
    let (program, nodes) = (vpn.program(), [hosts[0].ns()?, hosts[1].ns()?]);
    let mut running = Vec::new();
    let mut keys = Vec::new();
    for (node, number) in nodes.iter().zip(1_u8..) {
        let device = format!("{}{number}", vpn.name());
        let mut command = if vpn == Vpn::Boringtun {
            command::words(program, ["--foreground", "--disable-drop-privileges", &device])
        } else {
            command::words(program, ["-f", &device])
        };
        command.stdout(Stdio::null()).stderr(Stdio::null()).stdin(Stdio::null());
        running.push(ChildGuard(node.start(command)?));
        eventually(TIMEOUT, &format!("{program} has its device"), || {
            node.ip(&format!("link show {device}")).map(drop)
        })?;
        let private = node.run("wg genkey")?;
        let file = lab.scratch().join(format!("{device}.key"));
        std::fs::write(&file, &private)?;
        node.run(&format!("wg set {device} listen-port 51820 private-key {}", file.display()))?;
        keys.push(node.succeed(command::words("wg", ["pubkey"]), &private)?.trim().to_owned());
    }
    for (node, number) in nodes.iter().zip(1_u8..) {
        let (device, other) = (format!("{}{number}", vpn.name()), 3 - number);
        let index = usize::from(other) - 1;
        let (key, outer) = (&keys[index], hosts[index].address());
        node.run(&format!(
            "wg set {device} peer {key} endpoint {outer}:51820 allowed-ips 10.48.{other}.0/24"
        ))?;
    }
    Ok(running)
}

/// Creates a pod, and the node's route to the pods of the other node.
fn pod(host: &Host, number: u8, other: u8, device: &str) -> Result<Netns> {
    let (node, pod) = (host.ns()?, host.bare_pod(&format!("p{number}"))?);
    let address = pod_address(number);
    node.sysctl("net.ipv4.ip_forward", "1")?;
    node.ip_batch(&format!(
        "link set {device} mtu {MTU} up\n\
         link add pod0 mtu {MTU} type veth peer name eth0 mtu {MTU} netns {}\n\
         addr add 10.48.{number}.1/32 dev pod0\n\
         link set pod0 up\n\
         route add {address}/32 dev pod0\n\
         route add 10.48.{other}.0/24 dev {device}\n",
        pod.name()
    ))?;
    pod.ip_batch(&format!(
        "addr add {address}/32 dev eth0\n\
         link set eth0 up\n\
         route add 10.48.{number}.1/32 dev eth0\n\
         route add default via 10.48.{number}.1\n"
    ))?;
    Ok(pod)
}
