//! Events of the *links*, the control connections with other peers, for the event loop.

use std::net::SocketAddr;

use weave_proto::peer::Message;
use weave_topology::{DialId, LinkId, LinkUp, PortState, Reason};

/// An event of a link, or of an attempt to make one.
///
/// Each dial leads to exactly one `LinkUp` with its id or one `DialFailed`. Each `LinkUp` is followed by
/// exactly one `LinkDown`, also if this agent closed the link. A shutdown may drop pending events.
#[derive(Debug, Clone)]
pub enum PeerEvent {
    /// A link was established.
    LinkUp(Box<LinkUp>),
    /// A link ended.
    LinkDown {
        /// The link's id.
        link: LinkId,
        /// The reason, for `weave status`.
        reason: Reason,
    },
    /// A dial failed.
    DialFailed {
        /// The dial's id.
        dial: DialId,
        /// The reason, for `weave status`.
        reason: Reason,
    },
    /// An inbound connection failed before it became a link.
    Refused {
        /// The address that it came from.
        addr: SocketAddr,
        /// The reason, for the log.
        reason: Reason,
    },
    /// The test of a neighbour's port has a new result.
    PortTested {
        /// The link with that neighbour.
        link: LinkId,
        /// The result.
        state: PortState,
    },
    /// A peer sent a message.
    Message {
        /// The link that it came on.
        link: LinkId,
        /// The decoded message.
        message: Message,
    },
}
