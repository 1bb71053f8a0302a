//! Finds the routes with which the agent starts, and watches for agents that ignore them.

use weave_controllers::routes::{RouteFeed, support};
use weave_members::MembersView;
use weave_reporting::notes::Notes;
use weave_routes::RouteList;
use weave_settings::Settings;

use super::Wiring;

impl Wiring {
    /// Starts the task that warns of agents without support for routes.
    pub(super) fn watch_route_support(&mut self) {
        let feed = self.routes.clone();
        let task = support::watch(feed, self.event_loop.clone(), self.status.clone(), self.notes.clone());
        self.spawn("the search for agents without routes", task);
    }
}

/// Returns the feed with the routes of the stored member list, so that they apply before any peer answers. In
/// Kubernetes, the caller loads the saved routes.
pub(super) fn first_routes(settings: &Settings, members: &MembersView, notes: &Notes) -> RouteFeed {
    let feed = RouteFeed::new(&settings.paths.data_dir, notes);
    if let Some(list) = &members.list {
        feed.follow_list(list);
    } else if !settings.is_locked && !settings.kubernetes.kubernetes {
        feed.set(RouteList::default());
    }
    feed
}
