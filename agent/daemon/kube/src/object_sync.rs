//! Keeps the Secret and the ConfigMap filled, and this node's copy of the Secret up to date.
//!
//! The ConfigMap records the *first split*: the initial allocation of the pod CIDR ([`universe`]).
//!
//! The manifest creates both objects empty. If one is empty again, every agent that knows its contents tries
//! to fill it. The API server accepts the first write. If an object has unusable contents, the agent
//! continues with its own copy and shows a warning.

use std::fmt::Debug;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::runtime::watcher::Config;
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use weave_controllers::membership::secret_copy;
use weave_manifests::mesh_secret;
use weave_os::task;
use weave_reporting::notes::ProblemKind;
use weave_settings::advice::Deployment;
use weave_state_files::data_dir::DataFile;
use zeroize::Zeroizing;

use super::Cluster;
use super::api::{self, ApiBackoff, ApiError, ApiErrorKind, random_delay};
use super::context::AgentContext;
use super::pod_cidr::warn_of_guess;
use super::universe::{self, Decision};
use super::watcher::{ObjectCache, run_watcher};

/// Agents that find the same object empty write at random times within this interval, because one write is
/// enough.
const WRITE_JITTER: Duration = Duration::from_secs(3);

/// What the agent does about the present contents of an object.
enum Reaction {
    /// Keep the last warning, because the contents are unknown until the API server answers.
    Wait,
    /// Leave the object unchanged, and end an earlier warning.
    Accept,
    /// Leave the object unchanged, and show this warning.
    Warn(String),
    /// Write these contents.
    Fill(Value),
}

impl Cluster {
    /// Keeps this node's copy equal to the Secret, and fills the Secret if it is empty.
    pub(super) async fn sync_secret(&self, context: &AgentContext) {
        let Some(copy) = &self.secret_copy else { return };
        sync(self.objects(), mesh_secret::NAME, ProblemKind::ClusterSecret, context, |found| {
            copy_or_offer_secret(found, copy)
        })
        .await;
    }

    /// Fills the ConfigMap with the first split if it is empty. Warns if it records a guessed pod CIDR.
    pub(super) async fn sync_universe(&self, context: &AgentContext) {
        let Some(founding) = context.founding.clone() else { return };
        let own = Decision::new(self.range, founding);
        let found_guess = Notify::new();
        let syncing = sync(self.objects(), universe::NAME, ProblemKind::FirstSplit, context, |found| {
            if universe::is_guess(found) && !context.has_range_setting {
                found_guess.notify_one();
            }
            react_to_universe(found, &own)
        });
        let warning = async {
            found_guess.notified().await;
            Box::pin(warn_of_guess(self.range, &context.notes)).await;
        };
        tokio::join!(syncing, warning);
    }
}

/// Copies the Secret to this node, or offers this node's copy if the Secret is empty.
fn copy_or_offer_secret(found: &Secret, copy: &DataFile) -> Reaction {
    match mesh_secret::read(found) {
        Err(error) => Reaction::Warn(error.to_string()),
        Ok(Some(text)) => match secret_copy::write(copy, &text) {
            Ok(()) => Reaction::Accept,
            Err(error) => Reaction::Warn(error.to_string()),
        },
        Ok(None) => match secret_copy::read(copy) {
            Ok(text) => Reaction::Fill(mesh_secret::content(&Zeroizing::new(text))),
            Err(error) => Reaction::Warn(error.to_string()),
        },
    }
}

/// Compares the ConfigMap with this agent's `own` first split.
fn react_to_universe(found: &ConfigMap, own: &Decision) -> Reaction {
    match Decision::read(found, own.range) {
        Err(error) => Reaction::Warn(error.to_string()),
        Ok(Some(other)) if other != *own => Reaction::Warn(format!(
            "the ConfigMap {} names another first split than the one that this agent's addresses come from: if it is \
             wrong, delete it and apply {manifest} again; if this Node is wrong and its pods may be lost, \
             stop the agent and run `weave reset`",
            universe::NAME,
            manifest = Deployment::of_this_node().manifest()
        )),
        Ok(Some(_)) if found.immutable == Some(true) => Reaction::Accept,
        // The object is empty, or has the right decision but is not immutable yet.
        Ok(_) => Reaction::Fill(own.content()),
    }
}

/// Watches the object `name` and reacts as `react` decides, until the agent ends.
async fn sync<K>(
    api: Api<K>,
    name: &'static str,
    problem_kind: ProblemKind,
    context: &AgentContext,
    react: impl Fn(&K) -> Reaction,
) where
    K: Resource<DynamicType = ()> + Clone + PartialEq + DeserializeOwned + Debug + Send + Sync + 'static,
{
    let (sender, mut cache) = watch::channel(ObjectCache::default());
    let selection = Config::default().fields(&format!("metadata.name={name}"));
    let _watcher = task::spawn("object watcher", run_watcher::<K, _>(api.clone(), selection, sender));
    let mut backoff = ApiBackoff::default();
    loop {
        let reaction = match cache.borrow_and_update().current() {
            Some(objects) => match objects.get(name) {
                Some(found) => react(found),
                None => Reaction::Warn(missing_object_warning(name)),
            },
            None => Reaction::Wait,
        };
        match reaction {
            Reaction::Wait => {}
            Reaction::Accept => context.notes.set(problem_kind, None),
            Reaction::Warn(warning) => context.notes.set(problem_kind, Some(warning)),
            // Another agent may write during the delay, so `fill_again` decides on the contents again.
            Reaction::Fill(_) => {
                sleep(random_delay(WRITE_JITTER)).await;
                match fill_again(&api, name, &react).await {
                    Ok(()) => {}
                    // After a conflict or a deletion, the watch reports the new state.
                    Err(error) if matches!(error.kind, ApiErrorKind::Conflict | ApiErrorKind::NotFound) => {}
                    Err(error) => {
                        tracing::debug!(%error, "cannot fill an object of the cluster");
                        sleep(error.retry_delay(&mut backoff)).await;
                        continue;
                    }
                }
            }
        }
        if cache.changed().await.is_err() {
            return;
        }
    }
}

/// Reads the object again, and fills it if `react` still demands that.
async fn fill_again<K>(api: &Api<K>, name: &str, react: impl Fn(&K) -> Reaction) -> Result<(), ApiError>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    if let Some(found) = api::request(&format!("read {name}"), api.get_opt(name)).await?
        && let Reaction::Fill(content) = react(&found)
    {
        api::fill(api, &found, content).await?;
        tracing::info!(name, "filled an empty object of the cluster from this agent's copy");
    }
    Ok(())
}

pub(super) fn missing_object_warning(name: &str) -> String {
    let manifest = Deployment::of_this_node().manifest();
    format!("{name} is missing in the namespace of the agents: apply {manifest} again to create it")
}
