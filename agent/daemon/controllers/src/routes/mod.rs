//! Passes the routes of the mesh to the tasks that apply them, and finds the agents that cannot.

mod feed;
pub mod support;

pub use self::feed::{RouteFeed, RoutesReceiver};
