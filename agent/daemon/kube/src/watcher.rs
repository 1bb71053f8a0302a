//! Keeps copies of Kubernetes objects up to date.
//!
//! [`watcher`](mod@kube::runtime::watcher) lists the objects, and then watches for changes. It resumes a lost
//! watch, and lists the objects again if the API server has forgotten their version (410 Gone). This module
//! passes the parts that the agent needs to an [`ObjectSink`]. "kube's watcher" below is that function. While
//! the API server is unreachable, the last objects remain.
//!
//! An [`ObjectCache`] keeps the objects, and wakes readers only if the needed parts change.
//!
//! Lists ask for the newest state, in pages. `resourceVersion=0` would be cheaper for an API server before
//! 1.34. But such a server then answers from its cache, which ignores the page size and may be older than
//! what the agent knows. kube's streaming lists are not used, because they ask for that version too.

mod retries;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use kube::api::ListParams;
use kube::runtime::watcher::{Config, Event, ListSemantic, watcher};
use kube::{Api, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use weave_policy::Update;

use self::retries::Retries;
use super::api::{self, ApiError, ApiErrorKind, CONNECT_TIMEOUT, random_delay};

/// Objects per page of a list. A Node has about 16 kB, and one page is in memory while it is read. With
/// smaller pages, the list of all pods of a large cluster takes too long.
const PAGE_SIZE: u32 = 200;
/// Each agent lets its watches end after a time between this and twice this, so that not all start at the
/// same time. Many load balancers close silent connections after five minutes.
const MIN_WATCH: Duration = Duration::from_secs(145);
/// Delay before a test request after a failed watch. If the API server is unreachable, the next watch fails
/// within this time.
const RESUME_DELAY: Duration = CONNECT_TIMEOUT.saturating_add(Duration::from_secs(1));
/// A list that takes longer counts as an error until it is complete, because changes are missed meanwhile.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

/// The known objects of one kind, by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ObjectCache<T> {
    /// `None` before the first complete list.
    pub(super) objects: Option<BTreeMap<String, T>>,
    /// The error of the last request. Changes may be missing.
    pub(super) last_error: Option<ApiError>,
}

impl<T> Default for ObjectCache<T> {
    fn default() -> Self {
        Self { objects: None, last_error: None }
    }
}

impl<T> ObjectCache<T> {
    /// Returns the objects if they are up to date.
    pub(super) const fn current(&self) -> Option<&BTreeMap<String, T>> {
        match self.last_error {
            None => self.objects.as_ref(),
            Some(_) => None,
        }
    }
}

/// Receives the objects of one kind from a watcher.
pub(super) trait ObjectSink<K>: Send {
    type Name: Ord + Send;
    type Object: Send;

    /// Returns the name of an object and its needed parts. A list has many objects, so other parts are
    /// dropped at once.
    fn trim(&mut self, object: K) -> (Self::Name, Self::Object);

    /// Receives a change. It also means that the last request succeeded. The object may be the same as
    /// before.
    fn apply(&mut self, update: Update<Self::Name, Self::Object>) -> impl Future<Output = ()> + Send;

    /// Receives the error of the last request. `None` if the API server responds again.
    fn set_error(&mut self, error: Option<&ApiError>);
}

/// Watches the objects that `selection` selects, and sends them to `sink`. Never returns.
pub(super) async fn run_watcher<K, S>(api: Api<K>, selection: Config, sink: S)
where
    K: Resource<DynamicType: Default> + Clone + DeserializeOwned + Debug + Send + 'static,
    S: ObjectSink<K>,
{
    run_delayed_watcher(api, selection, sink, |_| ready(())).await;
}

/// Like [`run_watcher`], but waits for `list_delay` before each list. The delay counts towards
/// [`LIST_TIMEOUT`]. Its argument is the time to add, because the API server was too slow for the last list
/// ([`retries`]).
pub(super) async fn run_delayed_watcher<K, S, F>(
    api: Api<K>,
    selection: Config,
    sink: S,
    list_delay: impl Fn(Duration) -> F,
) where
    K: Resource<DynamicType: Default> + Clone + DeserializeOwned + Debug + Send + 'static,
    S: ObjectSink<K>,
    F: Future<Output = ()>,
{
    let action = format!("watch {}", K::plural(&K::DynamicType::default()));
    let config = with_limits(selection);
    // The stream is large. Without optimization, the copies of all watchers in one task would overflow its
    // stack.
    let mut events = Box::pin(watcher(api.clone(), config.clone()));
    let mut updates = Updates::new(sink);
    let mut retries = Retries::default();
    let mut list = ListTimer::new(&action);

    loop {
        let event = tokio::select! {
            () = sleep_until(list.due), if updates.is_listing() && !updates.has_error => {
                updates.set_error(Some(&list.overdue_error));
                continue;
            }
            event = events.next() => event,
            () = wait_for_response(&api, &config), if updates.is_resuming() => {
                updates.set_error(None);
                continue;
            }
        };

        if updates.is_listing() {
            retries.on_list_progress(list.began.elapsed());
        }
        let event = match event {
            // The stream of kube's watcher is endless, so this does not happen.
            None => return,
            Some(Ok(event)) => event,
            Some(Err(error)) => {
                let error = ApiError::from_watcher(&action, error);
                updates.set_error(Some(&error));
                if error.kind == ApiErrorKind::Gone {
                    // Restart kube's watcher. It lists again after 410 in an event, but not after 410 as the
                    // HTTP status.
                    events.set(watcher(api.clone(), config.clone()));
                }
                sleep(retries.on_error(&error)).await;
                continue;
            }
        };

        match event {
            // kube's watcher requests the first page only when it is polled again. So waiting here delays the
            // list.
            Event::Init => {
                let delay = list_delay(retries.added_list_delay());
                list.start_after(delay, |error| updates.set_error(Some(error))).await;
            }
            Event::InitApply(_) | Event::InitDone => {}
            // Only a change shows that the watch works. A list succeeds also if the watch is forbidden.
            Event::Apply(_) | Event::Delete(_) => retries.on_change(),
        }
        updates.apply(event).await;
    }
}

/// Measures how long a list takes.
struct ListTimer {
    /// When the list counts as an error.
    due: Instant,
    /// When the first page was requested, after the delay.
    began: Instant,
    overdue_error: ApiError,
}

impl ListTimer {
    fn new(action: &str) -> Self {
        let now = Instant::now();
        Self { due: now, began: now, overdue_error: ApiError::slow_list(action, LIST_TIMEOUT) }
    }

    /// Starts a list after its `delay`. Calls `on_overdue` if the delay alone takes too long.
    async fn start_after(&mut self, delay: impl Future<Output = ()>, on_overdue: impl FnOnce(&ApiError)) {
        self.due = Instant::now() + LIST_TIMEOUT;
        let mut delay = pin!(delay);
        if timeout_at(self.due, &mut delay).await.is_err() {
            on_overdue(&self.overdue_error);
            delay.await;
        }
        self.began = Instant::now();
    }
}

/// Adds the duration of a watch and the size of a page.
fn with_limits(selection: Config) -> Config {
    // A selection that accepts cached objects gets no page size, because kube would then ask for the newest
    // state.
    let page_size = if selection.list_semantic == ListSemantic::MostRecent { Some(PAGE_SIZE) } else { None };
    let watch_duration = MIN_WATCH + random_delay(MIN_WATCH);
    Config { timeout: u32::try_from(watch_duration.as_secs()).ok(), page_size, ..selection }
}

/// Returns when the API server responds, but not before [`RESUME_DELAY`]. This test is needed because kube's
/// watcher reports failed watches, but not resumed ones.
async fn wait_for_response<K>(api: &Api<K>, config: &Config)
where
    K: Clone + DeserializeOwned + Debug,
{
    let first =
        ListParams { field_selector: config.field_selector.clone(), limit: Some(1), ..ListParams::default() };
    loop {
        sleep(RESUME_DELAY).await;
        match api::request("list one object", api.list(&first)).await {
            Ok(_) => return,
            Err(error) => tracing::debug!(%error, "the API server is still unavailable"),
        }
    }
}

/// Passes the events of kube's watcher to a sink.
struct Updates<K, S: ObjectSink<K>> {
    sink: S,
    /// The objects of an incomplete list. A map that is built from them at once takes half the memory of one
    /// that grows.
    listed: Option<Vec<(S::Name, S::Object)>>,
    has_error: bool,
}

impl<K, S: ObjectSink<K>> Updates<K, S> {
    const fn new(sink: S) -> Self {
        Self { sink, listed: None, has_error: false }
    }

    const fn is_listing(&self) -> bool {
        self.listed.is_some()
    }

    /// Returns true if the last request failed and kube's watcher now tries to resume the watch.
    const fn is_resuming(&self) -> bool {
        self.has_error && !self.is_listing()
    }

    fn set_error(&mut self, error: Option<&ApiError>) {
        self.has_error = error.is_some();
        self.sink.set_error(error);
    }

    async fn apply(&mut self, event: Event<K>) {
        let update = match event {
            Event::Init => {
                self.listed = Some(Vec::new());
                return;
            }
            Event::InitApply(object) => {
                self.listed.get_or_insert_default().push(self.sink.trim(object));
                return;
            }
            Event::InitDone => {
                let mut listed = self.listed.take().unwrap_or_default();
                // Sort in place. Otherwise `from_iter` sorts them, with a second buffer of the same size.
                listed.sort_unstable_by(|one, other| one.0.cmp(&other.0));
                Update::All(BTreeMap::from_iter(listed))
            }
            Event::Apply(object) => {
                let (name, object) = self.sink.trim(object);
                Update::One(name, Some(object))
            }
            Event::Delete(object) => Update::One(self.sink.trim(object).0, None),
        };
        self.sink.apply(update).await;
        if self.has_error {
            self.set_error(None);
        }
    }
}

impl<K, T> ObjectSink<K> for watch::Sender<ObjectCache<T>>
where
    K: ResourceExt,
    T: From<K> + PartialEq + Send + Sync,
{
    type Name = String;
    type Object = T;

    fn trim(&mut self, object: K) -> (String, T) {
        (object.name_any(), object.into())
    }

    async fn apply(&mut self, update: Update<String, T>) {
        self.send_if_modified(|cache| {
            let had_error = cache.last_error.take().is_some();
            let is_first_list = cache.objects.is_none();
            let is_changed = update.apply_to(cache.objects.get_or_insert_default());
            is_changed || is_first_list || had_error
        });
    }

    fn set_error(&mut self, error: Option<&ApiError>) {
        self.send_if_modified(|cache| {
            let is_changed = cache.last_error.as_ref() != error;
            cache.last_error = error.cloned();
            is_changed
        });
    }
}

#[cfg(test)]
mod tests;
