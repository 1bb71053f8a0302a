//! Routes through other nodes: a locked mesh with two exit nodes, and a server outside of it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::capture::Capture;
use crate::host::Host;
use crate::lab::{BRIDGE, Lab};
use crate::ns::Netns;
use crate::pod::Pod;
use crate::probe::{self, PORT, Server};
use crate::wait::eventually;

/// The server, at [`crate::lab::OUTSIDE`].
pub const PARTNER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), PORT);
/// An address for the same server in IPv6.
pub const PARTNER6: SocketAddr =
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x113, 0, 0, 0, 0, 1)), PORT);
/// The network of [`Lan`].
pub const LAN: &str = "192.168.7.0/24";
/// The server in that network.
pub const PRINTER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 168, 7, 50)), PORT);
/// The flag of a locked mesh that uses VXLAN.
pub const PLAINTEXT: &str = "--encrypt=false";

/// A locked mesh of three nodes, and the server at [`PARTNER`].
#[derive(Debug)]
pub struct ExitMesh {
    /// The admin node.
    pub a: Arc<Host>,
    /// The first exit node.
    pub hub1: Arc<Host>,
    /// The second exit node.
    pub hub2: Arc<Host>,
    _partner: Server,
}

impl ExitMesh {
    /// Creates the mesh without routes. `flags` are those of the admin node.
    pub fn new(lab: &Lab, flags: &[&str]) -> Result<Self> {
        let [a, hub1, hub2] = lab.locked_mesh(["a", "hub1", "hub2"], flags)?;
        let method = if flags.contains(&PLAINTEXT) { "fastdp" } else { "sleeve" };
        for (from, to) in [(&a, &hub1), (&hub1, &a), (&a, &hub2), (&hub2, &a)] {
            from.wait_path_alive(to, method)?;
        }
        Ok(Self { a, hub1, hub2, _partner: Server::start_at(lab.underlay(), "partner", PARTNER)? })
    }

    /// Sends the namespace `billing` through both hubs, and waits until the admin node has replies from both.
    pub fn route_billing(&self) -> Result<()> {
        self.a.route("add default --via hub1,hub2 --from billing")?;
        self.a.wait_route("default", Some("hub1"), &["ready", "ready"])
    }
}

impl Host {
    /// Runs `weave route` with a line of arguments.
    pub fn route(&self, line: &str) -> Result<String> {
        self.weave(&Vec::from_iter(["route"].into_iter().chain(line.split(' '))))
    }

    /// Returns the status of the first route to a destination.
    pub fn route_status(&self, to: &str) -> Result<Value> {
        let routes = self.status(&[])?["node"]["routes"].take();
        let found = routes.as_array().into_iter().flatten().find(|route| route["to"] == to);
        found.cloned().with_context(|| format!("no route to {to} in {routes}"))
    }

    /// Waits until a route uses the exit node `active`, and its exit nodes have these states.
    pub fn wait_route(&self, to: &str, active: Option<&str>, states: &[&str]) -> Result<()> {
        eventually(&format!("{} reaches {to} through {active:?}, with {states:?}", self.name()), || {
            let route = self.route_status(to)?;
            let found = route["exits"].as_array().into_iter().flatten().map(|exit| &exit["state"]);
            ensure!(route["active"]["node"].as_str() == active && found.eq(states), "{route}");
            Ok(())
        })
    }

    /// Creates a pod in a namespace of the mesh.
    pub fn pod_in(&self, namespace: &str) -> Result<Pod> {
        let label = format!(";K8S_POD_NAMESPACE={namespace}");
        Pod::attach_as(self, self.bare_pod(namespace)?, namespace, &label)
    }
}

/// Checks that one connection reaches the server, which sees it come from `source`.
pub fn ensure_source(from: &Netns, server: SocketAddr, source: impl Into<IpAddr>) -> Result<()> {
    let (seen, source) = (probe::ask_tcp(from, server)?.client.ip(), source.into());
    ensure!(seen == source, "{server} sees {} as {seen}, not as {source}", from.name());
    Ok(())
}

/// Waits until [`ensure_source`] succeeds.
pub fn wait_source(from: &Netns, server: SocketAddr, source: impl Into<IpAddr>) -> Result<()> {
    let source = source.into();
    eventually(&format!("{server} sees {source}"), || ensure_source(from, server, source))
}

/// Records the source address of each packet to the partner, whether or not it belongs to a connection.
#[derive(Debug)]
pub struct Witness(Capture);

impl Witness {
    /// `filter` is a tcpdump expression for the packets that count.
    pub fn start(lab: &Lab, filter: &str) -> Result<Self> {
        let filter = format!("dst host {} and ({filter})", PARTNER.ip());
        Capture::inbound(lab.underlay(), BRIDGE, &filter).map(Self)
    }

    /// Checks that packets have arrived, and only from these nodes.
    pub fn ensure_only(self, allowed: &[&Host]) -> Result<()> {
        self.ensure_only_from(&Vec::from_iter(allowed.iter().map(|host| host.address())))
    }

    /// Checks that packets have arrived, and only from these addresses.
    pub fn ensure_only_from(self, allowed: &[Ipv4Addr]) -> Result<()> {
        self.0.wait()?;
        let allowed: BTreeSet<_> = allowed.iter().map(Ipv4Addr::to_string).collect();
        for line in self.0.finish()? {
            // The source follows the description of the frame, and may end with a port.
            let source =
                line.split_once(": ").and_then(|(_, packet)| packet.split(' ').next()).unwrap_or_default();
            let address = Vec::from_iter(source.split('.').take(4)).join(".");
            ensure!(allowed.contains(&address), "the partner has got a packet that no route allows: {line}");
        }
        Ok(())
    }
}

/// A network behind a node, with a printer that has no router.
#[derive(Debug)]
pub struct Lan {
    _server: Server,
    /// The printer.
    pub printer: Netns,
}

impl Lan {
    /// The node's address in the network.
    pub const NODE: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 2);

    /// Connects the network to the node's device `office`.
    pub fn behind(host: &Host) -> Result<Self> {
        let printer = host.bare_pod("printer")?;
        host.ns()?.ip_batch(&format!(
            "link add office type veth peer name eth0 netns {}\naddr add {}/24 dev office\nlink set office up\n",
            printer.name(),
            Self::NODE
        ))?;
        printer.ip_batch(&format!("addr add {}/24 dev eth0\nlink set eth0 up\n", PRINTER.ip()))?;
        host.ns()?.wait_for_links()?;
        Ok(Self { _server: Server::start(&printer, "printer", PORT)?, printer })
    }
}
