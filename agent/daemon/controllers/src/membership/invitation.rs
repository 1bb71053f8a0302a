//! Creates the command with which another node joins this mesh. `weave token` and `weave invite` print it,
//! and so does the founder of a mesh that is not locked.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use tokio::sync::watch;
use weave_links::{InvitationKeys, JoinToken, Secrets};
use weave_node::net::own;
use weave_proto::Names;
use weave_proto::local::status::{ConnectionState, ConnectionStatus, Obstacle, Status};
use weave_settings::resolve::Resolved;
use weave_settings::table::ENCRYPT;
use weave_settings::token_options;
use weave_status::{StatusReceiver, StatusSnapshot};
use weave_topology::Target;

/// Maximum number of addresses per transport in a token. Some of the nodes may be down when it is used.
const MAX_ADDRESSES: usize = 4;

/// Addresses for documentation (RFC 5737, RFC 3849), which take the default routes.
const OUTSIDE_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];
const DISCARD_PORT: u16 = 9;

/// Creates join commands from the present state of the agent.
#[derive(Debug, Clone)]
pub struct Inviter {
    pub names: &'static Names,
    pub host: Option<IpAddr>,
    pub port: u16,
    /// Whether the mesh is that of a Kubernetes cluster.
    pub is_cluster: bool,
    pub settings: watch::Receiver<Resolved>,
    /// The secrets at the start. If there is a `secret_file`, that has the present ones.
    pub secrets: Secrets,
    pub secret_file: Option<PathBuf>,
    pub status: StatusReceiver,
}

impl Inviter {
    /// Returns the command. `named` are addresses of this node from the operator. If empty, the routing table
    /// decides.
    pub fn command(&self, named: Vec<Target>, invitation: Option<InvitationKeys>) -> Result<String> {
        let status = self.status.borrow().clone();
        let universe = status.ipam.as_ref().and_then(|ipam| ipam.universe);
        let universe = universe.context(
            "this node is not in a mesh yet: see `weave status` for the reason, or run `weave token` on another node",
        )?;

        let own = if named.is_empty() { self.own_addresses()? } else { named };
        let peers = addresses(own, &status);
        if peers.is_empty() {
            let command = if invitation.is_some() { "invite" } else { "token" };
            bail!(
                "no address of this node is known: give one that other nodes can reach, as in `weave {command} 10.0.0.1`"
            );
        }

        let secrets = self.present_secrets()?;
        let options = self.token_options(&secrets, &status);

        let mut words = vec!["weave launch".to_owned()];
        if self.is_cluster {
            words.push("--outside-cluster".to_owned());
        }
        // The command repeats the token's options, so that the operator sees them. In a locked mesh, they
        // would stay in the node's start script after `weave set` has changed them.
        if invitation.is_none() && !options.is_empty() {
            words.push(options.clone());
        }
        if secrets.is_public() {
            words.push("--open-to-anyone".to_owned());
            words.extend(peers.iter().map(ToString::to_string));
        } else {
            let token =
                JoinToken { universe, peers, secrets, is_outside: self.is_cluster, options, invitation };
            words.push(format!("--token {token}"));
        }
        Ok(words.join(" "))
    }

    /// Returns the options that a new node needs, as a line of the command.
    fn token_options(&self, secrets: &Secrets, status: &Status) -> String {
        let mut values = self.settings.borrow().token_values();
        // If other nodes encrypt and this one does not, the new node must, or the two would be an unencrypted
        // pair.
        if status.router.plaintext_peers.is_some() && !secrets.is_public() {
            values.insert(ENCRYPT.name.to_owned(), "true".to_owned());
        }
        token_options::line(&values)
    }

    /// Returns the secrets of the file, which a rotation may have changed, or else those of the start.
    pub(super) fn present_secrets(&self) -> Result<Secrets> {
        match &self.secret_file {
            Some(path) => Ok(Secrets::from_file(path)?),
            None => Ok(self.secrets.clone()),
        }
    }

    /// Returns the addresses at which others reach this node: the one to listen on, else those of its default
    /// routes, else all.
    fn own_addresses(&self) -> Result<Vec<Target>> {
        let mut addresses = match self.host {
            Some(host) if !host.is_unspecified() => vec![host],
            Some(_) | None => default_route_sources(),
        };
        if addresses.is_empty() {
            addresses = own::addresses(self.names)?;
        }
        Ok(addresses.into_iter().filter_map(|ip| to_target(SocketAddr::new(ip, self.port))).collect())
    }

    /// Prints the command to standard output once the mesh exists. The command holds a secret, so it must not
    /// get into the log. The systemd unit discards standard output.
    ///
    /// In a locked mesh, each node needs an invitation, so this only logs how to create one.
    pub async fn announce(mut self) -> Result<()> {
        let is_founded =
            |status: &StatusSnapshot| status.ipam.as_ref().is_some_and(|ipam| ipam.universe.is_some());
        let is_locked =
            self.status.wait_for(is_founded).await?.membership.as_ref().is_some_and(|mesh| mesh.locked);
        if is_locked {
            tracing::info!(
                "Founded a locked mesh; `weave invite` prints the command that adds a node, and `weave admin backup FILE` saves \
                 the admin key"
            );
            return Ok(());
        }

        tracing::info!("Founded a mesh; `weave token` prints the command that adds a node");
        let text = match self.command(Vec::new(), None) {
            Ok(command) => format!(
                "To add a node, run this command there. It contains a secret: keep it like a password.\n\n  \
                 {command}\n\n`weave token` prints it again.\n\
                 This is a new mesh. To join another one instead, run `weave reset --force`, and start with its token.\n"
            ),
            Err(error) => format!("To add a node: {error:#}\n"),
        };
        if let Err(error) = io::stdout().write_all(text.as_bytes()) {
            tracing::debug!(%error, "cannot print the command that adds a node");
        }
        Ok(())
    }
}

/// Returns this node's addresses and those of connected peers, and then the TCP targets of this node and of
/// those that it knows.
fn addresses(own: Vec<Target>, status: &Status) -> Vec<Target> {
    let router = &status.router;
    let (mut tcp, mut udp): (Vec<_>, Vec<_>) = own.into_iter().partition(Target::is_tcp);

    if let Some(port) = router.tcp_port {
        tcp.extend(udp.iter().map(|own| own.with_tcp_port(port)));
    }
    for listed in &router.targets {
        match listed.target.parse::<Target>() {
            Ok(target) if target.is_tcp() => tcp.push(target),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "leaving an unreadable target out of the token"),
        }
    }

    let connected = router.connections.iter().filter(|connection| can_be_dialled(connection));
    udp.extend(connected.filter_map(|connection| to_target(connection.address)));
    [first_few(udp), first_few(tcp)].concat()
}

/// Returns the target for an address. `None` if no peer can have it, as with an unspecified address.
fn to_target(address: SocketAddr) -> Option<Target> {
    address.to_string().parse().ok()
}

/// Returns whether a new node can dial the address of a connection. A peer that has dialled this one through
/// a NAT does not answer.
fn can_be_dialled(connection: &ConnectionStatus) -> bool {
    let obstacle = connection.method.as_ref().and_then(|method| method.obstacle);
    let is_direct = obstacle.is_none() || (connection.outbound && obstacle == Some(Obstacle::Nat));
    connection.state == ConnectionState::Established && !connection.tcp && is_direct
}

/// Returns at most [`MAX_ADDRESSES`] targets, without duplicates.
fn first_few(targets: Vec<Target>) -> Vec<Target> {
    let mut chosen = Vec::new();
    for target in targets {
        if chosen.len() < MAX_ADDRESSES && !chosen.contains(&target) {
            chosen.push(target);
        }
    }
    chosen
}

/// Returns the source addresses of the default routes of IPv4 and IPv6.
fn default_route_sources() -> Vec<IpAddr> {
    let mut sources = Vec::new();
    for destination in OUTSIDE_ADDRESSES {
        match route_source(destination) {
            Ok(source) => sources.push(source),
            // This is no warning, because many nodes have a default route for only one family.
            Err(error) => tracing::debug!(%destination, %error, "cannot find the source of a default route"),
        }
    }
    sources
}

/// Returns the source address of the route to `destination`. Connecting a UDP socket selects it, and sends
/// nothing.
fn route_source(destination: IpAddr) -> io::Result<IpAddr> {
    let socket = match destination {
        IpAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
        IpAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?,
    };
    socket.connect((destination, DISCARD_PORT))?;
    Ok(socket.local_addr()?.ip())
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
            unanswered: false,
            revoked: false,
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
