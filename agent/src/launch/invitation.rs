//! Creates the command with which another node joins this mesh. `weave token` prints it, and so does the founder of a mesh.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use weave_node::net::own;
use weave_peer::{JoinToken, Secrets};
use weave_proto::local::status::{ConnectionState, ConnectionStatus, Obstacle, Status};
use weave_proto::{Cidr, Ipv6Prefix, Names};
use weave_topology::Target;

use crate::config::DEFAULT_RANGE;
use crate::status::{StatusReceiver, StatusSnapshot};

/// Maximum number of addresses in a token. Some of the nodes may be down when it is used.
const MAX_ADDRESSES: usize = 4;

#[derive(Debug, Clone)]
pub(super) struct Inviter {
    pub(super) names: &'static Names,
    pub(super) host: Option<IpAddr>,
    pub(super) port: u16,
    pub(super) range: Cidr,
    pub(super) ipv6_prefix: Option<Ipv6Prefix>,
    /// Further options for a machine that joins a Kubernetes cluster, each after a space. `None` in other meshes.
    pub(super) outside_options: Option<String>,
    /// The secrets at the start. If there is a `secret_file`, that has the present ones.
    pub(super) secrets: Secrets,
    pub(super) secret_file: Option<PathBuf>,
    pub(super) status: StatusReceiver,
}

impl Inviter {
    /// Returns the command. `named` are addresses of this node from the operator. If empty, the routing table decides.
    pub(super) fn command(&self, named: Vec<Target>) -> Result<String> {
        let status = self.status.borrow().clone();
        let universe = status.ipam.as_ref().and_then(|ipam| ipam.universe);
        let universe = universe.context(
            "this node is not in a mesh yet: see `weave status` for the reason, or run `weave token` on another node",
        )?;
        let own = if named.is_empty() { self.own_addresses()? } else { named };
        let peers = addresses(own, &status);
        if peers.is_empty() {
            bail!(
                "no address of this node is known: give one that other nodes can reach, as in `weave token 10.0.0.1`"
            );
        }
        let is_outside = self.outside_options.is_some();
        let mut command =
            if is_outside { "weave launch --outside-cluster" } else { "weave launch" }.to_owned();
        command += self.outside_options.as_deref().unwrap_or_default();
        if self.range.to_string() != DEFAULT_RANGE {
            command += &format!(" --ipalloc-range {}", self.range);
        }
        if let Some(prefix) = self.ipv6_prefix {
            command += &format!(" --ipv6-prefix {prefix}");
        }
        let secrets = match &self.secret_file {
            Some(path) => Secrets::from_file(path)?,
            None => self.secrets.clone(),
        };
        Ok(if secrets.is_public() {
            let peers: Vec<_> = peers.iter().map(ToString::to_string).collect();
            format!("{command} --open-to-anyone {}", peers.join(" "))
        } else {
            format!("{command} --token {}", JoinToken { universe, peers, secrets, is_outside })
        })
    }

    /// Returns the addresses at which others reach this node: the one to listen on, else those of its default routes, else all.
    fn own_addresses(&self) -> Result<Vec<Target>> {
        let mut addresses = match self.host {
            Some(host) if !host.is_unspecified() => vec![host],
            Some(_) | None => default_route_sources(),
        };
        if addresses.is_empty() {
            addresses = own::addresses(self.names)?;
        }
        let to_target = |ip| SocketAddr::new(ip, self.port).to_string().parse().ok();
        Ok(addresses.into_iter().filter_map(to_target).collect())
    }

    /// Prints the command to standard output once the mesh exists. The command holds a secret, so it must not get into
    /// the log. The systemd unit discards standard output.
    pub(super) async fn announce(mut self) -> Result<()> {
        let is_founded =
            |status: &StatusSnapshot| status.ipam.as_ref().is_some_and(|ipam| ipam.universe.is_some());
        self.status.wait_for(is_founded).await?;
        tracing::info!("Founded a mesh; `weave token` prints the command that adds a node");
        let text = match self.command(Vec::new()) {
            Ok(command) => format!(
                "To add a node, run this command there. It contains a secret: keep it like a password.\n\n  \
                 {command}\n\n`weave token` prints it again.\n"
            ),
            Err(error) => format!("To add a node: {error:#}\n"),
        };
        // Ignore errors: standard output may be closed.
        let _ = std::io::stdout().write_all(text.as_bytes());
        Ok(())
    }
}

/// Returns this node's addresses and those of connected peers, and then the TCP targets of this node and of those that it knows.
fn addresses(own: Vec<Target>, status: &Status) -> Vec<Target> {
    let router = &status.router;
    let (named_tcp, own): (Vec<_>, Vec<_>) = own.into_iter().partition(Target::is_tcp);
    let own_tcp = own.iter().filter_map(|target| Some(target.with_tcp_port(router.tcp_port?)));
    let known = router.targets.iter().filter_map(|it| it.target.parse().ok());
    let tcp = first_few(named_tcp.into_iter().chain(own_tcp).chain(known.filter(Target::is_tcp)));
    let connected = router.connections.iter().filter(|connection| can_be_dialled(connection));
    let others = connected.filter_map(|connection| connection.address.to_string().parse().ok());
    [first_few(own.into_iter().chain(others)), tcp].concat()
}

/// Returns whether a new node can dial the address of a connection. A peer that has dialled this one through a NAT does not answer.
fn can_be_dialled(connection: &ConnectionStatus) -> bool {
    let obstacle = connection.method.as_ref().and_then(|method| method.obstacle);
    let is_direct = obstacle.is_none() || (connection.outbound && obstacle == Some(Obstacle::Nat));
    connection.state == ConnectionState::Established && !connection.tcp && is_direct
}

/// Returns at most [`MAX_ADDRESSES`] targets, without duplicates.
fn first_few(targets: impl Iterator<Item = Target>) -> Vec<Target> {
    let mut seen = BTreeSet::new();
    targets.filter(|target| seen.insert(target.clone())).take(MAX_ADDRESSES).collect()
}

/// Returns the source addresses of the default routes of IPv4 and IPv6.
fn default_route_sources() -> Vec<IpAddr> {
    // Connecting a UDP socket sends nothing, but selects the route's source address (targets from RFC 5737, RFC 3849).
    let source = |(from, to): (&str, &str)| {
        let socket = UdpSocket::bind(from).ok()?;
        socket.connect(to).ok()?;
        socket.local_addr().ok().map(|address| address.ip())
    };
    [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")].into_iter().filter_map(source).collect()
}

#[cfg(test)]
mod tests {
    use weave_proto::local::status::TargetStatus;
    use weave_proto::{Nickname, PeerName, PeerUid};

    use super::*;

    #[test]
    fn token_names_this_node_and_a_few_connected_peers() {
        let connection = |number: u8, state| ConnectionStatus {
            address: SocketAddr::from(([10, 0, 0, number], 6783)),
            outbound: true,
            tcp: number == 9,
            state,
            peer: None,
            nickname: None,
            info: String::new(),
            other_secret: false,
            retry_in_seconds: None,
            method: None,
        };
        let nickname = Nickname::lossy("node");
        let mut status = Status::starting(PeerName::from_bits([2; 6]), nickname, PeerUid(1));
        status.router.connections = vec![connection(2, ConnectionState::Retrying)];
        status
            .router
            .connections
            .extend((3..9).map(|number| connection(number, ConnectionState::Established)));
        let named: Vec<_> = addresses(vec!["10.0.0.3:6783".parse().unwrap()], &status);
        let named: Vec<_> = named.iter().map(ToString::to_string).collect();
        assert_eq!(named, ["10.0.0.3:6783", "10.0.0.4:6783", "10.0.0.5:6783", "10.0.0.6:6783"]);

        status.router.connections = vec![connection(9, ConnectionState::Established)];
        status.router.tcp_port = Some(443);
        let target = |text: &str| TargetStatus { target: text.to_owned(), problem: None };
        status.router.targets = vec![target("other"), target("tcp://other:8443")];
        let named: Vec<_> =
            addresses(vec!["hub".parse().unwrap()], &status).iter().map(ToString::to_string).collect();
        assert_eq!(named, ["hub", "tcp://hub:443", "tcp://other:8443"]);
    }
}
