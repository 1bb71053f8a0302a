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

use anyhow::{Context as _, Result};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;
use weave_containers::docker::ListedContainer;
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
    /// Returns the name of the container behind a `RequestAddress`. `candidates` are the containers that have
    /// a former address, and `engine` is the socket of Docker's API.
    ///
    /// Returns `None` if the container stays unknown. It then gets a new address, and still starts.
    pub(super) async fn find_name(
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
        match timeout(limit, only_locked_container(engine, candidates)).await {
            Ok(Ok(name)) => name,
            Ok(Err(error)) => {
                tracing::debug!(error = format!("{error:#}"), "cannot find the requester of an address");
                None
            }
            Err(_elapsed) => {
                *lock(&self.short_searches_until) = Some(Instant::now() + SHORT_SEARCH_PERIOD);
                None
            }
        }
    }
}

/// Returns the name of the one container that Docker does not describe, if it is one of `candidates`.
async fn only_locked_container(engine: &Path, candidates: &BTreeSet<String>) -> Result<Option<String>> {
    let list = get_json(engine, "/containers/json?all=1").await.context("cannot list the containers")?;
    let list = list.context("the list is invalid: the answer has the status 404")?;
    let list: Vec<ListedContainer> = serde_json::from_value(list).context("the list is invalid")?;
    // The containers that Docker has not described yet, by ID. Only candidates have a name here.
    let mut undescribed = BTreeMap::new();
    for listed in &list {
        let id = listed.id.as_deref().context("a listed container has no ID")?;
        undescribed.insert(id, listed.own_names().next().filter(|name| candidates.contains(*name)));
    }

    // The candidates sort last, and so are asked first. Once all of them are described, the search can end.
    let mut unasked: Vec<_> = undescribed.keys().copied().collect();
    unasked.sort_by_key(|id| undescribed[id].is_some());
    let mut requests = FuturesUnordered::new();
    while let Some(candidate) = undescribed.values().find_map(|name| *name) {
        if undescribed.len() == 1 {
            return Ok(Some(candidate.to_owned()));
        }
        while requests.len() < MAX_REQUESTS
            && let Some(id) = unasked.pop()
        {
            requests.push(wait_for_description(engine, id));
        }
        let Some(described) = requests.next().await else { break };
        undescribed.remove(described?);
    }
    Ok(None)
}

/// Waits until Docker has described a container, and returns its ID.
async fn wait_for_description<'a>(engine: &Path, id: &'a str) -> Result<&'a str> {
    let path = format!("/containers/{id}/json");
    get_json(engine, &path).await.with_context(|| format!("cannot inspect container {id}"))?;
    Ok(id)
}
