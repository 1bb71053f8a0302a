//! The settings of control connections: where the agent listens, and to which peers it connects.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::{NonZeroU16, NonZeroU32};
use std::str::FromStr;

use clap::Args;
use weave_os::text::trim;
use weave_proto::names::USUAL;
use weave_proto::ports::{DEFAULT_PORT, SLEEVE_PORT};
use weave_topology::Target;

use crate::values::{List, ListOf, ValueError, parse_peer, parse_port_of, parse_trimmed};

const DEFAULT_CONTROL_PORT: NonZeroU16 = NonZeroU16::new(DEFAULT_PORT).unwrap();

/// How the agent finds its peers.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Mesh")]
pub struct MeshSettings {
    /// The address to listen on [default: all]
    #[arg(long, value_name = "IP", value_parser = parse_trimmed::<IpAddr>)]
    pub host: Option<IpAddr>,

    /// The UDP port of the control plane
    ///
    /// It does not change the ports for packets of pods: UDP 6784 and 6785, or with --second-names 6786 and
    /// 6785.
    #[arg(long, value_name = "PORT", value_parser = parse_port, default_value_t = DEFAULT_CONTROL_PORT)]
    pub port: NonZeroU16,

    /// Use the peers of the last run instead of the ones given here
    #[arg(long)]
    pub resume: bool,

    /// Connect only to the peers given here, not to those that peers report
    #[arg(long)]
    pub no_discovery: bool,

    /// Soft limit of control connections; 0 means no limit
    ///
    /// The agent exceeds the limit if the mesh would fall apart otherwise. In a mesh of more than 33 nodes it
    /// keeps only those that it needs, unless the limit is 0.
    #[arg(long, value_name = "N", env = "CONN_LIMIT", default_value = "200")]
    pub conn_limit: ConnLimit,

    /// Peers to connect to, as HOST or HOST:PORT; an IPv6 address with a port needs brackets
    ///
    /// One peer is enough, because it reports the others. Without any peer, this one starts a new mesh.
    /// tcp://HOST:PORT names the --tcp-port of a peer, which is dialled if UDP gets no response.
    #[arg(value_name = "PEER", value_parser = ListOf(parse_peer))]
    pub peers: Vec<List<Target>>,
}

/// A soft limit of connections. `None` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnLimit(pub Option<NonZeroU32>);

impl FromStr for ConnLimit {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match trim(text).parse() {
            Ok(limit) => Ok(Self(NonZeroU32::new(limit))),
            Err(_) => Err(ValueError::ConnLimit),
        }
    }
}

impl MeshSettings {
    /// Returns the addresses to try to listen on, in order. Without `--host`, these are the wildcard of IPv6,
    /// and that of IPv4 for machines without IPv6.
    pub fn listen_addresses(&self) -> Vec<SocketAddr> {
        let port = self.port.get();
        match self.host {
            Some(host) => vec![SocketAddr::new(host, port)],
            None => {
                vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()]
            }
        }
    }
}

/// Parses the UDP port of the control plane. Refuses the usual ports for packets of pods.
///
/// The VXLAN port of `--second-names` depends on that option, so [`crate::Settings::check`] checks it.
pub fn parse_port(text: &str) -> Result<NonZeroU16, ValueError> {
    let port = parse_port_of(weave_policy::Protocol::Udp, text)?;
    if [USUAL.vxlan_port, SLEEVE_PORT].contains(&port.get()) {
        return Err(ValueError::DataPort(port));
    }
    Ok(port)
}
