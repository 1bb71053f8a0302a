//! The channel with the current routes, and their two sources: the member list, and the cluster.
//!
//! A source that becomes unusable never removes routes, because containers would then leave through their own
//! node. The last good routes stay. Without any, the node is not ready.

use std::path::Path;

use tokio::sync::watch;
use weave_exit_routes::{RouteList, stored};
use weave_proto::peer::members::MemberList;
use weave_reporting::holds::{Hold, Holds};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::{DataFile, ROUTES, json};

const WAITING: &str = "waiting for the routes through other nodes";

/// The current routes. `None` until they are known, and never again afterwards.
pub type RoutesReceiver = watch::Receiver<Option<RouteList>>;

/// The sending end of the channel. Clones share it.
#[derive(Debug, Clone)]
pub struct RouteFeed {
    sender: watch::Sender<Option<RouteList>>,
    /// Keeps a cluster's routes for a start without the API server.
    file: DataFile,
    holds: Holds,
    notes: Notes,
}

impl RouteFeed {
    /// Returns a feed whose routes are not known yet.
    pub fn new(data_dir: &Path, holds: &Holds, notes: &Notes) -> Self {
        let file = ROUTES.at(data_dir).reporting_to(notes);
        Self { sender: watch::Sender::new(None), file, holds: holds.clone(), notes: notes.clone() }
    }

    pub fn subscribe(&self) -> RoutesReceiver {
        self.sender.subscribe()
    }

    pub fn current(&self) -> Option<RouteList> {
        self.sender.borrow().clone()
    }

    /// Publishes the routes, and only then releases the new containers that wait for them.
    pub fn set(&self, routes: RouteList) {
        let routes = Some(routes);
        self.sender.send_if_modified(|current| std::mem::replace(current, routes.clone()) != routes);
        self.holds.set_quietly(Hold::Routes, None);
    }

    /// Shows why the source has no usable routes. `None` ends that warning.
    pub fn report(&self, error: Option<&str>) {
        if self.sender.borrow().is_some() {
            let warning = error.map(|error| format!("this node keeps its earlier routes: {error}"));
            self.notes.set(ProblemKind::StaleRoutes, warning);
        } else if let Some(error) = error {
            self.holds.set(Hold::Routes, Some(format!("{WAITING}: {error}")));
        }
    }

    /// Publishes the routes of a member list.
    pub fn follow_list(&self, list: &MemberList) {
        let error = stored::read(list).map(|routes| self.set(routes)).err();
        self.report(error.map(|error| error.to_string()).as_deref());
    }

    /// Publishes the routes that the cluster had during the last run. Without them, new pods wait for the API server.
    pub fn load_saved(&self) {
        // Releases up to 0.7.0 have saved `null` for unknown routes.
        match self.file.load(json::<Option<RouteList>>).flatten() {
            Some(routes) => self.set(routes),
            None => self.holds.set_quietly(Hold::Routes, Some(WAITING.to_owned())),
        }
    }

    /// Saves a cluster's routes for the next start. Returns false if that must be retried, and the status then
    /// shows the error.
    pub async fn save(&self, routes: &RouteList) -> bool {
        self.file.write_json_async(routes).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use weave_lab::releases::{archives_with, assert_contains, stored_texts, unpack};
    use weave_proto::routes::SETTING;
    use weave_state_files::data_dir::LOCKED;
    use weave_state_files::identity::Machine;
    use weave_store::Store;

    use super::*;

    #[test]
    fn released_routes_of_a_cluster_are_read_whole() {
        let mut count = 0;
        for text in stored_texts(ROUTES.name) {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join(ROUTES.name), &text).unwrap();
            let feed = RouteFeed::new(dir.path(), &Holds::default(), &Notes::default());

            feed.load_saved();

            let routes = feed.current().unwrap();
            assert_contains(&json!(routes), &text.parse().unwrap());
            count += routes.len();
        }
        assert!(count > 0, "no release has saved a route");
    }

    #[test]
    fn missing_or_damaged_file_leaves_the_routes_unknown() {
        for content in [None, Some("null"), Some("[{")] {
            let dir = tempfile::tempdir().unwrap();
            if let Some(content) = content {
                std::fs::write(dir.path().join(ROUTES.name), content).unwrap();
            }
            let feed = RouteFeed::new(dir.path(), &Holds::default(), &Notes::default());
            feed.load_saved();
            assert_eq!(feed.current(), None, "{content:?}");
        }
    }

    #[test]
    fn released_routes_of_a_locked_mesh_are_read_whole() {
        let mut count = 0;
        for archive in archives_with(LOCKED.name) {
            let dir = tempfile::tempdir().unwrap();
            unpack(&archive, dir.path());
            let (_, loaded) = Store::open(dir.path(), &Machine::named("golden")).unwrap();
            let lists = weave_members::Lists::new(std::sync::Arc::new(loaded.identity), loaded.members.lists);
            let list = lists.current().unwrap();
            let feed = RouteFeed::new(dir.path(), &Holds::default(), &Notes::default());

            feed.follow_list(list);

            let routes = feed.current().unwrap();
            let stored = list.settings.value.get(SETTING).map(|text| text.parse::<Value>().unwrap());
            // An exit node has its peer only if its stored key is that of a member.
            assert_contains(&json!(routes), &stored.map_or(json!([]), |stored| stored["routes"].clone()));
            count += routes.len();
        }
        assert!(count > 0, "no release has signed a route");
    }
}
