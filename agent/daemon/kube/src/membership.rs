//! Decides whether this peer is a member of its mesh, and so may give out addresses.
//!
//! A Node names a *member* if its annotations have both the peer and the universe ([`super::nodes`]). An
//! agent that has a ring but is not named may have been removed by the other peers while it was away. Or its
//! node was reset and has joined another cluster. So it refuses new addresses until two things confirm its
//! membership:
//!
//! 1. The ConfigMap has the first split that the agent's ring comes from ([`super::universe`]).
//! 2. Another owner of addresses is connected, and has had time to report a removal.
//!
//! Only then does [`super::registration`] write the universe into the Node, so that a restart does not end
//! the wait.
//!
//! The *ring* is the stored table that says which peer owns which addresses. The *first split* is its initial
//! content, and the *universe* is an ID that is derived from that split.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use tokio::sync::watch::error::RecvError;
use tokio::time::sleep;
use weave_cni_server::running_pods::running_pods;
use weave_controllers::attachment::standing::Membership;
use weave_kernel::KernelError;
use weave_proto::local::status::Status;
use weave_reporting::notes::ProblemKind;

use super::context::AgentContext;
use super::universe::{self, Decision};
use super::{Cluster, api};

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

/// Sets the membership, which decides about addresses for new pods, and shows the reason for a refusal in the
/// status.
fn publish_membership(context: &AgentContext, membership: Membership) {
    context.membership.send_replace(membership);
    context.notes.set(ProblemKind::Membership, membership.refusal().map(str::to_owned));
}

impl Cluster {
    /// Waits for the first list of Nodes, and suspends the membership unless the own Node names this peer as
    /// a member. The agent has already asked at its start, but assumes that it is a member if the API server
    /// does not answer then.
    pub(super) async fn suspend_unless_registered(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        let Ok(listed) = cache.wait_for(|cache| cache.current().is_some()).await else { return };
        let is_named = self.own_node(&listed).is_some_and(|node| node.names_member(self.name));
        if self.has_ring && !is_named && context.membership.borrow().is_confirmed() {
            publish_membership(context, Membership::Unregistered);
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
            publish_membership(context, Membership::Unregistered);
            if self.wait_for_first_split(context).await == FirstSplit::OfAnotherCluster {
                tracing::warn!("the store belongs to another cluster");
                return Ok(RemovedForGood);
            }

            // The check above may have set `OtherCluster` while it waited.
            publish_membership(context, Membership::Unregistered);
            // Another owner knows of a removal. The API is not trusted for this, because a stolen token can
            // change it.
            context.status.clone().wait_for(|status| reaches_an_owner(status)).await?;
            sleep(REMOVAL_DELAY).await;
            publish_membership(context, Membership::Confirmed);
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
                    Ok(true) => publish_membership(context, Membership::OtherCluster),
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
    let mut has_other_owner = false;
    for share in &ipam.shares {
        if share.peer == status.name || share.addresses == 0 || share.outside {
            continue;
        }
        if share.reachable {
            return true;
        }
        has_other_owner = true;
    }
    !has_other_owner
}
