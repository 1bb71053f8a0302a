//! Finds nodes that still run while their agent is unreachable, so that DNS keeps their names.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use weave_control_plane::NodeSnapshot;
use weave_diagnose::check::ping::{Pinger, SMALL, TestPacket};
use weave_dns::Server;
use weave_os::task::TaskGroup;
use weave_proto::PeerName;
use weave_proto::containers::ContainerTable;

/// The pause between two rounds of pings. Names outlast several rounds without a reply.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The most nodes that are pinged at once. Each needs a socket.
const MAX_PINGS: usize = 64;
/// Each ping has its own socket and random content, so all can have the same number.
const PACKET_NUMBER: usize = 0;

/// Pings the nodes of unreachable peers whose names the DNS server still serves, and reports each reply to
/// that server. A node's kernel replies even without an agent, so a reply shows that its containers can be
/// reached. Returns when the event loop has ended.
pub async fn ping_lost_nodes(
    server: Arc<Server>,
    mut table: watch::Receiver<ContainerTable>,
    snapshots: watch::Receiver<Option<NodeSnapshot>>,
) {
    loop {
        let lost = server.doubtful_peers();
        if lost.is_empty() {
            let has_ended = table.changed().await.is_err();
            if has_ended {
                return;
            }
        } else {
            ping_round(&server, &snapshots, lost).await;
        }
        tokio::time::sleep(PING_INTERVAL).await;
    }
}

/// Pings the node of each peer once, and reports the replies to `server`.
async fn ping_round(
    server: &Arc<Server>,
    snapshots: &watch::Receiver<Option<NodeSnapshot>>,
    peers: Vec<PeerName>,
) {
    let mut pings = TaskGroup::new("ping for DNS names");
    for peer in peers {
        if pings.len() >= MAX_PINGS {
            pings.next().await;
        }
        let Some(pinger) = open_pinger(snapshots, peer) else { continue };
        let server = Arc::clone(server);
        pings.spawn(async move {
            let has_replied = pinger.ping(&TestPacket::random(), PACKET_NUMBER, SMALL).await;
            if has_replied {
                server.handle_ping_reply(peer);
            }
        });
    }
    while pings.next().await.is_some() {}
}

/// Returns a pinger for a peer's node. `None` if no ping can reach it, or if the socket cannot be opened.
fn open_pinger(snapshots: &watch::Receiver<Option<NodeSnapshot>>, peer: PeerName) -> Option<Pinger> {
    let snapshot = snapshots.borrow();
    let NodeSnapshot { address, table, .. } = snapshot.as_ref()?;
    // An encrypted path needs the agent.
    let route = table.route(peer).filter(|route| !route.path.is_encrypted())?;
    match Pinger::open((*address)?, route.overlay) {
        Ok(pinger) => Some(pinger),
        Err(error) => {
            tracing::debug!(%peer, %error, "cannot open a socket to ping an unreachable peer's node");
            None
        }
    }
}
