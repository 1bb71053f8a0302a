//! Finds the routes with which the agent starts.

use weave_exit_nodes::RouteFeed;
use weave_exit_routes::RouteList;
use weave_members::MembersView;
use weave_reporting::holds::Holds;
use weave_reporting::notes::Notes;
use weave_settings::Settings;

/// Returns the feed with the routes of the stored member list, so that they apply before any peer answers. In
/// Kubernetes, the caller loads the saved routes.
pub(super) fn first_routes(
    settings: &Settings,
    members: &MembersView,
    holds: &Holds,
    notes: &Notes,
) -> RouteFeed {
    let feed = RouteFeed::new(&settings.paths.data_dir, holds, notes);
    if let Some(list) = &members.list {
        feed.follow_list(list);
    } else if !settings.is_locked && !settings.kubernetes.kubernetes {
        feed.set(RouteList::default());
    }
    feed
}
