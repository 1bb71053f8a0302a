//! Stores the [`Roster`] of the machines outside the cluster in a ConfigMap, and warns if such a machine may
//! lose its addresses. The roster has their addresses, and a copy of the *ring*: the table that says which
//! peer owns which addresses.
//!
//! The manifest creates the ConfigMap empty, and it stays so until a machine joins. Each agent that knows
//! more than the ConfigMap writes it, unless another agent has been faster. An agent removes no peer before
//! it has merged the roster.

mod format;

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::watcher::Config;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weave_os::task;
use weave_proto::local::status::Status;
use weave_proto::{AddressRange, PeerName, codec};
use weave_reporting::notes::ProblemKind;
use weave_router::{Roster, RosterStep};
use weave_settings::advice::Deployment;

use super::Cluster;
use super::api::{self, ApiBackoff, ApiError, ApiErrorKind, random_delay};
use super::context::AgentContext;
use super::episode::Episode;
use super::nodes::{self, Node};
use super::object_sync::missing_object_warning;
use super::universe::some_of;
use super::watcher::{ObjectCache, run_watcher};

const NAME: &str = "weave-net-outside";

/// The agents write at random times within this interval per Node, because one write is enough.
const WRITE_JITTER_PER_NODE: Duration = Duration::from_millis(50);
/// How often the agent tries again while something is wrong.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter problem causes no warning. The ring, the roster and the Nodes arrive at different times.
const WARNING_DELAY: Duration = Duration::from_secs(15);

/// Why an agent does not write the roster.
#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error("this peer is no confirmed member")]
    NoMember,
    #[error("{}", missing_object_warning(NAME))]
    NoObject,
    #[error(transparent)]
    Encode(#[from] codec::EncodeError),
    #[error(transparent)]
    Api(#[from] ApiError),
}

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
            let problems = self.update().await;
            let is_lasting = failure.update(!problems.is_empty(), WARNING_DELAY);
            let warning = if is_lasting { Some(problems.join("; ")) } else { None };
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

    /// Merges the roster, and writes it if necessary. Returns what is wrong.
    async fn update(&mut self) -> Vec<String> {
        let object = RosterObject::from_cache(&self.objects.borrow_and_update());
        let listed = self.nodes.borrow_and_update().current().map(nodes::registered);
        let (Some(config_map), Some(registered)) = (object, listed) else {
            // Another task reports an API server that does not answer.
            self.set_has_roster(false);
            return Vec::new();
        };

        let mut problems =
            Vec::from_iter(unmarked_machines_warning(&self.context.status.borrow(), &registered));
        let node_count = registered.len();
        let stored = config_map.roster();
        // The event loop ends only with the agent.
        let Ok(step) = self.context.event_loop.sync_roster(stored, registered).await else { return problems };
        self.set_has_roster(step != RosterStep::Behind);

        match step {
            RosterStep::Keep => {}
            RosterStep::Behind => problems.push(behind_warning()),
            RosterStep::Write(roster) => {
                if let Err(reason) = self.save_after_jitter(config_map, &roster, node_count).await {
                    problems.push(unsaved_warning(&reason));
                }
            }
        }
        problems
    }

    fn set_has_roster(&self, has_roster: bool) {
        self.cluster.has_roster.send_if_modified(|had| std::mem::replace(had, has_roster) != has_roster);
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

fn behind_warning() -> String {
    format!(
        "the ConfigMap {NAME} has a ring that this agent cannot adopt, so it takes over no addresses of deleted \
         Nodes: connect it to the other Nodes; if all agents say this, delete the ConfigMap and apply {manifest} again",
        manifest = Deployment::of_this_node().manifest()
    )
}

fn unsaved_warning(reason: &SaveError) -> String {
    format!(
        "machines outside the cluster get no new addresses, and new Nodes may take their present ones: {reason}"
    )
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

/// Returns a warning if a machine would lose its addresses while it is offline.
fn unmarked_machines_warning(status: &Status, registered: &BTreeSet<PeerName>) -> Option<String> {
    let mut unmarked = BTreeSet::new();
    for share in &status.ipam.as_ref()?.shares {
        let is_known = share.outside || share.peer == status.name || registered.contains(&share.peer);
        // An unreachable one is probably the peer of a deleted Node.
        if share.reachable && !is_known {
            unmarked.insert(match &share.nickname {
                Some(nickname) => nickname.to_string(),
                None => share.peer.to_string(),
            });
        }
    }
    if unmarked.is_empty() {
        return None;
    }
    Some(format!(
        "no Node names the peer of {}, so it loses its addresses while it is offline: if it is a machine outside the \
         cluster, start its agent with --outside-cluster",
        some_of(&unmarked)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_proto::{Nickname, PeerUid};

    use super::*;

    fn peer(number: u8) -> PeerName {
        PeerName::from_bits([2, 0, 0, 0, 0, number])
    }

    #[test]
    fn unmarked_machine_causes_a_warning() {
        let warning = |reachable: bool, outside: bool| {
            let mut status = Status::starting(peer(1), Nickname::lossy("n1"), PeerUid(1));
            let shares = json!([{ "peer": peer(2), "nickname": "vm", "addresses": 1, "reachable": reachable, "outside": outside }]);
            let ipam = json!({
                "state": "", "ready": true, "range": "10.32.0.0/12", "shares": shares, "entries": [], "allocations": [],
                "lost": [], "quarantined": 0, "pending": [], "refused": [], "removed": [], "epoch": 0, "voters": [],
            });
            status.ipam = Some(serde_json::from_value(ipam).unwrap());
            unmarked_machines_warning(&status, &[peer(1)].into())
        };
        assert_eq!(warning(true, true), None);
        assert_eq!(warning(false, false), None, "a deleted Node");
        assert!(warning(true, false).unwrap().contains("no Node names the peer of vm"));
    }
}
