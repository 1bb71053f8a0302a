//! Explains why the replies from a network of `--no-masquerade` are dropped.
//!
//! Such a network often has one route to the pod CIDR, through one node. Unless it is the exit node of a route, that
//! node drops the replies to the pods of other nodes. If it is a gateway, these nodes drop them instead.

use std::time::{Duration, Instant};

use weave_node::firewall::DropReason;
use weave_proto::Cidr;
use weave_proto::local::status::Status;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_status::StatusReceiver;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter series of drops are normal when a range moves between peers.
const MIN_DROPS_TIME: Duration = Duration::from_secs(5);
/// The drops have ended if there is none for this time.
const DROPS_PAUSE: Duration = Duration::from_secs(60);
/// The reason for which the encrypted tunnels count such packets.
const FOREIGN_SOURCE: &str = "foreign source";

/// Keeps the warning up to date. `networks` are those of `--no-masquerade`. Never returns.
pub async fn watch(networks: Vec<Cidr>, status: StatusReceiver, notes: Notes) {
    let networks = Vec::from_iter(networks.iter().map(Cidr::to_string)).join(", ");
    let warning = format!(
        "packets from outside addresses to pods are dropped, as happens if a network of --no-masquerade ({networks}) \
         replies through another node than the pod's: make that node the network's exit node (`weave route add NETWORK \
         --via NODE`, or the chart's value `routes`), or give the network a route to each node's own pods"
    );
    let mut last_count = 0;
    let mut series: Option<(Instant, Instant)> = None;
    loop {
        weave_os::tick::sleep(CHECK_INTERVAL).await;
        let now = Instant::now();
        let count = dropped(&status.borrow());
        series = series.filter(|(_, latest)| now < *latest + DROPS_PAUSE);
        if count > std::mem::replace(&mut last_count, count) {
            series = Some((series.map_or(now, |(first, _)| first), now));
        }
        let is_lasting = series.is_some_and(|(first, latest)| latest >= first + MIN_DROPS_TIME);
        notes.set(ProblemKind::LostReplies, is_lasting.then(|| warning.clone()));
    }
}

fn dropped(status: &Status) -> u64 {
    let by_firewall =
        [DropReason::NoGateway, DropReason::ForgedSource].map(|reason| status.node.drops.get(reason.name()));
    let encrypted = status.tunnels.as_ref().and_then(|tunnels| tunnels.drops.get(FOREIGN_SOURCE));
    by_firewall.into_iter().chain([encrypted]).flatten().sum()
}
