//! Receives the queries of the node's programs on the loopback device.
//!
//! Only names that end with the mesh's domain go to the agent's server. So a container named `mail` cannot
//! replace the host `mail`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;
use weave_os::task::TaskGroup;
use weave_reporting::notes::Notes;

use super::error::HostDnsError;
use crate::client::{HOST_ADDRESS, Transport, exchange, query, read_message, write_message};
use crate::domain::Domain;
use crate::forwarder::Forwarder;
use crate::message::parse_query;
use crate::server::{Server, back_off};
use crate::zone::{MAX_UDP_ANSWER, response};
use crate::{PORT, RESOLV_CONF};

/// The most queries by UDP that wait for an answer. Each has a socket. Further ones get SERVFAIL, and go to
/// the program's next server.
const MAX_WAITING: usize = 128;
/// The most TCP connections. Further ones are closed.
const MAX_STREAMS: usize = 16;
/// How long a TCP connection may take for one query and its answer.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server on this node may take.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Passes each query to the agent's server or to the host's other servers.
pub(super) struct Listener {
    server: Arc<Server>,
    domain: Domain,
    forwarder: Forwarder,
    /// Whether names outside the domain are forwarded. If not, they are refused.
    forwards: AtomicBool,
}

/// The listener's sockets.
pub(super) struct Sockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

/// Opens the listener's sockets. The node's firewall leads the queries for port 53 to `port`.
pub(super) async fn bind(port: u16) -> Result<Sockets, HostDnsError> {
    let address = (HOST_ADDRESS, port);
    let failed = |error| HostDnsError::Listen { port, error };
    let udp = UdpSocket::bind(address).await.map_err(failed)?;
    let tcp = TcpListener::bind(address).await.map_err(failed)?;
    Ok(Sockets { udp, tcp })
}

/// Returns whether a resolver on this node finds the domain's DNS record of type SOA.
pub(super) async fn knows_domain(resolver: IpAddr, domain: &Domain) -> bool {
    match ask_for_soa(resolver, domain).await {
        Ok(answer) => !answer.answers.is_empty(),
        Err(error) => {
            tracing::debug!(%resolver, %error, "cannot ask the local resolver for the domain");
            false
        }
    }
}

async fn ask_for_soa(resolver: IpAddr, domain: &Domain) -> io::Result<Message> {
    let name = Name::from_ascii(format!("{domain}.")).map_err(io::Error::other)?;
    let request = query(name, RecordType::SOA)?;
    let answer = ask_local(resolver, &request, Transport::Udp).await?;
    Message::from_vec(&answer).map_err(io::Error::other)
}

async fn ask_local(server: IpAddr, request: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    timeout(LOCAL_TIMEOUT, exchange((server, PORT).into(), request, transport)).await?
}

impl Listener {
    pub(super) fn new(server: Arc<Server>, domain: Domain) -> Arc<Self> {
        // The forwarder always skips the listener's address, so it needs no other one to avoid.
        let (_, no_address) = watch::channel(None);
        // A failure of the host's servers is no problem of the mesh, so it stays out of the status.
        let forwarder = Forwarder::new(RESOLV_CONF.into(), no_address, Notes::default());
        Arc::new(Self { server, domain, forwarder, forwards: AtomicBool::new(false) })
    }

    pub(super) fn set_forwarding(&self, forwards: bool) {
        self.forwards.store(forwards, Ordering::Relaxed);
    }

    /// Answers queries. Never returns.
    pub(super) async fn serve(self: &Arc<Self>, Sockets { udp, tcp }: Sockets) {
        tokio::join!(self.serve_udp(Arc::new(udp)), self.serve_tcp(tcp), self.forwarder.watch(&self.domain));
    }

    async fn serve_udp(self: &Arc<Self>, socket: Arc<UdpSocket>) {
        let mut waiting = TaskGroup::new("DNS query of the host");
        let mut buffer = [0; MAX_UDP_ANSWER as usize];
        loop {
            let received = tokio::select! {
                biased;
                Some(()) = waiting.next() => continue,
                received = socket.recv_from(&mut buffer) => received,
            };
            let (length, client) = match received {
                Ok(received) => received,
                Err(error) => {
                    back_off(error).await;
                    continue;
                }
            };
            let bytes = buffer[..length].to_vec();
            // With the sysctl `route_localnet`, other hosts can send to the loopback device.
            if !client.ip().is_loopback() {
                continue;
            }
            let Some(request) = parse_query(&bytes) else { continue };
            if waiting.len() >= MAX_WAITING {
                reply(&socket, &failure(&request, ResponseCode::ServFail), client).await;
                continue;
            }

            let listener = Arc::clone(self);
            let socket = Arc::clone(&socket);
            waiting.spawn(async move {
                let answer = listener.answer(&request, &bytes, Transport::Udp).await;
                reply(&socket, &answer, client).await;
            });
        }
    }

    async fn serve_tcp(self: &Arc<Self>, socket: TcpListener) {
        let mut streams = TaskGroup::new("DNS connection of the host");
        loop {
            tokio::select! {
                biased;
                Some(()) = streams.next() => {}
                accepted = socket.accept() => match accepted {
                    Ok((stream, client)) if client.ip().is_loopback() && streams.len() < MAX_STREAMS => {
                        streams.spawn(Arc::clone(self).serve_stream(stream));
                    }
                    // Dropping the connection closes it.
                    Ok(_refused) => {}
                    Err(error) => back_off(error).await,
                },
            }
        }
    }

    /// Answers queries until the client closes the connection, stays silent or sends an invalid message.
    async fn serve_stream(self: Arc<Self>, mut stream: TcpStream) {
        loop {
            match timeout(STREAM_TIMEOUT, self.serve_message(&mut stream)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::trace!(%error, "DNS connection has ended");
                    return;
                }
                Err(_elapsed) => return,
            }
        }
    }

    async fn serve_message(&self, stream: &mut TcpStream) -> io::Result<()> {
        let bytes = read_message(stream).await?;
        let request = parse_query(&bytes).ok_or(io::ErrorKind::InvalidData)?;
        write_message(stream, &self.answer(&request, &bytes, Transport::Tcp).await).await
    }

    async fn answer(&self, request: &Message, bytes: &[u8], transport: Transport) -> Vec<u8> {
        let answer = if self.is_for_domain(request) {
            self.ask_agent(bytes, transport).await
        } else if self.forwards.load(Ordering::Relaxed) {
            self.forwarder.forward(bytes, transport).await
        } else {
            return failure(request, ResponseCode::Refused);
        };
        answer.unwrap_or_else(|| failure(request, ResponseCode::ServFail))
    }

    fn is_for_domain(&self, request: &Message) -> bool {
        let Some(query) = request.queries.first() else { return false };
        let name = query.name.to_ascii().to_ascii_lowercase();
        self.domain.strip(name.trim_end_matches('.')).is_some()
    }

    /// Asks the agent's server. `None` if it does not listen yet, or does not answer.
    async fn ask_agent(&self, request: &[u8], transport: Transport) -> Option<Vec<u8>> {
        match ask_local(self.server.address()?, request, transport).await {
            Ok(answer) => Some(answer),
            Err(error) => {
                tracing::trace!(%error, "the DNS server has not answered");
                None
            }
        }
    }
}

async fn reply(socket: &UdpSocket, answer: &[u8], client: SocketAddr) {
    // An error has the effect of a lost datagram: the client repeats its query.
    if let Err(error) = socket.send_to(answer, client).await {
        tracing::trace!(%client, %error, "cannot send a DNS answer");
    }
}

/// Encodes a response with an error code. If that fails, the response is empty, and the client discards it.
fn failure(request: &Message, code: ResponseCode) -> Vec<u8> {
    response(request, code).to_vec().unwrap_or_else(|error| {
        tracing::trace!(%error, "cannot encode a DNS answer");
        Vec::new()
    })
}
