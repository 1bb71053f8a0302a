//! Restores pods whose attachments are missing because the agent's state was deleted.
//!
//! After such a deletion the agent starts as a new peer. The ring still assigns the pods' addresses to the
//! former peer, and an address must never have two owners. So the pods are first stored as containers with
//! lost addresses. They have no network, and `weave status` names them with the remedy.
//!
//! Then this peer requests the removal of the former one, as `weave rmpeer` does. Most other owners must
//! agree, and they do so only if they cannot reach it. The removal gives the former peer's addresses to this
//! one, and the pods get their network back.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use weave_cni_server::attachments::AttachmentFiles;
use weave_cni_server::running_pods::{former_peer, running_pods};
use weave_control_plane::StoreOp;
use weave_event_loop::{EventLoopError, EventLoopHandle};
use weave_ipam::{Allocation, Request, RequestError};
use weave_proto::{Cidr, PeerName};
use weave_status::{StatusReceiver, StatusSnapshot};
use weave_store::{Loaded, Store};

/// Time between two requests for the removal. Other peers may consider the former peer alive for some
/// seconds.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// No ADD has this generation. It marks containers that get their address back if this peer comes to own it.
const RESTORED_GENERATION: u64 = 0;

/// Returns the peer that this node was before, if the kernel knows another one than the loaded state.
pub fn replaced_peer(loaded: &Loaded) -> Result<Option<PeerName>> {
    let former = former_peer().context("cannot determine which peer this node was before")?;
    Ok(former.filter(|former| *former != loaded.identity.name()))
}

/// Saves the pods that only the kernel knows, and adds those in `range` to the loaded state. Returns the peer
/// that this node was before, if some of them have its addresses.
pub fn restore(data_dir: &Path, range: Cidr, store: &Store, loaded: &mut Loaded) -> Result<Option<PeerName>> {
    let files = AttachmentFiles::new(data_dir);
    let stored = loaded.ipam.allocations.iter().chain(&loaded.ipam.lost).map(|allocation| &allocation.key);
    let in_files = files.list().into_iter().filter(|attachment| !attachment.is_only_description());
    let known: BTreeSet<_> =
        stored.cloned().chain(in_files.map(|attachment| attachment.key.clone())).collect();

    let mut found = running_pods().context("cannot look for running pods")?;
    found.retain(|pod| !known.contains(&pod.key));

    let mut lost = Vec::new();
    for pod in found {
        let key = pod.key.clone();
        let address = pod.address;
        tracing::warn!(container = %key, %address, "running pod is missing in the agent's state; was the data directory deleted?");
        if range.contains(address) {
            lost.push(Allocation { key, address, port: Some(pod.port()), generation: RESTORED_GENERATION });
        } else {
            // Another IPAM plugin gave the address, and still knows that it is in use.
            files.put(&pod.into_external_attachment())?;
        }
    }
    if lost.is_empty() {
        return Ok(None);
    }

    let save = |allocation: &Allocation| StoreOp::Ipam(weave_ipam::StoreOp::PutLost(allocation.clone()));
    store.commit(lost.iter().map(save).collect())?;
    loaded.ipam.lost.extend(lost);
    replaced_peer(loaded)
}

/// Requests the removal of the former peer, so that this one gets its addresses. Returns when that is
/// decided, or cannot be.
pub async fn take_over_addresses(former: PeerName, event_loop: EventLoopHandle, mut status: StatusReceiver) {
    let has_ring = |status: &StatusSnapshot| status.ipam.as_ref().is_some_and(|ipam| ipam.universe.is_some());
    let is_stopping = status.wait_for(has_ring).await.is_err();
    if is_stopping {
        return;
    }
    loop {
        match event_loop.request(Request::RemovePeer { peer: former }).await {
            Ok(_) => return tracing::info!(%former, "removed the former peer of this node"),
            Err(EventLoopError::Refused(RequestError::StillAlive(_) | RequestError::TimedOut { .. })) => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(EventLoopError::Stopping | EventLoopError::Refused(RequestError::OwnsNothing(_))) => return,
            Err(error) => {
                return tracing::warn!(%former, %error, "cannot remove the former peer of this node yet");
            }
        }
    }
}
