//! Serves queries by UDP: on one shared socket, and on a socket of its own for each busy client.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::time::timeout;
use weave_os::task::TaskGroup;

use super::sockets::bind_for_client;
use super::{Decision, Server, back_off};
use crate::client::Transport;
use crate::message::{encode, parse_query};
use crate::shares::MAX_QUERIES;
use crate::zone::MAX_UDP_ANSWER;

/// A client with so many queries in one [`RATE_INTERVAL`](crate::shares::RATE_INTERVAL) gets its own UDP
/// socket. A socket's buffer holds about 250.
const BUSY_QUERIES: usize = 32;
/// The most sockets of busy clients. With those of forwarded queries and TCP connections, the server uses at
/// most half of a process's usual 1,024 file descriptors.
const MAX_CLIENT_SOCKETS: usize = 128;
/// The socket of a busy client is closed after so long without a query. By then, all forwarded queries have
/// ended.
const CLIENT_SOCKET_TIMEOUT: Duration = Duration::from_secs(10);

impl Server {
    /// Serves the socket that all clients share.
    pub(super) async fn serve_udp(self: &Arc<Self>, socket: UdpSocket) {
        let mut endpoint = UdpEndpoint::new(socket);
        let mut tasks = TaskGroup::new("busy DNS client");
        let mut busy = BTreeSet::new();
        loop {
            let (bytes, client) = tokio::select! {
                Some(client) = tasks.next() => {
                    busy.remove(&client);
                    continue;
                }
                received = endpoint.receive() => received,
            };
            if !self.is_client(client) {
                continue;
            }

            let count = self.rates.add_query(client.ip(), Instant::now());
            // Give a busy client its own socket. If that fails, the client keeps using the shared one. The
            // next attempt follows after as many queries again.
            if count.is_multiple_of(BUSY_QUERIES)
                && busy.len() < MAX_CLIENT_SOCKETS
                && !busy.contains(&client.ip())
            {
                match bind_for_client(&endpoint.socket, client.ip()) {
                    Ok(socket) => {
                        busy.insert(client.ip());
                        tasks
                            .spawn(Arc::clone(self).serve_busy_client(UdpEndpoint::new(socket), client.ip()));
                    }
                    Err(error) => tracing::debug!(%client, %error, "cannot open a socket for a busy client"),
                }
            }
            // Queries above the limit are dropped, because a pause on this socket would delay all clients.
            if count <= MAX_QUERIES {
                self.serve_datagram(&mut endpoint, bytes, client).await;
            }
        }
    }

    /// Serves the socket of one client until it is idle. Returns that client.
    async fn serve_busy_client(self: Arc<Self>, mut endpoint: UdpEndpoint, client: IpAddr) -> IpAddr {
        while let Ok((bytes, sender)) = timeout(CLIENT_SOCKET_TIMEOUT, endpoint.receive()).await {
            // Queries of others may have arrived before the socket was connected.
            if self.is_client(sender) {
                self.throttle(sender.ip()).await;
                self.serve_datagram(&mut endpoint, bytes, sender).await;
            }
        }
        client
    }

    async fn serve_datagram(
        self: &Arc<Self>,
        endpoint: &mut UdpEndpoint,
        bytes: Vec<u8>,
        client: SocketAddr,
    ) {
        let Some(request) = parse_query(&bytes) else { return };
        match self.answer_or_reserve(&request, client.ip()) {
            Decision::Answer(answer) => {
                send(&endpoint.socket, &encode(&answer, &request, Transport::Udp), client).await
            }
            Decision::Later(slot) => {
                let server = Arc::clone(self);
                let socket = Arc::clone(&endpoint.socket);
                endpoint.forwarded.spawn(async move {
                    let answer = server.answer_later(&request, &bytes, client.ip(), Transport::Udp).await;
                    drop(slot);
                    send(&socket, &answer, client).await;
                });
            }
        }
    }
}

/// A UDP socket, and its queries that wait for a resolver.
struct UdpEndpoint {
    socket: Arc<UdpSocket>,
    forwarded: TaskGroup<()>,
}

impl UdpEndpoint {
    fn new(socket: UdpSocket) -> Self {
        Self { socket: Arc::new(socket), forwarded: TaskGroup::new("DNS query") }
    }

    /// Returns the next datagram and its sender. Cancellation loses none.
    async fn receive(&mut self) -> (Vec<u8>, SocketAddr) {
        // The server announces this size by EDNS, so it also limits the queries.
        let mut buffer = [0; MAX_UDP_ANSWER as usize];
        loop {
            tokio::select! {
                Some(()) = self.forwarded.next() => {}
                received = self.socket.recv_from(&mut buffer) => match received {
                    Ok((len, sender)) => return (buffer[..len].to_vec(), sender),
                    // The client has not waited for an earlier answer.
                    Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                    Err(error) => back_off(error).await,
                },
            }
        }
    }
}

/// Sends an answer. The client repeats a query whose answer is lost.
async fn send(socket: &UdpSocket, answer: &[u8], client: SocketAddr) {
    let mut sent = socket.send_to(answer, client).await;
    // A connected socket fails once after an ICMP error about an earlier answer. The error number depends on
    // the ICMP code, so any error is retried.
    if sent.is_err() {
        sent = socket.send_to(answer, client).await;
    }
    if let Err(error) = sent {
        tracing::trace!(%client, %error, "cannot send a DNS answer");
    }
}
