//! Routes, which send the traffic of containers through another node: the *exit node*.
//!
//! The crate `weave-exit-routes` checks routes, and decides which one applies to a connection.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Cidr, CidrError, PeerName};

/// The setting of a locked mesh that has its routes. A mesh without routes lacks it.
pub const SETTING: &str = "routes";

/// How the sources of a route without namespaces are written.
pub const ALL: &str = "all";

/// How [`Destination::Default`] is written.
const DEFAULT: &str = "default";

/// Sends the connections of some or all containers to one destination through an exit node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Route {
    /// The addresses that the route leads to.
    pub to: Destination,
    /// The exit nodes, the preferred one first.
    pub via: Vec<ExitNode>,
    /// The namespaces whose containers use the route, in ascending order. Empty if all containers do.
    #[serde(default)]
    pub from: Vec<String>,
    /// The parts of the destination to which the route does not apply, in ascending order.
    #[serde(default)]
    pub except: Vec<Cidr>,
}

impl Route {
    /// Returns the namespaces with commas between them, or [`ALL`]. A namespace with that name is `namespace/all`.
    pub fn sources(&self) -> String {
        match self.from.as_slice() {
            [] => ALL.to_owned(),
            [name] if name == ALL => format!("namespace/{name}"),
            names => names.join(","),
        }
    }
}

/// Writes what tells the route from the others, such as `default from billing`.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.from.is_empty() {
            write!(f, "{}", self.to)
        } else {
            write!(f, "{} from {}", self.to, self.sources())
        }
    }
}

/// A node that a route leads through.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExitNode {
    /// The member's nickname, or the name of the Kubernetes Node.
    pub node: String,
    /// Its peer. `None` if the member was revoked or has left, or if the cluster has no such Node with an
    /// agent.
    pub peer: Option<PeerName>,
}

/// The addresses that a route leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Destination {
    /// One network.
    Network(Cidr),
    /// All addresses of both families that no other route has.
    Default,
}

impl Destination {
    /// Returns whether the destination has this address.
    pub fn contains(self, address: IpAddr) -> bool {
        match self {
            Self::Network(network) => network.contains(address),
            Self::Default => true,
        }
    }

    /// Returns the network. `None` for a default route.
    pub const fn network(self) -> Option<Cidr> {
        match self {
            Self::Network(network) => Some(network),
            Self::Default => None,
        }
    }

    /// Returns the prefix length in bits. Of two routes, the one with the longer prefix wins.
    pub const fn prefix(self) -> u8 {
        match self {
            Self::Network(network) => network.prefix(),
            Self::Default => 0,
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(network) => network.fmt(f),
            Self::Default => f.write_str(DEFAULT),
        }
    }
}

/// The reason why a text is not a [`Destination`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum DestinationError {
    #[error("{0:?} is no destination: write a network such as 192.168.7.0/24, an address, or default")]
    Malformed(String),
    #[error(transparent)]
    Network(CidrError),
}

/// Parses `default`, a network or a single address.
impl FromStr for Destination {
    type Err = DestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == DEFAULT {
            return Ok(Self::Default);
        }
        if let Ok(address) = text.parse() {
            return Ok(Self::Network(Cidr::host(address)));
        }
        match text.parse() {
            Ok(network) => Ok(Self::Network(network)),
            Err(CidrError::Malformed(text)) => Err(DestinationError::Malformed(text)),
            Err(error) => Err(DestinationError::Network(error)),
        }
    }
}

impl Serialize for Destination {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Destination {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}
