//! The requests and answers of the commands about DNS names and multicast groups.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::cni::AttachmentKey;
use crate::{Nickname, PeerName};

/// A request about names. The answer to each is a [`DnsStatus`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DnsRequest {
    /// Returns only the server's domain and address.
    Settings,
    /// Also returns the names of all nodes.
    List,
    /// Also returns the addresses that a container of this node would get for a name.
    Lookup {
        /// The container's address.
        client: IpAddr,
        /// The name, with or without the domain.
        name: String,
    },
    /// Adds every selected address to every selected name.
    Add(NameSelection),
    /// Removes these addresses of these names. An empty list stands for all.
    Remove(NameSelection),
}

/// Names and addresses of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameSelection {
    /// The container's interface. The names are removed when it is detached. With `None`, they stay until a
    /// request removes them.
    pub attachment: Option<AttachmentKey>,
    /// The addresses.
    pub addresses: Vec<IpAddr>,
    /// The names, with or without the domain.
    pub names: Vec<String>,
}

/// The state of the node's DNS server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsStatus {
    /// True if a request to remove names has found none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
    /// The domain, without a final dot. `None` if DNS is off.
    pub domain: Option<String>,
    /// Where the server listens on port 53. `None` if it does not listen.
    pub address: Option<IpAddr>,
    /// The names, for [`DnsRequest::List`].
    pub names: Vec<NameStatus>,
    /// The result of [`DnsRequest::Lookup`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub found: Vec<IpAddr>,
}

/// One address of a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NameStatus {
    /// The name without the domain.
    pub name: String,
    /// The address.
    pub address: IpAddr,
    /// The start of the container's ID. `None` if the name belongs to no container.
    pub container: Option<String>,
    /// The peer that lists the name.
    pub peer: PeerName,
}

/// A multicast group and its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The group's address.
    pub group: IpAddr,
    /// The members on this node: pods by name, other containers by address.
    pub pods: Vec<String>,
    /// The other nodes with members.
    pub nodes: Vec<MemberNode>,
}

/// A node with members of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberNode {
    /// Its peer.
    pub peer: PeerName,
    /// Its host name, if it is known.
    pub nickname: Option<Nickname>,
}
