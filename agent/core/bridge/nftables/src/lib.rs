//! Describes nftables tables as values, encodes them as netlink messages, and compares them with the
//! kernel's.
//!
//! ```text
//!   Table { sets, chains: [ Chain { rules: [ Rule ] } ] }      the desired table
//!      │ objects()
//!   [ Object ] ── Batch ──▶ one datagram = one transaction     the kernel applies all of it or nothing
//!      │ difference()
//!   [ Object ] ◀── dumps                                       the kernel's table
//! ```
//! An [`Object`] has a message type and attributes, whether it is sent or received. So the comparison with
//! the kernel is a comparison of attributes. The program `nft` is not needed.
//!
//! Message types, attributes and their values have the names of the kernel's headers. [`uapi`] defines them.
//!
//! # Compatibility with `nft list`
//!
//! `nft list` translates expressions back into text. Every version can do that if the expressions are those
//! that nft itself generates. So this crate uses the same loads and comparisons in the same order, and the
//! protocol checks that a field's name implies ([`Rule::ipv4`], [`Rule::udp`]).
//!
//! nft stores further information in the user data of a set. Its format depends on the version, and versions
//! up to 1.1.1 crash on that of 1.1.2. So this crate writes user data only for sets that nft cannot print
//! without it. The key of such a set has raw bytes of a packet, or is only a device name. The data has the
//! format of 1.0.6, which all later versions read.

mod batch;
mod element;
mod expression;
pub mod flow_counters;
mod message;
mod object;
pub mod packet_path;
mod set;
mod table;
mod trace;
pub mod uapi;

pub use batch::{Batch, describe};
pub use element::{Count, Element};
pub use expression::{
    Expression, Field, Icmpv6, IpFamily, Layer, Register, Rule, SourcePorts, Verdict, address_from, octets,
};
pub use message::{Message, attribute, attributes, attributes_of_type};
pub use object::{Object, difference, kind};
pub use set::{KeyField, MapValue, Set};
pub use table::{BaseHook, Chain, FilledTable, Hook, HookType, SetId, Table, TableFamily};
pub use trace::TraceEvent;

#[cfg(test)]
mod tests;
