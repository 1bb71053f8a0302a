//! Routes through other nodes: which lists of them are valid, and which route applies to a connection.
//!
//! A [`RouteList`] is valid by construction, so at most one of its routes applies to a connection.

pub mod failover;
pub mod forwarding;
mod list;
mod private;
mod rules;
pub mod sources;
pub mod stored;
#[cfg(test)]
mod tests;
pub mod uplink;

pub use self::list::{RouteList, covers, is_same, selects};
pub use self::private::{PRIVATE, is_private};
pub use self::rules::{MAX_EXCEPTIONS, MAX_EXITS, MAX_NAMESPACES, MAX_ROUTES, RouteError, UNROUTED};
