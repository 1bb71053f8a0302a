//! Passes the routes of the mesh to the tasks that apply them.

mod feed;

pub use self::feed::{RouteFeed, RoutesReceiver};
