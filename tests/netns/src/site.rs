//! Homes and shops: a node behind Linux routers that translate addresses or filter, at an internet provider.
//!
//! ```text
//!   node ── [inner router] ── router ── provider ── the lab's underlay ── other providers, and public nodes
//!   192.168.N.2               198.18.N.2
//! ```
//!
//! N is the last byte of the provider's address in the underlay.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use anyhow::Result;

use crate::host::{Host, HostOptions, UPLINK};
use crate::lab::Lab;
use crate::ns::Netns;
use crate::pair::BLOCK_SLEEVE;

/// The routers of a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// Keeps the node's ports, and drops packets that answer nothing, as most home routers do.
    Dropping,
    /// Keeps the ports, but accepts such packets itself. Each then occupies its port for 30 s.
    Accepting,
    /// Gives each destination another port.
    RandomPorts,
    /// A router like `Dropping` behind one like `Accepting`.
    TwoInARow,
    /// Forwards all ports to the node, as a cloud does for the public address of a virtual machine.
    OneToOne,
    /// Translates nothing, and lets in only answers.
    FirewallOnly,
}

/// A node and its routers.
#[derive(Debug)]
pub struct Site {
    /// The node.
    pub node: Arc<Host>,
    /// The routers that translate addresses, the outermost first.
    routers: Vec<Arc<Host>>,
    number: u8,
    provider: Arc<Host>,
}

impl Site {
    /// Creates a site whose node has no agent yet.
    pub fn new(lab: &Lab, name: &str, nat: Nat) -> Result<Self> {
        let provider = add_provider(lab, name)?;
        let number = provider.address().octets()[3];
        let node = lab.host_with(HostOptions::new(name).behind_router(Ipv4Addr::new(192, 168, number, 2)))?;
        let kinds = if nat == Nat::TwoInARow { vec![Nat::Accepting, Nat::Dropping] } else { vec![nat] };
        let (mut routers, mut outer) = (Vec::new(), Arc::clone(&provider));
        for (kind, network) in kinds.into_iter().zip(["198.18", "100.64"]) {
            let router =
                lab.host_with(HostOptions::new(&format!("{name}-r{}", routers.len())).without_uplink())?;
            connect(&*outer.ns()?, &*router.ns()?, &format!("{network}.{number}"))?;
            translate(&*router.ns()?, kind, node.address())?;
            routers.push(Arc::clone(&router));
            outer = router;
        }
        connect(&*outer.ns()?, &*node.ns()?, &format!("192.168.{number}"))?;
        if nat == Nat::FirewallOnly {
            lab.underlay().ip(&format!("route add 192.168.{number}.0/24 via {}", provider.address()))?;
            provider.ns()?.ip(&format!("route add 192.168.{number}.0/24 via 198.18.{number}.2"))?;
        }
        Ok(Self { node, routers, number, provider })
    }

    /// Gives a site with one router IPv6 as homes have it: with a firewall, and without NAT.
    pub fn add_ipv6(&self, lab: &Lab) -> Result<()> {
        let prefix = format!("2001:db8:{}", self.number);
        let gateway = add_public_ipv6(lab, &self.provider)?;
        lab.underlay().ip(&format!("route add {prefix}::/48 via {gateway}"))?;
        let router = &self.routers[0];
        for (outer, inner, subnet) in [(&self.provider, router, 1), (router, &self.node, 2)] {
            outer.ns()?.sysctl("net.ipv6.conf.all.forwarding", "1")?;
            outer.ns()?.ip(&format!("addr add {prefix}:{subnet}::1/64 dev lan nodad"))?;
            inner.ns()?.ip(&format!("addr add {prefix}:{subnet}::2/64 dev {UPLINK} nodad"))?;
            inner.ns()?.ip(&format!("-6 route add default via {prefix}:{subnet}::1"))?;
        }
        self.provider.ns()?.ip(&format!("route add {prefix}:2::/64 via {prefix}:1::2"))?;
        admit_only_answers(&*router.ns()?, "ip6")
    }

    /// Powers the node on again, and connects it to its router.
    pub fn power_on(&self) -> Result<()> {
        self.node.power_on()?;
        let router = &self.routers[self.routers.len() - 1];
        connect(&*router.ns()?, &*self.node.ns()?, &format!("192.168.{}", self.number))
    }

    /// Returns the site's first public address.
    pub const fn public_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, self.number, 2)
    }

    /// Makes the outermost router drop the records of `sleeve`.
    pub fn block_sleeve(&self) -> Result<()> {
        let chain = format!(
            "chain forward {{
 type filter hook forward priority 0;
 {BLOCK_SLEEVE}
 }}"
        );
        self.routers[0]
            .ns()?
            .nft(&format!(
                "table ip closed {{
{chain}
}}
"
            ))
            .map(drop)
    }

    /// Makes the outermost router drop all UDP packets.
    pub fn block_udp(&self) -> Result<()> {
        let chain = "chain forward {\n type filter hook forward priority 0;\n meta l4proto udp drop\n }";
        self.routers[0].ns()?.nft(&format!("table ip no_udp {{\n{chain}\n}}\n")).map(drop)
    }

    /// Makes the routers forget a flow that is silent for this time, although it was answered.
    pub fn set_idle_timeout(&self, seconds: u32) -> Result<()> {
        let name = "net.netfilter.nf_conntrack_udp_timeout_stream";
        self.routers.iter().try_for_each(|router| router.ns()?.sysctl(name, &seconds.to_string()))
    }

    /// Makes the routers drop all packets to another site.
    pub fn cut_off_from(&self, other: &Self) -> Result<()> {
        self.routers[0].ns()?.ip(&format!("route add blackhole 198.18.{}.0/24", other.number)).map(drop)
    }

    /// Makes the routers forget all flows, as after a reboot.
    pub fn forget_flows(&self) -> Result<()> {
        self.routers.iter().try_for_each(|router| router.ns()?.run("conntrack -F").map(drop))
    }

    /// Gives the site another public address. Returns it.
    pub fn change_address(&self) -> Result<Ipv4Addr> {
        let network = format!("198.18.{}", self.number);
        self.routers[0].ns()?.ip_batch(&format!(
            "addr del {network}.2/24 dev {UPLINK}\naddr add {network}.3/24 dev {UPLINK}\nroute add default via {network}.1\n"
        ))?;
        self.forget_flows()?;
        Ok(Ipv4Addr::new(198, 18, self.number, 3))
    }
}

/// Creates a node with the public address 198.18.N.2 at a provider of its own. It has no agent yet.
pub fn public_node(lab: &Lab, name: &str) -> Result<Arc<Host>> {
    let provider = add_provider(lab, name)?;
    let number = provider.address().octets()[3];
    let node = lab.host_with(HostOptions::new(name).behind_router(Ipv4Addr::new(198, 18, number, 2)))?;
    connect(&*provider.ns()?, &*node.ns()?, &format!("198.18.{number}"))?;
    Ok(node)
}

/// Creates two nodes in the public subnet 198.18.0.0/22, which have no other neighbours, and no agents yet.
pub fn public_lan(lab: &Lab) -> Result<Vec<Arc<Host>>> {
    let options = |name, third| HostOptions::new(name).behind_router(Ipv4Addr::new(198, 18, third, 1));
    let hosts = vec![lab.host_with(options("a", 0))?, lab.host_with(options("b", 3))?];
    let (a, b) = (hosts[0].ns()?, hosts[1].ns()?);
    a.ip(&format!("link add {UPLINK} type veth peer name {UPLINK} netns {}", b.name()))?;
    for host in &hosts {
        let address = host.address();
        host.ns()?.ip_batch(&format!("addr add {address}/22 dev {UPLINK}\nlink set {UPLINK} up\n"))?;
    }
    Ok(hosts)
}

/// Creates the provider of the node `name`, and routes its public network to it.
fn add_provider(lab: &Lab, name: &str) -> Result<Arc<Host>> {
    let provider = lab.host(&format!("{name}-isp"))?;
    let number = provider.address().octets()[3];
    lab.underlay().ip(&format!("route add 198.18.{number}.0/24 via {}", provider.address()))?;
    // A redirect would let packets skip the underlay's router, so the number of hops would change.
    for device in ["all", crate::lab::BRIDGE] {
        lab.underlay().sysctl(&format!("net.ipv4.conf.{device}.send_redirects"), "0")?;
    }
    Ok(provider)
}

/// Gives a host of the lab's underlay an IPv6 address that sites reach. Returns it.
pub fn add_public_ipv6(lab: &Lab, host: &Host) -> Result<Ipv6Addr> {
    let address = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host.address().octets()[3].into());
    lab.underlay().sysctl("net.ipv6.conf.all.forwarding", "1")?;
    lab.underlay().ip(&format!("addr replace 2001:db8::ffff/64 dev {} nodad", crate::lab::BRIDGE))?;
    host.ns()?.ip(&format!("addr add {address}/64 dev {UPLINK} nodad"))?;
    host.ns()?.ip("-6 route add default via 2001:db8::ffff")?;
    Ok(address)
}

fn admit_only_answers(router: &Netns, table_family: &str) -> Result<()> {
    let rules = format!("type filter hook forward priority 0;\n iifname {UPLINK} ct state new drop");
    router.nft(&format!("table {table_family} firewall {{\n chain forward {{\n {rules}\n }}\n}}\n")).map(drop)
}

/// Connects a host to its router. `network` is the first three bytes of their addresses.
fn connect(router: &Netns, host: &Netns, network: &str) -> Result<()> {
    host.ip(&format!("link add {UPLINK} type veth peer name lan netns {}", router.name()))?;
    router.ip_batch(&format!("addr add {network}.1/24 dev lan\nlink set lan up\n"))?;
    let commands = format!(
        "addr add {network}.2/24 dev {UPLINK}\nlink set {UPLINK} up\nroute add default via {network}.1\n"
    );
    host.ip_batch(&commands)?;
    router.wait_for_links()
}

fn translate(router: &Netns, kind: Nat, node: Ipv4Addr) -> Result<()> {
    if kind == Nat::FirewallOnly {
        return admit_only_answers(router, "ip");
    }
    let random = if kind == Nat::RandomPorts { "fully-random" } else { "" };
    let unasked = if kind == Nat::Accepting { "accept" } else { "drop" };
    let forwarded =
        if kind == Nat::OneToOne { format!("iifname {UPLINK} dnat to {node}") } else { String::new() };
    let rules = format!(
        "table ip nat {{\n\
         chain prerouting {{\n type nat hook prerouting priority dstnat;\n {forwarded}\n }}\n\
         chain postrouting {{\n type nat hook postrouting priority srcnat;\n oifname {UPLINK} masquerade {random}\n }}\n\
         chain input {{\n type filter hook input priority 0;\n iifname {UPLINK} ct state new {unasked}\n }}\n}}\n"
    );
    router.nft(&rules).map(drop)
}
