//! Tracks the peers of the mesh and their links, routes messages between peers, and selects the peers to
//! dial.
//!
//! A link is a control connection between two peers. Each peer publishes its links in its
//! [`Advertisement`](weave_proto::peer::Advertisement) and forwards the advertisements of others. From the
//! advertisements, every peer builds the same graph. The graph gives the next hop to each peer without a
//! direct link.
//!
//! [`Topology`] is the entry point. It is a state machine without clock, sockets or threads. Pass each event
//! to a `handle_*` method, and perform the outputs of [`Topology::poll_output`]. Three properties hold for
//! any order of events:
//!
//! * **Advertisements converge.** An advertisement is replaced only by one of the same key with a larger
//!   (uid, version). The UID grows with each start of an agent, and the version with each change. So
//!   advertisements may be reordered and repeated. Neighbours find lost ones by comparing *digests*: lists of
//!   the versions that they have.
//! * **Both ends decide alike.** Whether two peers may link, and which of two links stays, follows only from
//!   what both know.
//! * **There is no busy loop.** Each address has its own backoff, and the own advertisement changes at a
//!   limited rate. After a timeout was handled, the next one is later.
//!
//! Peers dial the operator's targets, the addresses that other peers report (unless discovery is off), and
//! the last known addresses of lost peers. `link_limit.rs` keeps the mesh connected if each peer may have
//! only a few links. In a large mesh, `sparse.rs` gives each peer only a few.
//!
//! The main modules, in the order in which a new connection passes through them:
//!
//! * `connector` selects the addresses to dial, and `address_book` keeps the backoff of each.
//! * `hello` decides whether two peers may link, and `links` which of several links of a pair stays.
//! * `own_advertisement` publishes this peer's links, `gossip` exchanges advertisements, and `peers` keeps
//!   those of the others.
//! * `mesh_snapshot` and `routes` compute the graph and the next hops.
//! * `views` and `status` describe the result to the caller and to the operator.

mod address_book;
mod api;
mod backoff;
mod change_reports;
mod comparisons;
mod connector;
mod demand;
mod error;
mod families;
mod gossip;
mod hello;
mod identity_conflicts;
mod link_limit;
mod link_lists;
mod links;
mod mesh_snapshot;
mod name_circle;
mod notice;
mod own_advertisement;
mod peers;
mod reason;
mod rejections;
mod return_links;
mod rounds;
mod routes;
mod saved_peers;
mod sparse;
mod status;
mod subnets;
mod target;
mod target_resolver;
mod tcp_targets;
#[cfg(test)]
mod testing;
mod tie_breakers;
mod topology;
mod views;

pub use api::{
    Config, DialId, Direction, LinkId, LinkUp, LocalInfo, Output, PeerView, PortState, Punch, SavedPeer,
    Watch,
};
pub use comparisons::{ComparedLinks, ComparisonPace};
pub use error::{AdvertisementDefect, RejectedGossip, UnexpectedMessage, Unroutable};
pub use link_lists::LinkLists;
pub use notice::Notice;
pub use reason::{ConnectionLoss, Reason, ReasonKind};
pub use target::{Target, TargetError};
pub use target_resolver::LookupError;
pub use topology::{AdmittedKeys, Exclusion, Topology};
