//! Serves queries by TCP, with one task per connection.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use weave_os::task::TaskGroup;

use super::{Decision, Server, back_off};
use crate::client::{Transport, read_message, write_message};
use crate::message::{encode, parse_query};
use crate::shares::Slot;

/// How long a TCP connection may take for one query and its answer, or stay silent.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

impl Server {
    /// Accepts the connections of clients that are within their quota. Never returns.
    pub(super) async fn serve_tcp(self: &Arc<Self>, listener: TcpListener) {
        let mut connections = TaskGroup::new("DNS connection");
        loop {
            tokio::select! {
                Some(()) = connections.next() => {}
                accepted = listener.accept() => match accepted {
                    Ok((stream, client)) if self.is_client(client) => {
                        if let Some(slot) = self.connections.take(client.ip()) {
                            connections.spawn(Arc::clone(self).serve_connection(stream, client.ip(), slot));
                        }
                    }
                    // Dropping the connection of another host closes it.
                    Ok(_) => {}
                    Err(error) => back_off(error).await,
                },
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream, client: IpAddr, slot: Slot) {
        loop {
            match timeout(TCP_TIMEOUT, self.serve_message(&mut stream, client)).await {
                Ok(Ok(())) if slot.is_within_quota() => {}
                // The quota has shrunk, because other clients have connected.
                Ok(Ok(())) => return,
                Ok(Err(error)) => {
                    tracing::trace!(%error, "DNS connection has ended");
                    return;
                }
                Err(_elapsed) => return,
            }
        }
    }

    /// Answers one query. After an error, the connection must end.
    async fn serve_message(&self, stream: &mut TcpStream, client: IpAddr) -> io::Result<()> {
        let bytes = read_message(stream).await?;
        self.throttle(client).await;
        let request = parse_query(&bytes).ok_or(io::ErrorKind::InvalidData)?;
        let answer = match self.answer_or_reserve(&request, client) {
            Decision::Answer(answer) => encode(&answer, &request, Transport::Tcp),
            // The slot is held until the answer is ready.
            Decision::Later(_slot) => self.answer_later(&request, &bytes, client, Transport::Tcp).await,
        };
        write_message(stream, &answer).await
    }
}
