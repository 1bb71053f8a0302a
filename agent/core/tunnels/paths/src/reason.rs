//! Why a peer has no path, and why a path cannot be used, as `weave status` shows it.

use std::net::IpAddr;

use weave_proto::{Cidr, Names};

const NO_TUNNEL: &str = "the two nodes have no encrypted method in common: allow sleeve or quic on both \
    (--methods), and make /dev/net/tun available";

/// Why a peer's pods cannot be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoPath {
    /// The peer owns no addresses, so it has no pods to reach.
    OwnsNothing,
    /// The peer has not announced its bridge's address.
    NoOverlayAddress,
    /// There was never a direct link to the peer, so its underlay address is unknown.
    NoDirectLink,
    /// No method is supported by both nodes.
    NoCommonMethod,
    /// Encryption is required, and no encrypted method is supported by both nodes.
    NoEncryptedMethod,
    /// The same, where this node requires encryption only because the peer has this public address.
    NoTunnelToPublicAddress(IpAddr),
    /// The same, where the peer requires it only because of this node's address.
    NoTunnelFromPublicAddress,
    /// There are common methods, but no transport is up yet.
    NotReady,
    /// No path has replied yet.
    NoReply,
}

impl NoPath {
    /// Returns the reason and what helps. `names` has the ports that the advice names.
    pub(crate) fn explain(self, names: &Names) -> String {
        let Names { control_port, vxlan_port, .. } = names;
        let (first, last) = names.udp_ports().into_inner();
        match self {
            Self::OwnsNothing => "owns no addresses yet".to_owned(),
            Self::NoOverlayAddress => "has not announced its bridge address yet".to_owned(),
            Self::NoDirectLink => {
                format!("no direct link yet: open UDP {control_port} and {vxlan_port} between the two nodes")
            }
            Self::NoCommonMethod => "no common method: one of the two kernels has no VXLAN".to_owned(),
            Self::NoEncryptedMethod => format!("encryption is required, and {NO_TUNNEL}"),
            Self::NoTunnelToPublicAddress(address) => format!(
                "encryption is required with the public address {address}, and {NO_TUNNEL}. If you trust the \
                network between them, set --trusted-subnets={} on this node",
                Cidr::host(address)
            ),
            Self::NoTunnelFromPublicAddress => format!(
                "the peer requires encryption with this node's public address, and {NO_TUNNEL}. If you trust \
                the network between them, add that address to --trusted-subnets on the peer"
            ),
            Self::NotReady => "no method is ready yet".to_owned(),
            Self::NoReply => {
                format!("no reply on any method yet: open UDP {first} to {last} between the two nodes")
            }
        }
    }
}

/// Why one path to a peer cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unusable {
    UnsupportedHere,
    UnsupportedByPeer,
    /// The path is unencrypted, and encryption is required.
    Unencrypted,
    /// The peer's underlay address is unknown.
    NoAddress,
    /// No encrypted path to the relay is alive.
    NoRelay,
    /// The data plane has not reported the transport yet.
    NotReported,
    /// The transport is down, for this reason.
    Down(String),
}

impl Unusable {
    /// Returns the reason and what helps. `names` has the ports that the advice names.
    pub(crate) fn explain(&self, names: &Names) -> String {
        let text = match self {
            Self::UnsupportedHere => "disabled on this node, or not supported by its kernel",
            Self::UnsupportedByPeer => "disabled on the peer, or not supported by its kernel",
            Self::Unencrypted => "not encrypted, but encryption is required with this peer",
            Self::NoAddress => return NoPath::NoDirectLink.explain(names),
            Self::NoRelay => "no encrypted path to the relay",
            Self::NotReported => "not ready yet: no session with the peer",
            Self::Down(reason) => reason,
        };
        text.to_owned()
    }
}
