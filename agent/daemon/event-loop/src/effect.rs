//! The work that the event loop passes to the executor.

use std::net::SocketAddr;

use weave_control_plane::{NodeSnapshot, QueryId, StoreOp};
use weave_dataplane::driver::DriverCommand;
use weave_ipam::{Answer, RequestError};
use weave_members::MembersView;
use weave_proto::PeerName;
use weave_proto::peer::{Hello, Message, Refusal};
use weave_topology::{DialId, LinkId, Punch, Target, Watch};

use crate::input::{CommitSender, ReplySender};

/// The work that results from one turn of the event loop.
#[derive(Default)]
pub struct Batch {
    /// The executor commits these before it carries out any effect.
    pub(crate) store_ops: Vec<StoreOp>,
    pub(crate) effects: Vec<Effect>,
}

impl Batch {
    pub(crate) const fn is_empty(&self) -> bool {
        self.store_ops.is_empty() && self.effects.is_empty()
    }

    /// Adds a later batch to the end of this one.
    pub(crate) fn append(&mut self, later: Self) {
        self.store_ops.extend(later.store_ops);
        self.effects.extend(later.effects);
    }
}

/// An action outside the event loop. It may depend on all earlier changes of the store.
pub(crate) enum Effect {
    /// Replaces the hello that new links start with.
    SetHello(Hello),
    Send {
        link: LinkId,
        message: Message,
    },
    Dial {
        dial: DialId,
        addr: SocketAddr,
    },
    DialTcp {
        dial: DialId,
        target: Target,
    },
    /// Sends an empty datagram that opens this node's NAT.
    Punch(Punch),
    WatchLink(LinkId, Watch),
    CloseLink {
        link: LinkId,
        refusal: Refusal,
    },
    /// Looks up the host name of a target.
    Resolve(Target),
    /// Configures the kernel and the data plane for this state.
    PublishSnapshot(Box<NodeSnapshot>),
    PublishMembers(MembersView),
    Tunnel(DriverCommand),
    Query(QueryEvent),
    /// Restarts the agent as a new peer.
    Rejoin,
    /// Passes the allocator's answer to its caller.
    Reply(ReplySender, Box<Result<Answer, RequestError>>),
    /// Confirms that all earlier changes are on the disk.
    Ack(CommitSender),
}

/// The start or the end of a query that this agent should answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryEvent {
    /// The peer `from` has sent a [`Query`](weave_proto::peer::Query). `text` is its JSON.
    Received { from: PeerName, id: QueryId, text: String },
    /// The peer `from` no longer waits for the answer.
    Ended { from: PeerName, id: QueryId },
}
