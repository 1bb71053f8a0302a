//! Asks peers to confirm this node's listing, so that a reused address need no longer be withheld from them. Also gives that
//! confirmation to others.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::sleep;
use weave_container_records::{HistoryTime, Input, Records};
use weave_control_plane::ControlPlane;
use weave_event_loop::EventLoopHandle;
use weave_os::sync::lock;
use weave_proto::PeerName;
use weave_proto::containers::ListingVersion;
use weave_proto::local::control::FailureCode;
use weave_proto::peer::Query;
use weave_reporting::notes::{Notes, ProblemKind};

use super::registry::Identities;
use super::updates::{ContainerUpdates, UpdateError};

/// How long a peer has to get the listing and to apply it.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The time until a peer that has failed is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The time in which an agent of 0.7.0 gets and applies a listing, if its links work. It cannot confirm that.
const OLD_PEER_DELAY: Duration = Duration::from_millis(250);
/// The most peers that are asked at once.
const MAX_OPEN: usize = 64;

/// The open questions.
pub(super) struct Confirmations {
    event_loop: EventLoopHandle,
    /// Each ends with the time that its peer has confirmed, or with `None`.
    open: FuturesUnordered<BoxFuture<'static, (PeerName, Option<HistoryTime>)>>,
    asked: BTreeSet<PeerName>,
    /// The peers whose last question has failed.
    failed: BTreeSet<PeerName>,
}

impl Confirmations {
    pub(super) fn new(event_loop: EventLoopHandle) -> Self {
        Self { event_loop, open: FuturesUnordered::new(), asked: BTreeSet::new(), failed: BTreeSet::new() }
    }

    /// Asks the peers that need it, and warns of those that do not answer. The control plane must have the present listing.
    pub(super) fn update(&mut self, identities: &Identities, notes: &Notes) {
        let records = lock(&identities.records);
        let (unaware, time) = (records.unaware_peers(), records.time());
        let table = identities.table.borrow();
        self.failed.retain(|peer| unaware.contains(peer));
        let mut silent = self.failed.clone();
        for peer in unaware {
            if table.unreachable().contains_key(&peer) {
                silent.insert(peer);
            } else if self.open.len() < MAX_OPEN && self.asked.insert(peer) {
                let question = ask(self.event_loop.clone(), peer);
                self.open
                    .push(question.map(move |is_confirmed| (peer, is_confirmed.then_some(time))).boxed());
            }
        }
        notes.set(ProblemKind::ReusedAddresses, Records::withheld_warning(&table, &silent));
    }

    /// Returns when a question has ended, and passes its result to the records. May be cancelled.
    pub(super) async fn wait(&mut self, identities: &Identities) {
        let Some((peer, time)) = self.open.next().await else { return std::future::pending().await };
        self.asked.remove(&peer);
        match time {
            Some(time) => lock(&identities.records).handle(Input::Confirmed(peer, time)),
            None => _ = self.failed.insert(peer),
        }
    }
}

async fn ask(event_loop: EventLoopHandle, peer: PeerName) -> bool {
    let Ok(Some(version)) = event_loop.read(ControlPlane::own_containers_version).await else { return false };
    let Err(failure) = event_loop.ask(peer, &Query::ListingInForce(version), TIMEOUT).await else {
        return true;
    };
    let is_old = failure.code == FailureCode::Unsupported;
    sleep(if is_old { OLD_PEER_DELAY } else { RETRY_INTERVAL }).await;
    is_old
}

/// Returns when this node's rules are based on a listing of `peer`, or on a later one.
///
/// # Errors
/// Returns an error if the kernel refuses the rules.
pub async fn confirm_listing(
    identities: &Identities,
    policies: &ContainerUpdates,
    peer: PeerName,
    version: ListingVersion,
) -> Result<(), UpdateError> {
    let mut table = identities.table();
    let arrived =
        table.wait_for(|table| table.peers().get(&peer).is_some_and(|peer| peer.version >= Some(version)));
    drop(arrived.await.map_err(|_| UpdateError::Stopping)?);
    policies.update().await
}
