//! Stores the [`Roster`] of the machines outside the cluster in a ConfigMap. The roster has their addresses,
//! and a copy of the *ring*: the table that says which peer owns which addresses. [`problems`] describes what
//! can endanger these addresses.
//!
//! The manifest creates the ConfigMap empty, and it stays so until a machine joins. Each agent that knows
//! more than the ConfigMap writes it, unless another agent has been faster. An agent removes no peer before
//! it has merged the roster.

mod format;
mod problems;

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::watcher::Config;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weave_control_plane::{Roster, RosterStep};
use weave_os::task;
use weave_proto::local::status::Status;
use weave_proto::{AddressRange, PeerName};
use weave_reporting::notes::ProblemKind;

use self::problems::{RosterProblem, SaveError, find_unmarked};
use super::Cluster;
use super::api::{self, ApiBackoff, ApiErrorKind, random_delay};
use super::context::AgentContext;
use super::episode::Episode;
use super::nodes::{self, Node};
use super::watcher::{ObjectCache, run_watcher};

const NAME: &str = "weave-net-outside";

/// The agents write at random times within this interval per Node, because one write is enough.
const WRITE_JITTER_PER_NODE: Duration = Duration::from_millis(50);
/// How often the agent tries again while something is wrong.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter problem causes no warning. The ring, the roster and the Nodes arrive at different times.
const WARNING_DELAY: Duration = Duration::from_secs(15);

/// What the agent knows about the ConfigMap.
enum RosterObject {
    /// The object or the permission is missing. Deleted Nodes must still be removed then.
    Unavailable(SaveError),
    Found(Box<ConfigMap>),
}

impl RosterObject {
    /// Returns `None` while the API server does not answer.
    fn from_cache(cache: &ObjectCache<ConfigMap>) -> Option<Self> {
        if let Some(error) = &cache.last_error
            && error.kind == ApiErrorKind::Forbidden
        {
            return Some(Self::Unavailable(error.clone().into()));
        }
        Some(match cache.current()?.get(NAME) {
            Some(object) => Self::Found(Box::new(object.clone())),
            None => Self::Unavailable(SaveError::NoObject),
        })
    }

    /// Returns the stored roster. A malformed one counts as missing, so that the agents write it again.
    fn roster(&self) -> Option<Roster> {
        let Self::Found(object) = self else { return None };
        format::read(object).unwrap_or_else(|error| {
            tracing::debug!(%error, name = NAME, "treating a malformed roster as empty");
            None
        })
    }
}

impl Cluster {
    /// Merges the roster into this agent's ring, and keeps it up to date.
    pub(super) async fn sync_roster(&self, context: &AgentContext) {
        let (sender, objects) = watch::channel(ObjectCache::default());
        let selection = Config::default().fields(&format!("metadata.name={NAME}"));
        let _watcher =
            task::spawn("roster watcher", run_watcher::<ConfigMap, _>(self.objects(), selection, sender));
        let nodes = self.nodes.clone();
        RosterSync { cluster: self, context, objects, nodes, backoff: ApiBackoff::default() }.run().await;
    }
}

struct RosterSync<'a> {
    cluster: &'a Cluster,
    context: &'a AgentContext,
    objects: watch::Receiver<ObjectCache<ConfigMap>>,
    nodes: watch::Receiver<ObjectCache<Node>>,
    backoff: ApiBackoff,
}

impl RosterSync<'_> {
    /// Updates the roster whenever one of its inputs changes, and warns of lasting problems.
    async fn run(mut self) {
        let mut status = self.context.status.clone();
        let mut failure = Episode::default();
        loop {
            let last_ring = ring_summary(&status.borrow_and_update());
            let problems = self.merge_and_save().await;
            let is_lasting = failure.update(!problems.is_empty(), WARNING_DELAY);
            let texts = Vec::from_iter(problems.iter().map(RosterProblem::to_string));
            let warning = if is_lasting { Some(texts.join("; ")) } else { None };
            self.context.notes.set(ProblemKind::OutsideMachines, warning);

            tokio::select! {
                () = sleep(RETRY_INTERVAL), if !problems.is_empty() => {}
                changed = self.objects.changed() => if changed.is_err() { return },
                changed = self.nodes.changed() => if changed.is_err() { return },
                changed = status.wait_for(|status| ring_summary(status) != last_ring) => {
                    if changed.is_err() { return }
                }
            }
        }
    }

    /// Merges the stored roster into the ring, and writes the result if it has more. Publishes whether the
    /// ring has the roster, which the removal of peers waits for. Returns what is wrong.
    async fn merge_and_save(&mut self) -> Vec<RosterProblem> {
        let object = RosterObject::from_cache(&self.objects.borrow_and_update());
        let listed = self.nodes.borrow_and_update().current().map(nodes::registered);
        let (Some(config_map), Some(registered)) = (object, listed) else {
            // Another task reports an API server that does not answer.
            self.publish_has_roster(false);
            return Vec::new();
        };

        let mut problems = Vec::from_iter(find_unmarked(&self.context.status.borrow(), &registered));
        let node_count = registered.len();
        let stored = config_map.roster();
        // The event loop ends only with the agent.
        let Ok(step) = self.context.event_loop.sync_roster(stored, registered).await else { return problems };
        self.publish_has_roster(step != RosterStep::Behind);

        match step {
            RosterStep::Keep => {}
            RosterStep::Behind => problems.push(RosterProblem::Behind),
            RosterStep::Write(roster) => {
                if let Err(reason) = self.save_after_jitter(config_map, &roster, node_count).await {
                    problems.push(RosterProblem::Unsaved(reason));
                }
            }
        }
        problems
    }

    fn publish_has_roster(&self, has_roster: bool) {
        self.cluster.has_roster.send_if_modified(|had| {
            let is_changed = *had != has_roster;
            *had = has_roster;
            is_changed
        });
    }

    /// Writes the roster into the object after a random delay, unless another agent is faster.
    async fn save_after_jitter(
        &mut self,
        config_map: RosterObject,
        roster: &Roster,
        node_count: usize,
    ) -> Result<(), SaveError> {
        // The ring of this agent may belong to another cluster.
        if !self.context.membership.borrow().is_confirmed() {
            return Err(SaveError::NoMember);
        }
        let found = match config_map {
            RosterObject::Found(found) => found,
            RosterObject::Unavailable(reason) => return Err(reason),
        };

        let jitter = WRITE_JITTER_PER_NODE * u32::try_from(node_count).unwrap_or(u32::MAX);
        let has_changed = timeout(random_delay(jitter), self.objects.clone().changed()).await.is_ok();
        // The next round compares the roster that the other agent has written.
        if has_changed {
            return Ok(());
        }

        let content = format::content(roster)?;
        match api::fill(&self.cluster.objects(), &*found, content).await {
            Ok(()) => {
                tracing::info!(name = NAME, machines = roster.addresses.len(), "saved the outside machines")
            }
            // The watch reports what the other agent has written.
            Err(error) if error.kind == ApiErrorKind::Conflict => {}
            Err(error) => {
                sleep(error.retry_delay(&mut self.backoff)).await;
                return Err(error.into());
            }
        }
        Ok(())
    }
}

/// The parts of the status that the roster and its warnings depend on.
#[derive(PartialEq)]
struct RingSummary {
    checkpoint: u64,
    owners: Vec<OwnerSummary>,
    ranges: Vec<(AddressRange, PeerName)>,
}

#[derive(PartialEq)]
struct OwnerSummary {
    peer: PeerName,
    is_reachable: bool,
    is_outside: bool,
}

fn ring_summary(status: &Status) -> Option<RingSummary> {
    let ipam = status.ipam.as_ref()?;
    let owners = ipam.shares.iter().map(|share| OwnerSummary {
        peer: share.peer,
        is_reachable: share.reachable,
        is_outside: share.outside,
    });
    Some(RingSummary {
        checkpoint: ipam.checkpoint_number,
        owners: owners.collect(),
        ranges: ipam.entries.iter().map(|entry| (entry.span, entry.owner)).collect(),
    })
}
