//! Datagrams of each size arrive: in both families, by each method, to a pod, to groups, and to a host outside.
//!
//! ```text
//!   pod ── a ══ underlay ══ b ── pod         b's port of the underlay drops larger frames without an ICMP error
//!                  └── outside               the route to this host has the MTU 1,280, and the router sends ICMP errors
//! ```

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::lab::{BRIDGE, others};
use weave_netns::ns::Netns;
use weave_netns::pair::BLOCK_TUNNEL_PORTS;
use weave_netns::{AgentOptions, Family, Host, Lab, Pair, PathKind, eventually};

/// How long a receiver waits for a datagram before the sender repeats it.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const ETHERNET_MTU: u32 = 1500;
const NARROW_MTU: u32 = 1400;
const OUTSIDE_MTU: u32 = 1280;
/// The headers that carry multicast through a tunnel.
const VXLAN_OVERHEAD: u32 = 50;
/// The most that a method adds to a packet. With QUIC, the search for the largest packet is not exact.
const MAX_OVERHEAD: u32 = 150;
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
const OUTSIDE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 2);

#[test]
#[ignore = "needs root: make test"]
fn all_sizes_arrive_by_fastdp() {
    run_grid(PathKind::Fastdp);
}

#[test]
#[ignore = "needs root: make test"]
fn all_sizes_arrive_by_sleeve() {
    run_grid(PathKind::Sleeve);
}

#[test]
#[ignore = "needs root: make test"]
fn all_sizes_arrive_by_quic() {
    run_grid(PathKind::Quic);
}

fn run_grid(kind: PathKind) {
    for mtu in [ETHERNET_MTU, NARROW_MTU] {
        Family::Ipv6
            .run_in_lab(|lab| grid(lab, kind, mtu).with_context(|| format!("the path carries {mtu} bytes")));
    }
}

fn grid(lab: &Lab, kind: PathKind, underlay_mtu: u32) -> Result<()> {
    let hosts = vec![lab.host("a")?, lab.host("b")?];
    lab.underlay().ip(&format!("link set p{} mtu {underlay_mtu}", hosts[1].address().octets()[3]))?;
    if kind == PathKind::Quic {
        lab.add_rules("block-tunnels", BLOCK_TUNNEL_PORTS)?;
    }
    let outside = add_outside(lab, &hosts[0])?;
    for host in &hosts {
        host.launch(
            &AgentOptions::founder(2, &others(&hosts, host)).flags(kind.flags()).flag("--multicast"),
        )?;
    }
    let pair = Pair::from_hosts(hosts)?;
    pair.wait_path_alive(kind)?;
    let path_mtu = eventually("the path's MTU is found", || {
        let mtu = pair.hosts[0].path_to(&pair.hosts[1])?["mtu"].as_u64().context("no MTU")?;
        let mtu = u32::try_from(mtu)?;
        ensure!((underlay_mtu - MAX_OVERHEAD..=underlay_mtu - VXLAN_OVERHEAD).contains(&mtu), "it is {mtu}");
        Ok(mtu)
    })?;
    let limits =
        [OUTSIDE_MTU, path_mtu - VXLAN_OVERHEAD, path_mtu, pair.one.ns().mtu(INTERFACE)?, ETHERNET_MTU];
    let sizes: BTreeSet<u32> =
        limits.into_iter().flat_map(|mtu| [mtu - 1, mtu, mtu + 1]).chain([100, 8000]).collect();

    let mut cells: Vec<_> = pair.other.addresses().into_iter().map(|to| (pair.other.ns(), to)).collect();
    for group in ["239.1.2.3", "ff05::1:3", "255.255.255.255", "10.47.255.255"] {
        cells.push((pair.other.ns(), group.parse()?));
    }
    cells.push((&outside, OUTSIDE.into()));
    cells.push((&outside, OUTSIDE6.into()));
    cells.into_iter().try_for_each(|(receiver, to)| send_all(pair.one.ns(), receiver, to, &sizes))?;
    pair.ensure_methods([kind.method(); 2])
}

/// Creates a host behind the underlay's router, and gives the node a route to it by IPv6.
fn add_outside(lab: &Lab, node: &Host) -> Result<Netns> {
    let (router, outside) = (lab.underlay(), node.bare_pod("outside")?);
    router.sysctl("net.ipv6.conf.all.forwarding", "1")?;
    router.ip_batch(&format!(
        "link add out0 type veth peer name in0 netns {}\nlink set out0 up\n\
         addr add 198.51.100.1/24 dev out0\naddr add 2001:db8:2::1/64 dev out0 nodad\n\
         addr add 2001:db8:1::fe/64 dev {BRIDGE} nodad\n\
         route add {OUTSIDE} dev out0 mtu lock {OUTSIDE_MTU}\nroute add {OUTSIDE6} dev out0 mtu lock {OUTSIDE_MTU}\n",
        outside.name()
    ))?;
    outside.ip_batch(&format!(
        "link set in0 up\naddr add {OUTSIDE}/24 dev in0\naddr add {OUTSIDE6}/64 dev in0 nodad\n\
         route add default via 198.51.100.1\nroute add ::/0 via 2001:db8:2::1\n"
    ))?;
    node.ns()?.ip_batch(&format!(
        "addr add 2001:db8:1::1/64 dev {UPLINK} nodad\nroute add ::/0 via 2001:db8:1::fe\n"
    ))?;
    router.wait_for_links()?;
    Ok(outside)
}

/// Repeats a datagram of each size, with its headers, until it arrives. The first may be lost and cause an ICMP error.
fn send_all(sender: &Netns, receiver: &Netns, to: IpAddr, sizes: &BTreeSet<u32>) -> Result<()> {
    let (any, headers) = if to.is_ipv4() { ("0.0.0.0:0", 28) } else { ("[::]:0", 48) };
    let (sending, receiving) =
        (sender.enter(|| UdpSocket::bind(any))??, receiver.enter(|| UdpSocket::bind(any))??);
    match to {
        IpAddr::V4(group) if group.is_multicast() => {
            receiving.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?
        }
        IpAddr::V6(group) if group.is_multicast() => receiving.join_multicast_v6(&group, 0)?,
        IpAddr::V4(_) | IpAddr::V6(_) => sending.set_broadcast(true)?,
    }
    receiving.set_read_timeout(Some(RETRY_INTERVAL))?;
    let (port, mut buffer) = (receiving.local_addr()?.port(), vec![0; 65_536]);
    for size in sizes {
        let payload: Vec<u8> = (0..=250).cycle().take(usize::try_from(size - headers)?).collect();
        eventually(&format!("{size} bytes to {to} arrive"), || {
            sending.send_to(&payload, (to, port))?;
            // A repeated datagram of the last size may come first.
            while receiving.recv(&mut buffer).map(|len| buffer[..len] != payload)? {}
            Ok(())
        })?;
    }
    Ok(())
}
