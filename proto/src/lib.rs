//! The formats of everything that a weave process sends to another, and the only code that parses them.
//!
//! * [`name`]: identities of peers ([`PeerName`], [`PeerKey`], [`PeerUid`], [`Nickname`]);
//! * [`addr`]: address blocks and ranges ([`Cidr`], [`AddressRange`]) of both families;
//! * [`ipv6`]: the IPv6 addresses that follow from the IPv4 addresses of pods;
//! * [`containers`]: the record of each container, and the table of all;
//! * [`routes`]: the routes that send the traffic of containers through other nodes;
//! * [`peer`]: the messages between agents;
//! * [`codec`]: frames, wire versions and limits;
//! * [`local`]: JSON between the CNI shim or the command line tool and the agent of the same node;
//! * [`names`] and [`ports`]: how an agent names its devices, and where it listens;
//! * [`text`]: shortens the lists in messages for the operator;
//! * [`Backoff`]: the delays after which a failed exchange is repeated;
//! * [`TokenBucket`]: limits the rate at which something is sent or accepted.
//!
//! Decoders limit the length of their input, and reject bytes after its end. Constructors check values: a
//! [`Cidr`] has no host bits, and an [`AddressRange`] is never empty. The layout of a released message never
//! changes: a new layout gets a new wire version. This crate uses no clock, file or socket.

pub mod addr;
mod backoff;
pub mod codec;
mod codes;
pub mod containers;
mod failure;
pub mod hash;
pub mod identity;
pub mod ipv6;
pub mod labels;
pub mod local;
pub mod name;
pub mod names;
pub mod networks;
pub mod peer;
mod port_mapping;
pub mod ports;
mod rate_limit;
pub mod routes;
pub mod text;

pub use addr::{AddressRange, Cidr, CidrError};
pub use backoff::Backoff;
pub use ipv6::{Ipv6Prefix, Ipv6Range};
pub use name::{Nickname, PeerKey, PeerName, PeerUid};
pub use names::Names;
pub use rate_limit::{RateLimit, TokenBucket};
