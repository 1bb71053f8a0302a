//! Finds the container for which Docker requests an address, so that a restarted one gets its former address.
//!
//! Recent versions of Docker name it in the request. Older ones pass only a random MAC address. But Docker
//! has locked that container, and does not describe it until the request has ended. So if Docker describes
//! all containers except one, that one is the requester. While several containers start, the requester stays
//! unknown: a guess could give one service the clients of another.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;
use weave_controllers::identity::docker::ListedContainer;
use weave_http_client::get_json;
use weave_os::sync::lock;

use super::request::Request;

/// How long the search may delay a container. Docker describes an unlocked one within milliseconds.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the open requests, because each needs a socket.
const MAX_REQUESTS: usize = 16;

/// Docker requests the addresses of a project one after the other, so their waits would add up. After a
/// search that has timed out, those in this period get only [`SHORT_SEARCH_TIMEOUT`].
const SHORT_SEARCH_PERIOD: Duration = Duration::from_secs(5);
const SHORT_SEARCH_TIMEOUT: Duration = Duration::from_millis(150);

/// Finds requesters, and remembers whether a recent search has timed out.
#[derive(Default)]
pub(super) struct RequesterSearch {
    short_searches_until: Mutex<Option<Instant>>,
}

impl RequesterSearch {
    /// Returns the name of the container behind a `RequestAddress`. The search ends early if it is none of
    /// `candidates`.
    pub(super) async fn name(
        &self,
        request: &Request,
        engine: Option<&Path>,
        candidates: &BTreeSet<String>,
    ) -> Option<String> {
        if let Some(name) = request.requester_name() {
            return Some(name.to_owned());
        }
        if candidates.is_empty() {
            return None;
        }

        let engine = engine?;
        let is_short = lock(&self.short_searches_until).is_some_and(|end| Instant::now() < end);
        let limit = if is_short { SHORT_SEARCH_TIMEOUT } else { SEARCH_TIMEOUT };
        let Ok(found) = timeout(limit, only_locked_container(engine, candidates)).await else {
            *lock(&self.short_searches_until) = Some(Instant::now() + SHORT_SEARCH_PERIOD);
            return None;
        };
        found
    }
}

/// Returns the name of the one container that Docker does not describe, if it is one of `candidates`.
///
/// Any error of Docker ends the search without a result. The container then gets a new address, and still
/// starts.
async fn only_locked_container(engine: &Path, candidates: &BTreeSet<String>) -> Option<String> {
    let list = get_json(engine, "/containers/json?all=1").await.ok()?;
    let list: Vec<ListedContainer> = serde_json::from_value(list).ok()?;
    // These are the names of the containers that Docker has not described yet, by ID.
    let mut undescribed = BTreeMap::new();
    for listed in &list {
        undescribed.insert(listed.id.as_deref()?, listed.own_names().next().unwrap_or_default());
    }

    // The candidates sort last, and so are asked first. Once all of them are described, the search can end.
    let mut unasked: Vec<_> = undescribed.keys().copied().collect();
    unasked.sort_by_key(|id| candidates.contains(undescribed[id]));
    let mut requests = FuturesUnordered::new();
    while undescribed.values().any(|name| candidates.contains(*name)) {
        if undescribed.len() == 1 {
            return undescribed.into_values().next().map(str::to_owned);
        }
        while requests.len() < MAX_REQUESTS
            && let Some(id) = unasked.pop()
        {
            requests.push(wait_for_description(engine, id));
        }
        let described = requests.next().await.flatten()?;
        undescribed.remove(described);
    }
    None
}

/// Returns the ID when Docker has answered. `None` after an error.
async fn wait_for_description<'a>(engine: &Path, id: &'a str) -> Option<&'a str> {
    get_json(engine, &format!("/containers/{id}/json")).await.ok().map(|_| id)
}
