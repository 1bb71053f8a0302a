//! Finds the agents that do not support routes. Their containers ignore the routes, and leave through their own
//! node.

use std::time::Duration;

use anyhow::Result;
use weave_event_loop::EventLoopHandle;
use weave_proto::Nickname;
use weave_proto::peer::Features;
use weave_proto::text::abridged;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_router::Router;
use weave_status::StatusReceiver;

use super::feed::RouteFeed;

/// The shortest time between two checks, each of which looks at all peers.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The most nodes that a message names.
const MAX_NAMED: usize = 5;

/// Returns the nodes whose agents lacked routes when they were last seen. An unreachable node counts if it owns
/// addresses, because its containers may be running. External nodes of a cluster get no routes anyway.
pub(crate) fn old_agents(router: &Router) -> Vec<Nickname> {
    let topology = router.topology();
    let mut old = Vec::from_iter(
        topology
            .known_peers()
            .filter(|peer| !peer.features.has(Features::ROUTES) && !peer.features.has(Features::OUTSIDE)),
    );
    if old.iter().any(|peer| !topology.is_reachable(peer.name)) {
        let owners = router.ipam().ring_snapshot().owners;
        old.retain(|peer| topology.is_reachable(peer.name) || owners.contains(&peer.name));
    }
    let mut names = Vec::from_iter(old.into_iter().map(|peer| peer.nickname.clone()));
    names.sort();
    names
}

/// Says what the `old` agents mean for routes, and what helps. `None` without such agents.
pub(crate) fn describe(old: &[Nickname]) -> Option<String> {
    if old.is_empty() {
        return None;
    }
    Some(format!(
        "the agents of {} do not support routes, so their containers leave through their own node: upgrade them \
         to 0.6.0 or later",
        abridged(old, MAX_NAMED)
    ))
}

/// Warns of such agents while the mesh has routes. Runs until the agent stops.
///
/// The task owns a `feed`, which keeps the channel open for all its readers. The task that follows the member list
/// ends to request a restart, and a reader that failed at that moment would make the agent exit instead.
pub async fn watch(
    feed: RouteFeed,
    event_loop: EventLoopHandle,
    mut status: StatusReceiver,
    notes: Notes,
) -> Result<()> {
    let mut routes = feed.subscribe();
    loop {
        if routes.borrow_and_update().as_ref().is_none_or(|routes| routes.is_empty()) {
            notes.set(ProblemKind::UnsupportedRoutes, None);
            routes.changed().await?;
            continue;
        }
        status.mark_unchanged();
        let warning = describe(&event_loop.read(old_agents).await?);
        let has_old_agents = warning.is_some();
        notes.set(ProblemKind::UnsupportedRoutes, warning);

        weave_os::tick::sleep(CHECK_INTERVAL).await;
        // A peer that joins changes the status.
        if !has_old_agents {
            tokio::select! {
                changed = status.changed() => changed?,
                changed = routes.changed() => changed?,
            }
        }
    }
}
