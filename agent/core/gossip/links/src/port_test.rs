//! Finds out whether a neighbour can be dialled, or a firewall lets in only the packets of its link.
//!
//! The request leaves from a new port, and has a QUIC version that is reserved for this purpose (RFC 9000,
//! section 6.3). Every agent answers with the list of its versions, and keeps no state.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use weave_proto::Backoff;
use weave_topology::{LinkId, PortState};

use super::endpoint;
use super::event::PeerEvent;

/// A long header: the flags and the version. The zeros that follow mean empty connection IDs.
const HEADER: [u8; 5] = [0xc0, 0x1a, 0x2a, 0x3a, 0x4a];
/// QUIC ignores shorter first packets.
const REQUEST_LEN: usize = 1200;
/// The requests of one test. They last longer than a stalled peer keeps its link.
const REQUESTS: u32 = 5;
const REQUEST_INTERVAL: Duration = Duration::from_millis(700);
/// Delays between the tests of a closed port. All tests of a day take less than 60 kB.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(600), Duration::from_secs(6 * 3600));

/// Tests the port and reports each result, until it is open.
pub(super) async fn run(link: LinkId, listen: SocketAddr, to: SocketAddr, events: &mpsc::Sender<PeerEvent>) {
    let mut delays = RETRY_DELAYS;
    loop {
        match test_once(listen, to).await {
            Ok(state) => {
                let sent = events.send(PeerEvent::PortTested { link, state }).await;
                if sent.is_err() || state == PortState::Open {
                    return;
                }
            }
            Err(error) => tracing::debug!(%to, %error, "cannot test the port of a peer"),
        }
        sleep(delays.next_delay()).await;
    }
}

async fn test_once(listen: SocketAddr, to: SocketAddr) -> io::Result<PortState> {
    let to = endpoint::dialable(listen, to).map_err(io::Error::other)?;
    // The socket is not connected, so a firewall that rejects looks like one that drops.
    let socket = UdpSocket::bind((listen.ip(), 0)).await?;
    let mut request = HEADER.to_vec();
    request.resize(REQUEST_LEN, 0);
    let mut answer = [0; 1];

    for _ in 0..REQUESTS {
        socket.send_to(&request, to).await?;
        let deadline = Instant::now() + REQUEST_INTERVAL;
        while let Ok(received) = timeout_at(deadline, socket.recv_from(&mut answer)).await {
            let (_, from) = received?;
            if from == to {
                return Ok(PortState::Open);
            }
        }
    }
    Ok(PortState::Closed)
}
