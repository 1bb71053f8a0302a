//! The channel with the current routes, and their two sources: the member list, and the cluster.
//!
//! A source that becomes unusable never removes routes, because containers would then leave through their own
//! node. The last good routes stay. Without any, the node is not ready.

use std::path::Path;

use tokio::sync::watch;
use weave_proto::peer::members::MemberList;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_routes::{RouteList, stored};
use weave_state_files::data_dir::{DataFile, ROUTES, json};

/// The current routes. `None` until they are known, and never again afterwards.
pub type RoutesReceiver = watch::Receiver<Option<RouteList>>;

/// The sending end of the channel. Clones share it.
#[derive(Debug, Clone)]
pub struct RouteFeed {
    sender: watch::Sender<Option<RouteList>>,
    /// Keeps a cluster's routes for a start without the API server.
    file: DataFile,
    notes: Notes,
}

impl RouteFeed {
    /// Returns a feed whose routes are not known yet.
    pub fn new(data_dir: &Path, notes: &Notes) -> Self {
        let file = ROUTES.at(data_dir).reporting_to(notes);
        Self { sender: watch::Sender::new(None), file, notes: notes.clone() }
    }

    pub fn subscribe(&self) -> RoutesReceiver {
        self.sender.subscribe()
    }

    pub fn current(&self) -> Option<RouteList> {
        self.sender.borrow().clone()
    }

    /// Publishes the routes, and ends the warnings about their source.
    pub fn set(&self, routes: RouteList) {
        let routes = Some(routes);
        self.sender.send_if_modified(|current| std::mem::replace(current, routes.clone()) != routes);
        self.notes.set(ProblemKind::StaleRoutes, None);
        self.notes.set(ProblemKind::MissingRoutes, None);
    }

    /// Shows why the current routes cannot be read.
    pub fn report(&self, error: &str) {
        if self.sender.borrow().is_some() {
            let warning = format!("this node keeps its earlier routes: {error}");
            self.notes.set(ProblemKind::StaleRoutes, Some(warning));
        } else {
            let reason = format!("waiting for the routes through other nodes: {error}");
            self.notes.set(ProblemKind::MissingRoutes, Some(reason));
        }
    }

    /// Publishes the routes of a member list.
    pub fn follow_list(&self, list: &MemberList) {
        match stored::read(list) {
            Ok(routes) => self.set(routes),
            Err(error) => self.report(&error.to_string()),
        }
    }

    /// Publishes the routes that the cluster had during the last run, if they were saved.
    pub fn load_saved(&self) {
        match self.file.load(json) {
            Some(routes) => self.set(routes),
            None => self.report("the API server has not sent them yet"),
        }
    }

    /// Saves a cluster's routes for the next start. Returns false if that must be retried, and the status then
    /// shows the error.
    pub async fn save(&self, routes: &RouteList) -> bool {
        self.file.write_json_async(routes).await.is_ok()
    }
}
