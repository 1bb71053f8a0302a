//! The DNS server at the node's own address, for UDP and TCP.
//!
//! It serves only senders with an address of this node's share: its containers, and the node itself. The firewall ensures that no
//! other host can send from such an address. Queries for other domains go to the host's resolvers unchanged.
//!
//! Each client has a [quota](crate::shares) of forwarded queries, TCP connections and queries per second. A busy client also
//! gets its own UDP socket. So if it sends more than the server reads, the kernel drops only queries of that client.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, MessageType, ResponseCode};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weave_os::random::random_bytes;
use weave_os::task::TaskGroup;
use weave_proto::identity::IdentityTable;
use weave_proto::peer::directory::{Directory, ListedPeer, Listing};
use weave_proto::{Cidr, PeerName};
use weave_reporting::notes::{HOW_TO_SET, Notes, ProblemKind};

use crate::PORT;
use crate::client::{Transport, read_message, write_message};
use crate::forwarder::Forwarder;
use crate::liveness::{LastReplies, live_peers};
use crate::scope::{NodeNames, Scope};
use crate::service_registry::ServiceRegistry;
use crate::shares::{Excess, MAX_QUERIES, Pool, QueryRates, RATE_INTERVAL, Slot};
use crate::zone::{MAX_UDP_ANSWER, Zone, response, reverse_name};

/// Time between two attempts to open a port that is taken.
const BIND_INTERVAL: Duration = Duration::from_secs(2);
/// How long a TCP connection may take for one query and its answer, or stay silent.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// The most queries that wait for a resolver. Each has a socket. Those above a client's quota get SERVFAIL.
const MAX_FORWARDED: usize = 256;
/// The most TCP connections. Those above a client's quota are closed.
const MAX_CONNECTIONS: u8 = 128;
/// A client with so many queries in one [`RATE_INTERVAL`] gets its own UDP socket. A socket's buffer holds about 250.
const BUSY_QUERIES: usize = 32;
/// The most sockets of busy clients. With [`MAX_FORWARDED`] and [`MAX_CONNECTIONS`], the server uses at most half of a
/// process's usual 1,024 file descriptors.
const MAX_CLIENT_SOCKETS: usize = 128;
/// The socket of a busy client is closed after so long without a query. By then, all forwarded queries have ended.
const CLIENT_SOCKET_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time for which the status names a client that has used up a quota.
const EXCESS_LIFETIME: Duration = Duration::from_secs(30);
/// How long a query may wait for its client's identity. Docker gives up after four seconds, and should get SERVFAIL before.
const HOLD_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a waiting query is tried again.
const HOLD_INTERVAL: Duration = Duration::from_millis(10);
/// How long a starting agent expects further listings. Its links are usually up within a second.
const LISTINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after an error of a socket. The usual cause is a lack of file descriptors.
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// The addresses that the server needs to know.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    /// The node's own address, once it has one.
    pub address: Option<IpAddr>,
    /// The node's share of the range. Only these addresses may send queries.
    pub clients: Vec<Cidr>,
    /// The addresses of all containers, in both families.
    pub ranges: Vec<Cidr>,
}

/// What the server answers from.
#[derive(Debug)]
#[expect(missing_docs, reason = "the types explain the fields")]
pub struct ServerInputs {
    pub directory: watch::Receiver<Directory>,
    pub identities: watch::Receiver<IdentityTable>,
    pub services: ServiceRegistry,
    pub nodes: watch::Receiver<NodeNames>,
    pub network: watch::Receiver<Network>,
}

/// The server.
#[derive(Debug)]
pub struct Server {
    zone: Zone,
    forwarder: Forwarder,
    inputs: ServerInputs,
    started: Instant,
    replies: watch::Sender<LastReplies>,
    notes: Notes,
    /// Where the server listens. `None` while it has no sockets.
    address: watch::Sender<Option<IpAddr>>,
    forwarded: Pool,
    connections: Pool,
    rates: QueryRates,
    /// The client that has last used up a quota, for the status.
    excess: Excess,
}

impl Server {
    /// Creates a server that forwards queries to the resolvers in the file `resolv_conf`.
    pub fn new(zone: Zone, resolv_conf: PathBuf, inputs: ServerInputs, notes: Notes) -> Self {
        let address = watch::Sender::default();
        let excess = Excess::default();
        Self {
            zone,
            forwarder: Forwarder::new(resolv_conf, address.subscribe(), notes.clone()),
            inputs,
            started: Instant::now(),
            replies: watch::Sender::default(),
            notes,
            address,
            forwarded: Pool::new(MAX_FORWARDED, "queries that wait for the host's resolvers", excess.clone()),
            connections: Pool::new(MAX_CONNECTIONS.into(), "TCP connections", excess.clone()),
            rates: QueryRates::new(excess.clone(), Instant::now()),
            excess,
        }
    }

    /// Returns where the server listens.
    pub fn address(&self) -> Option<IpAddr> {
        *self.address.borrow()
    }

    /// Returns the peers whose names are served: the reachable ones, and those that `liveness.rs` still keeps.
    pub fn live_peers(&self) -> Vec<ListedPeer> {
        let directory = self.inputs.directory.borrow();
        live_peers(&directory, &self.replies.borrow(), Instant::now()).into_iter().cloned().collect()
    }

    /// Notes that the node of an unreachable peer has replied to a ping. Its names are then served for some more seconds.
    pub fn handle_ping_reply(&self, peer: PeerName) {
        let directory = self.inputs.directory.borrow();
        self.replies.send_modify(|replies| {
            replies.retain(|peer, _| directory.contains_key(peer));
            replies.insert(peer, Instant::now());
        });
    }

    fn live_listings<'a>(&self, directory: &'a Directory) -> Vec<&'a Listing> {
        let peers = live_peers(directory, &self.replies.borrow(), Instant::now());
        peers.into_iter().map(|peer| peer.listing.as_ref()).collect()
    }

    /// Serves at the node's address, also after that has changed. Returns when the sender of the network is gone.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.follow_address() => {}
            () = self.forwarder.watch(&self.zone.domain) => {}
            () = self.report_excess() => {}
            () = self.inputs.services.keep_saved() => {}
            () = self.inputs.services.learn(self.inputs.directory.clone(), self.inputs.identities.clone()) => {}
        }
    }

    /// Serves at the node's address until it changes, and then at the next one.
    async fn follow_address(self: &Arc<Self>) {
        let mut network = self.inputs.network.clone();
        let mut address = None;
        loop {
            let serve = async {
                match address {
                    Some(address) => self.serve_at(address).await,
                    None => std::future::pending().await,
                }
            };
            let next_address =
                async { network.wait_for(|it| it.address != address).await.map(|it| it.address) };
            let changed = tokio::select! {
                () = serve => return,
                changed = next_address => changed,
            };
            let Ok(next) = changed else { return };
            address = next;
            self.address.send_replace(None);
        }
    }

    async fn serve_at(self: &Arc<Self>, address: IpAddr) {
        let (udp, tcp) = loop {
            match bind((address, PORT).into()) {
                Ok(sockets) => break sockets,
                Err(error) => self.notes.set(ProblemKind::DnsSockets, Some(bind_warning(address, &error))),
            }
            sleep(BIND_INTERVAL).await;
        };
        self.notes.set(ProblemKind::DnsSockets, None);
        self.address.send_replace(Some(address));
        tracing::info!(%address, domain = %self.zone.domain, "listening for DNS queries");
        tokio::join!(self.serve_udp(UdpQueue::new(udp)), self.serve_tcp(tcp));
    }

    /// Serves the socket that all clients share.
    async fn serve_udp(self: &Arc<Self>, mut queue: UdpQueue) {
        let mut tasks = TaskGroup::new("busy DNS client");
        let mut busy = BTreeSet::new();
        loop {
            let (bytes, client) = tokio::select! {
                Some(client) = tasks.next() => {
                    busy.remove(&client);
                    continue;
                }
                received = queue.receive() => received,
            };
            if !self.is_client(client) {
                continue;
            }
            let count = self.rates.add_query(client.ip(), Instant::now());
            // Give a busy client its own socket. If that fails, the client keeps using the shared one. The next attempt
            // follows after as many queries again.
            if count.is_multiple_of(BUSY_QUERIES)
                && busy.len() < MAX_CLIENT_SOCKETS
                && !busy.contains(&client.ip())
                && let Ok(socket) = bind_for_client(&queue.socket, client.ip())
            {
                busy.insert(client.ip());
                tasks.spawn(Arc::clone(self).serve_busy_client(UdpQueue::new(socket), client.ip()));
            }
            if count <= MAX_QUERIES {
                self.serve_datagram(&mut queue, bytes, client).await;
            }
        }
    }

    /// Serves the socket of one client until it is idle. Returns that client.
    async fn serve_busy_client(self: Arc<Self>, mut queue: UdpQueue, client: IpAddr) -> IpAddr {
        while let Ok((bytes, sender)) = timeout(CLIENT_SOCKET_TIMEOUT, queue.receive()).await {
            // Queries of others may have arrived before the socket was connected.
            if self.is_client(sender) {
                self.throttle(sender.ip()).await;
                self.serve_datagram(&mut queue, bytes, sender).await;
            }
        }
        client
    }

    async fn serve_datagram(self: &Arc<Self>, queue: &mut UdpQueue, bytes: Vec<u8>, client: SocketAddr) {
        let Some(request) = parse(&bytes) else { return };
        match self.answer_or_reserve(&request, client.ip()) {
            Decision::Answer(answer) => {
                send(&queue.socket, &encode(&answer, &request, Transport::Udp), client).await
            }
            Decision::Later(slot) => {
                let server = Arc::clone(self);
                let socket = Arc::clone(&queue.socket);
                queue.forwarded.spawn(async move {
                    let answer = server.answer_later(&request, &bytes, client.ip(), Transport::Udp).await;
                    drop(slot);
                    send(&socket, &answer, client).await;
                });
            }
        }
    }

    async fn serve_tcp(self: &Arc<Self>, listener: TcpListener) {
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
                    Ok(_) => {}
                    Err(_) => sleep(ERROR_DELAY).await,
                },
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream, client: IpAddr, slot: Slot) {
        while let Ok(Ok(())) = timeout(TCP_TIMEOUT, self.serve_message(&mut stream, client)).await {
            if !slot.is_within_quota() {
                return;
            }
        }
    }

    /// Answers one query. After an error, the connection must end.
    async fn serve_message(&self, stream: &mut TcpStream, client: IpAddr) -> io::Result<()> {
        let bytes = read_message(stream).await?;
        self.throttle(client).await;
        let request = parse(&bytes).ok_or(io::ErrorKind::InvalidData)?;
        let answer = match self.answer_or_reserve(&request, client) {
            Decision::Answer(answer) => encode(&answer, &request, Transport::Tcp),
            Decision::Later(_slot) => self.answer_later(&request, &bytes, client, Transport::Tcp).await,
        };
        write_message(stream, &answer).await
    }

    /// Counts a query, and waits if the client has sent too many.
    async fn throttle(&self, client: IpAddr) {
        if self.rates.add_query(client, Instant::now()) > MAX_QUERIES {
            sleep(RATE_INTERVAL).await;
        }
    }

    /// Answers from the directory if possible. Otherwise reserves a slot for [`Self::answer_later`].
    fn answer_or_reserve(&self, request: &Message, client: IpAddr) -> Decision {
        if let Lookup::Found(answer) = self.look_up(request, client) {
            return Decision::Answer(answer);
        }
        match self.forwarded.take(client) {
            Some(slot) => Decision::Later(slot),
            None => Decision::Answer(response(request, ResponseCode::ServFail)),
        }
    }

    fn is_client(&self, sender: SocketAddr) -> bool {
        self.inputs.network.borrow().clients.iter().any(|range| range.contains(sender.ip()))
    }

    /// Answers from the directory. The DNS records have a random order, because most clients use the first.
    fn look_up(&self, request: &Message, client: IpAddr) -> Lookup {
        let ServerInputs { directory, identities, services, nodes, network } = &self.inputs;
        let directory = directory.borrow();
        let scope = Scope {
            client,
            listings: &self.live_listings(&directory),
            identities: &identities.borrow(),
            services: &services.known(),
            networks: &services.networks(),
            nodes: &nodes.borrow(),
            is_starting: self.started.elapsed() < LISTINGS_TIMEOUT,
        };
        if self.zone.must_wait(request, &scope) {
            return Lookup::TooEarly;
        }
        let Some(mut answer) = self.zone.answer(request, &scope, &network.borrow().ranges) else {
            return Lookup::Outside;
        };
        answer.answers.sort_by_cached_key(|_| random_bytes::<4>());
        Lookup::Found(answer)
    }

    /// Waits for an answer from the directory or from the host's resolvers. Returns SERVFAIL if none comes.
    async fn answer_later(
        &self,
        request: &Message,
        bytes: &[u8],
        client: IpAddr,
        transport: Transport,
    ) -> Vec<u8> {
        let deadline = Instant::now() + HOLD_TIMEOUT;
        let answer = loop {
            match self.look_up(request, client) {
                Lookup::Found(answer) => break Some(encode(&answer, request, transport)),
                Lookup::Outside => break self.forwarder.forward(bytes, transport).await,
                Lookup::TooEarly if Instant::now() < deadline => sleep(HOLD_INTERVAL).await,
                Lookup::TooEarly => break None,
            }
        };
        answer.unwrap_or_else(|| encode(&response(request, ResponseCode::ServFail), request, transport))
    }

    /// Warns in the status about the client that has last used up a quota. Never returns.
    async fn report_excess(&self) {
        let mut excess = self.excess.subscribe();
        while excess.changed().await.is_ok() {
            let last = *excess.borrow_and_update();
            let warning = last.map(|(client, subject)| self.excess_warning(client, subject));
            self.notes.set(ProblemKind::DnsQueries, warning);
            sleep(EXCESS_LIFETIME).await;
            if !excess.has_changed().unwrap_or(false) {
                self.notes.set(ProblemKind::DnsQueries, None);
            }
        }
    }

    fn excess_warning(&self, client: IpAddr, subject: &str) -> String {
        let directory = self.inputs.directory.borrow();
        let listings = self.live_listings(&directory);
        let sender = match reverse_name(client, &listings) {
            _ if Some(client) == self.address() => "a program of this node".to_owned(),
            Some(name) => format!("the container {name} ({client})"),
            None => format!("the container {client}"),
        };
        format!(
            "some DNS queries of {sender} fail, because it has used up its share of {subject}; check which names it asks for, and how often"
        )
    }
}

/// What happens with a request.
enum Decision {
    Answer(Message),
    Later(Slot),
}

/// What the directory has for a request.
enum Lookup {
    Found(Message),
    /// The host's resolvers must answer.
    Outside,
    /// An answer now could have the addresses of the wrong namespace.
    TooEarly,
}

/// A UDP socket, and its queries that wait for a resolver.
struct UdpQueue {
    socket: Arc<UdpSocket>,
    forwarded: TaskGroup<()>,
}

impl UdpQueue {
    fn new(socket: UdpSocket) -> Self {
        Self { socket: Arc::new(socket), forwarded: TaskGroup::new("DNS query") }
    }

    /// Returns the next datagram and its sender. Cancellation loses none.
    async fn receive(&mut self) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; MAX_UDP_ANSWER as usize];
        loop {
            tokio::select! {
                Some(()) = self.forwarded.next() => {}
                received = self.socket.recv_from(&mut buffer) => match received {
                    Ok((len, sender)) => return (buffer[..len].to_vec(), sender),
                    // The client has not waited for an earlier answer.
                    Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                    Err(_) => sleep(ERROR_DELAY).await,
                },
            }
        }
    }
}

/// Sends an answer. The client repeats a query whose answer is lost.
async fn send(socket: &UdpSocket, answer: &[u8], client: SocketAddr) {
    // A connected socket fails once after an ICMP error about an earlier answer.
    if socket.send_to(answer, client).await.is_err() {
        let _ = socket.send_to(answer, client).await;
    }
}

/// Parses a request. `None` for anything else, which gets no answer.
fn parse(bytes: &[u8]) -> Option<Message> {
    Message::from_vec(bytes).ok().filter(|message| message.metadata.message_type == MessageType::Query)
}

/// Encodes as many DNS records as fit, and marks the message as truncated if some are left out.
fn encode(message: &Message, request: &Message, transport: Transport) -> Vec<u8> {
    let max_len = match transport {
        Transport::Udp => request.max_payload().min(MAX_UDP_ANSWER),
        Transport::Tcp => u16::MAX,
    };
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(max_len);
    let len = message.emit(&mut encoder).map_or(0, |()| encoder.offset());
    bytes.truncate(len);
    bytes
}

fn open(address: SocketAddr, kind: SocketType, reuses_address: bool) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::INET, kind, flags, None)?;
    // The bridge may get the address a moment later.
    sockopt::set_ip_freebind(&socket, true)?;
    sockopt::set_socket_reuseaddr(&socket, reuses_address)?;
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    // With UDP, reuse would take the queries of a program that listens at all addresses.
    let udp = open(address, SocketType::DGRAM, false)?;
    let tcp = open(address, SocketType::STREAM, true)?;
    rustix::net::listen(&tcp, MAX_CONNECTIONS.into())?;
    Ok((UdpSocket::from_std(udp.into())?, TcpListener::from_std(tcp.into())?))
}

/// Opens a second socket at the address of `shared`, which receives the datagrams of one client.
fn bind_for_client(shared: &UdpSocket, client: IpAddr) -> io::Result<UdpSocket> {
    let address = shared.local_addr()?;
    // Both sockets must allow the reuse. The shared one does so only for this moment, so that no other program joins it.
    sockopt::set_socket_reuseaddr(shared, true)?;
    let socket = open(address, SocketType::DGRAM, true);
    sockopt::set_socket_reuseaddr(shared, false)?;
    let socket = socket?;
    // Linux prefers a connected socket, and the port 0 matches all ports.
    rustix::net::connect(&socket, &SocketAddr::new(client, 0))?;
    UdpSocket::from_std(socket.into())
}

fn bind_warning(address: IpAddr, error: &io::Error) -> String {
    let remedy = if error.kind() == io::ErrorKind::PermissionDenied {
        "give the agent the capability NET_BIND_SERVICE"
    } else {
        "let the program that `ss -tulpn sport = 53` shows listen only at other addresses"
    };
    format!(
        "containers of this node find no names: cannot listen on {address} port {PORT}: {error}; {remedy}, or use --no-dns {HOW_TO_SET}"
    )
}
