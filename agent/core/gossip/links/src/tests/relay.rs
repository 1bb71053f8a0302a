//! A UDP relay between two peers that a test can block. It is the narrowest path that QUIC allows.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::UdpSocket;
use weave_os::task::{self, Task};

/// The longest datagram that the relay forwards (RFC 9000, section 14).
const MAX_DATAGRAM: usize = 1200;

pub(super) struct Relay {
    addr: SocketAddr,
    blocked: Arc<AtomicBool>,
    _task: Task,
}

impl Relay {
    /// Starts a relay to `target` for one client.
    pub(super) async fn start(target: SocketAddr) -> Self {
        let client_side = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let target_side = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let addr = client_side.local_addr().unwrap();
        let blocked = Arc::new(AtomicBool::new(false));
        let task = task::spawn("relay", forward(client_side, target_side, target, Arc::clone(&blocked)));
        Self { addr, blocked, _task: task }
    }

    pub(super) fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub(super) fn block(&self) {
        self.blocked.store(true, Ordering::SeqCst);
    }

    pub(super) fn unblock(&self) {
        self.blocked.store(false, Ordering::SeqCst);
    }
}

async fn forward(
    client_side: UdpSocket,
    target_side: UdpSocket,
    target: SocketAddr,
    blocked: Arc<AtomicBool>,
) {
    let (mut up, mut down) = ([0; 65_536], [0; 65_536]);
    let mut client = None;
    let passes = |len| len <= MAX_DATAGRAM && !blocked.load(Ordering::SeqCst);
    loop {
        tokio::select! {
            Ok((len, from)) = client_side.recv_from(&mut up) => {
                client = Some(from);
                if passes(len) {
                    target_side.send_to(&up[..len], target).await.unwrap();
                }
            }
            Ok((len, _)) = target_side.recv_from(&mut down) => {
                if let Some(client) = client.filter(|_| passes(len)) {
                    client_side.send_to(&down[..len], client).await.unwrap();
                }
            }
        }
    }
}
