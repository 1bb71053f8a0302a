//! Removes peers that are gone for good, and detects the removal of this one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures_util::future::join_all;
use tokio::time::sleep_until;
use weave_ipam::{Answer, Request};
use weave_proto::PeerName;
use weave_proto::local::status::{RemovalState, Status};

use super::context::AgentContext;
use super::reclaim::{GonePeers, ReclaimInputs};
use super::{Cluster, nodes};

impl Cluster {
    /// Requests the removal of peers that are gone for good.
    pub(super) async fn reclaim_gone_peers(&self, context: &AgentContext) {
        let (mut cache, mut status) = (self.nodes.clone(), context.status.clone());
        let mut gone_peers = GonePeers::new(self.reclaim_after);
        loop {
            let owners = owners(&status.borrow_and_update());
            let registered = cache.borrow_and_update().current().map(nodes::registered);
            let inputs =
                ReclaimInputs { own_name: self.name, owners: &owners, registered: registered.as_ref() };
            // The removal of one peer may need that of the others.
            join_all(
                gone_peers.update(inputs, Instant::now()).into_iter().map(|peer| self.remove(context, peer)),
            )
            .await;
            let deadline = gone_peers.deadline(inputs);
            tokio::select! {
                changed = cache.changed() => if changed.is_err() { return },
                changed = status.wait_for(|status| self::owners(status) != owners) => {
                    if changed.is_err() { return }
                }
                () = sleep_until_some(deadline) => {}
            }
        }
    }

    async fn remove(&self, context: &AgentContext, peer: PeerName) {
        let unseen_seconds = self.reclaim_after.as_secs();
        tracing::info!(target: "weave_ipam", %peer, unseen_seconds, "removing a peer that no Node names");
        match context.event_loop.request(Request::RemovePeer { peer }).await {
            Ok(Answer::Removed { heir, addresses }) => {
                tracing::info!(target: "weave_ipam", %peer, %heir, own_addresses = addresses, "removed a peer");
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(target: "weave_ipam", %error, %peer, "cannot remove a peer yet; trying again later");
            }
        }
    }

    /// Returns when the other peers have removed this one, after reporting which pods lose their addresses.
    pub(super) async fn wait_for_own_removal(&self, context: &AgentContext) {
        let mut status = context.status.clone();
        if status.wait_for(|status| is_removed(status)).await.is_err() {
            return std::future::pending().await;
        }
        let pods = lost_pods(&status.borrow());
        self.report_removal(&removal_message(self.name, &pods)).await;
    }
}

fn removal_message(name: PeerName, pods: &BTreeSet<String>) -> String {
    let pods: Vec<_> = pods.iter().map(String::as_str).collect();
    let lost = if pods.is_empty() {
        "no pod of this Node had an address".to_owned()
    } else {
        format!("these pods have no network until they are deleted: {}", pods.join(", "))
    };
    format!(
        "the other peers removed this Node's peer {name} while it was away, and own its addresses now; the agent joins \
         again as a new peer; {lost}"
    )
}

/// Returns the pods of this Node that have an address.
fn lost_pods(status: &Status) -> BTreeSet<String> {
    let allocations = status.ipam.iter().flat_map(|ipam| ipam.lost.iter().chain(&ipam.allocations));
    allocations.filter_map(|allocation| allocation.pod.clone()).collect()
}

/// Returns true if the owners of addresses have removed this peer.
fn is_removed(status: &Status) -> bool {
    let mut removed = status.ipam.iter().flat_map(|ipam| &ipam.removed);
    removed.any(|removed| removed.peer == status.name && removed.state == RemovalState::Acknowledged)
}

/// Returns the owners of addresses, and whether each is reachable.
fn owners(status: &Status) -> BTreeMap<PeerName, bool> {
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    shares.filter(|share| share.addresses > 0).map(|share| (share.peer, share.reachable)).collect()
}

async fn sleep_until_some(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}
