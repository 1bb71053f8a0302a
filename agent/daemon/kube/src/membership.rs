//! Registers this peer at its Node, and decides whether it may give out addresses.
//!
//! A Node names a *member* if its annotations have both the peer and the universe ([`super::nodes`]). An
//! agent that has a ring but is not named may have been removed by the other peers while it was away. Or its
//! node was reset and has joined another cluster. So it refuses new addresses until two things confirm its
//! membership:
//!
//! 1. The ConfigMap has the first split that the agent's ring comes from ([`super::universe`]).
//! 2. Another owner of addresses is connected, and has had time to report a removal.
//!
//! Only then does the agent write its universe into its Node, so that a restart does not end the wait.
//!
//! The *ring* is the stored table that says which peer owns which addresses. The *first split* is its initial
//! content, and the *universe* is an ID that is derived from that split.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use tokio::sync::watch::error::RecvError;
use tokio::time::sleep;
use weave_cni_server::running_pods::running_pods;
use weave_controllers::attachment::standing::Membership;
use weave_kernel::KernelError;
use weave_proto::local::status::Status;
use weave_reporting::notes::ProblemKind;

use super::api::ApiBackoff;
use super::context::AgentContext;
use super::universe::{self, Decision};
use super::{Cluster, PATCH_INTERVAL, api, nodes};

/// Time that a newly connected peer has to report the removal of this one. It needs a few round trips.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);
/// Interval between two reads of a ConfigMap that does not name this agent's first split.
const FIRST_SPLIT_INTERVAL: Duration = Duration::from_secs(2);

/// The other peers have removed this one, or it belongs to another cluster. So the agent must join again as a
/// new peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemovedForGood;

/// Where the first split in this agent's store comes from.
#[derive(PartialEq, Eq)]
enum FirstSplit {
    OfThisCluster,
    OfAnotherCluster,
}

/// The annotations of the own Node that follow from the status.
#[derive(PartialEq, Eq)]
struct Registration {
    universe: Option<String>,
    /// The node's address in the pod network.
    address: Option<IpAddr>,
}

impl Registration {
    fn from_status(status: &Status) -> Self {
        let universe = status.ipam.as_ref().and_then(|ipam| ipam.universe);
        Self { universe: universe.map(nodes::universe_name), address: status.node.address }
    }
}

/// Sets the membership, which decides about addresses for new pods, and shows the reason for a refusal in the
/// status.
fn set_membership(context: &AgentContext, membership: Membership) {
    context.membership.send_replace(membership);
    context.notes.set(ProblemKind::Membership, membership.refusal().map(str::to_owned));
}

impl Cluster {
    /// Keeps the annotations of this Node correct: the peer, its key, its universe if it is a member, and its
    /// address in the pod network.
    pub(super) async fn sync_registration(&self, context: &AgentContext) {
        // This comes before any write. Otherwise the check would find the agent's own annotations, and always
        // pass.
        self.check_first_list(context).await;
        let mut cache = self.nodes.clone();
        let mut status = context.status.clone();
        let mut membership = context.membership.subscribe();
        let mut backoff = ApiBackoff::default();
        loop {
            let known = Registration::from_status(&status.borrow_and_update());
            let is_member = membership.borrow_and_update().is_confirmed();
            let universe = if is_member { known.universe.as_deref() } else { None };

            let patch = self
                .own_node(&cache.borrow_and_update())
                .and_then(|node| nodes::registration_patch(node, self.key, universe, known.address));
            if let Some(patch) = patch {
                if let Err(error) = self.patch_node(&patch).await {
                    tracing::debug!(%error, "cannot register this peer at its Node");
                    sleep(error.retry_delay(&mut backoff)).await;
                    continue;
                }
                sleep(PATCH_INTERVAL).await;
            }

            tokio::select! {
                changed = cache.changed() => if changed.is_err() { return },
                changed = membership.changed() => if changed.is_err() { return },
                changed = status.wait_for(|status| Registration::from_status(status) != known) => {
                    if changed.is_err() { return }
                }
            }
        }
    }

    /// Waits for the first list of Nodes, and suspends the membership unless the own Node names this peer as
    /// a member. The agent has already asked at its start, but assumes that it is a member if the API server
    /// does not answer then.
    async fn check_first_list(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        let Ok(listed) = cache.wait_for(|cache| cache.current().is_some()).await else { return };
        let is_named = self.own_node(&listed).is_some_and(|node| node.names_member(self.name));
        if self.has_ring && !is_named && context.membership.borrow().is_confirmed() {
            set_membership(context, Membership::Unregistered);
        }
    }

    /// Confirms the membership whenever it is suspended, until the store proves to be from another cluster.
    /// Returns an error if the agent stops.
    pub(super) async fn maintain_membership(
        &self,
        context: &AgentContext,
    ) -> Result<RemovedForGood, RecvError> {
        let mut membership = context.membership.subscribe();
        loop {
            membership.wait_for(|membership| !membership.is_confirmed()).await?;
            set_membership(context, Membership::Unregistered);
            if self.wait_for_first_split(context).await == FirstSplit::OfAnotherCluster {
                tracing::warn!("the store belongs to another cluster");
                return Ok(RemovedForGood);
            }

            // The check above may have set `OtherCluster` while it waited.
            set_membership(context, Membership::Unregistered);
            // Another owner knows of a removal. The API is not trusted for this, because a stolen token can
            // change it.
            context.status.clone().wait_for(|status| reaches_an_owner(status)).await?;
            sleep(REMOVAL_DELAY).await;
            set_membership(context, Membership::Confirmed);
        }
    }

    /// Waits until the ConfigMap has a first split, and compares it with this agent's. If they differ, also
    /// waits until the node has no pods, and shows that wait in the status.
    async fn wait_for_first_split(&self, context: &AgentContext) -> FirstSplit {
        let Some(founding) = context.founding.clone() else { return FirstSplit::OfThisCluster };
        let own = Decision::new(self.range, founding);
        loop {
            if let Some(decision) = self.fetch_decision().await {
                if decision == own {
                    return FirstSplit::OfThisCluster;
                }
                match has_pods() {
                    Ok(false) => return FirstSplit::OfAnotherCluster,
                    Ok(true) => set_membership(context, Membership::OtherCluster),
                    Err(error) => {
                        let note = format!(
                            "this node's addresses come from another cluster, and the search for its pods fails: {error}"
                        );
                        context.notes.set(ProblemKind::Membership, Some(note));
                    }
                }
            }
            sleep(FIRST_SPLIT_INTERVAL).await;
        }
    }

    /// Returns the first split in the ConfigMap, if it can be read. Other tasks report an object that is
    /// missing or malformed, and an API server that does not answer.
    async fn fetch_decision(&self) -> Option<Decision> {
        let objects = self.objects::<ConfigMap>();
        let object = match api::request("read the ConfigMap", objects.get_opt(universe::NAME)).await {
            Ok(object) => object?,
            Err(error) => {
                tracing::debug!(%error, "cannot fetch the first split");
                return None;
            }
        };
        Decision::read_any(&object).unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot use the first split");
            None
        })
    }
}

/// Returns whether the kernel has the device of a pod. The store may still list pods that have ended.
pub fn has_pods() -> Result<bool, KernelError> {
    Ok(!running_pods()?.is_empty())
}

/// Returns true if another owner of addresses is connected, or if there is no other owner. Machines outside
/// the cluster do not count, because they may be offline for long and miss a removal.
fn reaches_an_owner(status: &Status) -> bool {
    let Some(ipam) = &status.ipam else { return false };
    let mut others = ipam
        .shares
        .iter()
        .filter(|share| share.peer != status.name && share.addresses > 0 && !share.outside)
        .peekable();
    others.peek().is_none() || others.any(|share| share.reachable)
}
