//! Two nodes with one pod each, and a path of a chosen kind between them.
//!
//! ```text
//!   Fastdp   a ══ VXLAN ══ b                 Quic      a ── QUIC ── b     nothing else passes
//!   Sleeve   a ══ records in UDP ══ b        Relay     a ══ c ══ b        a and b cannot reach each other
//! ```

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::agent::AgentOptions;
use crate::host::{Host, HostOptions, UPLINK};
use crate::lab::{Lab, others};
use crate::ns::format_mac;
use crate::pod::Pod;
use crate::probe::{self, Server};
use crate::wait::eventually;

/// A password that is strong enough to cause no warning.
pub const PASSWORD: &str = "--password=Ndq0zJk1fR2uQmTg7xVwYb4cHs8eLpAo";
/// The option with which other hosts of the lab can route packets to pods through a node.
pub const AS_GATEWAY: &str = "--no-gateway=false";
/// The rule of a network that blocks fastdp and sleeve. Only QUIC passes, whose packets have one of their first two bits set.
pub const BLOCK_TUNNEL_PORTS: &str = "udp dport 6783-6785 @th,64,8 < 0x40 drop";
/// The rule of a network that blocks sleeve on both of its ports.
pub const BLOCK_SLEEVE: &str = "udp dport { 6783, 6785 } @th,64,8 < 0x40 drop";
/// How long packets may be lost when a path with traffic is blocked. Each end detects it within 3 s by itself. The rest is
/// for busy machines.
pub const MAX_SWITCH_GAP: Duration = Duration::from_millis(4500);

/// How packets get from node to node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    /// The kernel's VXLAN, unencrypted.
    Fastdp,
    /// Encrypted records in UDP.
    Sleeve,
    /// Encrypted records in QUIC datagrams. The network blocks the other methods.
    Quic,
    /// Encrypted records through a third node. The two nodes cannot reach each other.
    Relay,
}

impl PathKind {
    /// Returns the method's name in `weave status`.
    pub const fn method(self) -> &'static str {
        match self {
            Self::Fastdp => "fastdp",
            Self::Sleeve => "sleeve",
            Self::Quic => "quic",
            Self::Relay => "relay",
        }
    }

    /// Returns the destination port of its UDP packets.
    pub const fn port(self) -> u16 {
        match self {
            Self::Fastdp => 6784,
            Self::Sleeve | Self::Relay => 6785,
            Self::Quic => 6783,
        }
    }

    /// Returns the agent's flags for this kind of path.
    pub const fn flags(self) -> &'static [&'static str] {
        match self {
            Self::Fastdp => &[],
            Self::Sleeve | Self::Quic | Self::Relay => &[PASSWORD],
        }
    }
}

/// Two nodes with one pod each. The pods run servers.
#[derive(Debug)]
pub struct Pair {
    /// The two nodes, and the relay if there is one.
    pub hosts: Vec<Arc<Host>>,
    /// The first node's pod.
    pub one: Pod,
    /// The second node's pod.
    pub other: Pod,
    _servers: [Server; 2],
}

impl Pair {
    /// Creates two nodes that use this kind of path.
    pub fn new(lab: &Lab, kind: PathKind) -> Result<Self> {
        Self::with_mtu(lab, kind, 1500)
    }

    /// As [`Self::new`], with an underlay of this MTU.
    pub fn with_mtu(lab: &Lab, kind: PathKind, mtu: u32) -> Result<Self> {
        Self::with_flags(lab, kind, mtu, &[])
    }

    /// As [`Self::with_mtu`], with more flags for the agents.
    pub fn with_flags(lab: &Lab, kind: PathKind, mtu: u32, flags: &[&str]) -> Result<Self> {
        let names: &[&str] = if kind == PathKind::Relay { &["a", "b", "c"] } else { &["a", "b"] };
        let hosts: Vec<_> =
            names.iter().map(|name| lab.host_with(HostOptions::new(name).mtu(mtu))).collect::<Result<_>>()?;
        match kind {
            PathKind::Fastdp | PathKind::Sleeve => {}
            PathKind::Quic => lab.add_rules("block-tunnels", BLOCK_TUNNEL_PORTS)?,
            PathKind::Relay => {
                // By MAC address, so that the block remains if a node gets another IP address.
                let mac = |host: &Host| Ok::<_, anyhow::Error>(format_mac(host.ns()?.mac(UPLINK)?));
                let (a, b) = (mac(&hosts[0])?, mac(&hosts[1])?);
                let drop = |from, to| format!("ether saddr {from} ether daddr {to} drop");
                lab.add_rules("apart", &format!("{}\n{}", drop(&a, &b), drop(&b, &a)))?;
            }
        }
        for host in &hosts {
            let options = AgentOptions::founder(hosts.len(), &others(&hosts, host));
            host.launch(&options.flags(kind.flags()).flags(flags))?;
        }
        let pair = Self::from_hosts(hosts)?;
        pair.wait_path_alive(kind)?;
        if let [a, b, relay] = &pair.hosts[..] {
            // A hop may use QUIC until the first reply by sleeve arrives.
            for (from, to) in [(a, relay), (relay, a), (b, relay), (relay, b)] {
                from.wait_path_alive(to, PathKind::Sleeve.method())?;
            }
        }
        Ok(pair)
    }

    /// Creates pods on the first two of these nodes, whose agents run, and waits until the pods reach each other.
    pub fn from_hosts(hosts: Vec<Arc<Host>>) -> Result<Self> {
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        let servers = [one.serve()?, other.serve()?];
        let pair = Self { hosts, one, other, _servers: servers };
        pair.wait_reachable("the pods reach each other")?;
        Ok(pair)
    }

    /// Checks that each pod reaches the other.
    pub fn ensure_reachable(&self) -> Result<()> {
        probe::reach(self.one.ns(), self.other.service(), "other")?;
        probe::reach(self.other.ns(), self.one.service(), "one").map(drop)
    }

    /// Waits until each pod reaches the other. `what` names the condition in the error.
    pub fn wait_reachable(&self, what: &str) -> Result<()> {
        eventually(what, || self.ensure_reachable())
    }

    /// Runs [`probe::transfer`] from each pod to the other.
    pub fn transfer(&self, bytes: usize) -> Result<()> {
        probe::transfer(self.one.ns(), self.other.service(), bytes)?;
        probe::transfer(self.other.ns(), self.one.service(), bytes)
    }

    /// Returns the methods from the first node to the second, and back.
    pub fn methods(&self) -> Result<[String; 2]> {
        let [a, b] = [&self.hosts[0], &self.hosts[1]];
        Ok([a.method_to(b)?, b.method_to(a)?])
    }

    /// Checks the methods from the first node to the second, and back.
    pub fn ensure_methods(&self, expected: [&str; 2]) -> Result<()> {
        let [a, b] = [&self.hosts[0], &self.hosts[1]];
        let paths = [a.path_to(b)?, b.path_to(a)?];
        let is_expected = paths.iter().zip(expected).all(|(path, method)| path["name"] == method);
        ensure!(is_expected, "expected {expected:?}; the paths are {} and {}", paths[0], paths[1]);
        Ok(())
    }

    /// Waits until the nodes use these methods. See [`Self::ensure_methods`].
    pub fn wait_methods(&self, expected: [&str; 2]) -> Result<()> {
        eventually(&format!("the nodes use {expected:?}"), || self.ensure_methods(expected))
    }

    /// Waits until both nodes use this kind of path and have received a reply on it.
    pub fn wait_path_alive(&self, kind: PathKind) -> Result<()> {
        let [a, b] = [&self.hosts[0], &self.hosts[1]];
        a.wait_path_alive(b, kind.method())?;
        b.wait_path_alive(a, kind.method())
    }

    /// Returns the first node's next hop on the path to the second: the relay or the second node itself.
    pub fn next_hop(&self) -> &Host {
        self.hosts.get(2).unwrap_or(&self.hosts[1])
    }
}
