//! Connects two nodes by wireguard-go or Nebula. Node N routes 10.48.N.0/24 to its pod, and has no bridge or firewall.

use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Result, ensure};
use weave_netns::command::{self, ChildGuard};
use weave_netns::ns::Netns;
use weave_netns::{Host, Lab, eventually};

use super::networks::{Network, two_hosts};

/// The largest MTU that fits: like sleeve, both add 60 bytes over IPv4.
const MTU: u32 = 1440;

/// Starts wireguard-go, which finds its offloads itself. The keep-alive is the one that `wg`'s manual suggests for NAT.
pub(super) fn wireguard_go(lab: &Lab) -> Result<Network> {
    let (wireguard, wg) = (program(lab, "wireguard-go")?, program(lab, "wg")?);
    let hosts = two_hosts(lab, "wg")?;
    let new_key = || lab.underlay().run(&format!("{wg} genkey"));
    let (keys, mut running) = ([new_key()?, new_key()?], Vec::new());
    for (own, other) in [(0, 1), (1, 0)] {
        let node = hosts[own].ns()?;
        // The control socket has a fixed path, so each node gets its own /run.
        let script = format!("mount -t tmpfs tmpfs /run && exec {wireguard} -f wg0");
        let child = start(&node, "unshare", &["--mount", "sh", "-c", &script])?;
        let peer = node.succeed(command::words(&wg, ["pubkey"]), &keys[other])?;
        let configure = format!(
            "nsenter --mount --target {} {wg} set wg0 listen-port 51820 private-key /dev/stdin \
             peer {peer} endpoint {}:51820 allowed-ips 10.48.{other}.0/24 persistent-keepalive 25",
            child.0.id(),
            hosts[other].address()
        );
        eventually("wireguard-go is configured", || {
            ensure!(node.has_link("wg0")?, "it has no device");
            node.succeed(command::line(&configure), &keys[own])
        })?;
        node.ip_batch(&format!("link set wg0 mtu {MTU} up\nroute add 10.48.{other}.0/24 dev wg0\n"))?;
        running.push(child);
    }
    with_pods("wireguard-go", &wireguard, hosts, running)
}

/// Starts Nebula with AES, one routine per processor, and the large buffers of its example configuration.
pub(super) fn nebula(lab: &Lab) -> Result<Network> {
    let (nebula, cert) = (program(lab, "nebula")?, program(lab, "nebula-cert")?);
    let (hosts, files) = (two_hosts(lab, "nebula")?, format!("{}/nebula", lab.scratch().display()));
    lab.underlay().run(&format!("{cert} ca -name bench -out-crt {files}.crt -out-key {files}.key"))?;
    let (routines, mut running) = (std::thread::available_parallelism()?, Vec::new());
    for (own, other) in [(0, 1), (1, 0)] {
        let (node, underlay) = (hosts[own].ns()?, hosts[other].address());
        node.run(&format!(
            "{cert} sign -ca-crt {files}.crt -ca-key {files}.key -name n{own} -networks 10.47.{own}.1/16 \
             -unsafe-networks 10.48.{own}.0/24 -out-crt {files}{own}.crt -out-key {files}{own}.key"
        ))?;
        let everything = "[{port: any, proto: any, host: any, local_cidr: 0.0.0.0/0}]";
        let config = format!(
            "pki: {{ca: {files}.crt, cert: {files}{own}.crt, key: {files}{own}.key}}\n\
             static_host_map: {{10.47.{other}.1: ['{underlay}:4242']}}\n\
             listen: {{host: 0.0.0.0, port: 4242, read_buffer: 10485760, write_buffer: 10485760}}\n\
             punchy: {{punch: true}}\n\
             cipher: aes\n\
             routines: {routines}\n\
             tun: {{mtu: {MTU}, tx_queue: 5000, unsafe_routes: [{{route: 10.48.{other}.0/24, via: 10.47.{other}.1}}]}}\n\
             firewall: {{outbound: {everything}, inbound: {everything}}}\n"
        );
        let path = format!("{files}{own}.yml");
        std::fs::write(&path, config)?;
        running.push(start(&node, &nebula, &["-config", &path])?);
    }
    with_pods("nebula", &nebula, hosts, running)
}

/// Returns the path of a downloaded program.
fn program(lab: &Lab, name: &str) -> Result<String> {
    let path = lab.settings().cache.join("weave-peers-sid").join(name);
    ensure!(path.is_file(), "{} is missing: run tests/bench/fetch-peers.sh", path.display());
    Ok(path.display().to_string())
}

fn start(node: &Netns, program: &str, arguments: &[&str]) -> Result<ChildGuard> {
    let mut command = command::words(program, arguments);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    node.start(command).map(ChildGuard)
}

fn with_pods(
    name: &'static str,
    program: &str,
    hosts: [Arc<Host>; 2],
    running: Vec<ChildGuard>,
) -> Result<Network> {
    let version = hosts[0].ns()?.run(&format!("{program} --version"))?;
    Network {
        name,
        version: version.lines().next().unwrap_or_default().to_owned(),
        pods: [pod(&hosts[0], 0)?, pod(&hosts[1], 1)?],
        hosts,
        address: Ipv4Addr::new(10, 48, 1, 2),
        pids: running.iter().map(|child| child.0.id()).collect(),
        method: None,
        _owned: Box::new(running),
    }
    .when_ready()
}

fn pod(host: &Host, number: u8) -> Result<Netns> {
    let (node, pod) = (host.ns()?, host.bare_pod("pod")?);
    node.sysctl("net.ipv4.ip_forward", "1")?;
    node.ip_batch(&format!(
        "link add pod0 mtu {MTU} type veth peer name eth0 mtu {MTU} netns {}\n\
         addr add 10.48.{number}.1/24 dev pod0\n\
         link set pod0 up\n",
        pod.name()
    ))?;
    pod.ip_batch(&format!(
        "addr add 10.48.{number}.2/24 dev eth0\nlink set eth0 up\nroute add default via 10.48.{number}.1\n"
    ))?;
    Ok(pod)
}
