//! The DNS server at the node's own address, for UDP and TCP.
//!
//! It serves only senders with an address of this node's share: its containers, and the node itself. The
//! firewall ensures that no other host can send from such an address. Queries for other domains go to the
//! host's resolvers unchanged.
//!
//! Each client has a [quota](crate::shares) of forwarded queries, TCP connections and queries per second. A
//! busy client also gets its own UDP socket. So if it sends more than the server reads, the kernel drops only
//! queries of that client.

mod excess;
mod sockets;
mod tcp;
mod udp;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, ResponseCode};
use tokio::sync::watch;
use tokio::time::sleep;
use weave_os::random::random_bytes;
use weave_proto::containers::{ContainerTable, Named};
use weave_proto::{Cidr, PeerName};
use weave_reporting::notes::{Notes, ProblemKind};

use self::sockets::{bind, bind_warning};
use crate::client::{Transport, lookup_with};
use crate::forwarder::Forwarder;
use crate::liveness::{LastReplies, lost_peers};
use crate::message::encode;
use crate::node_names::NodeNames;
use crate::scope::Scope;
use crate::service_registry::ServiceRegistry;
use crate::shares::{ExcessSender, MAX_QUERIES, Pool, QueryRates, Quota, RATE_INTERVAL, Slot};
use crate::zone::{Zone, response};

/// Time between two attempts to open a port that is taken.
const BIND_INTERVAL: Duration = Duration::from_secs(2);
/// The most queries that wait for a resolver. Each has a socket. Those above a client's quota get SERVFAIL.
const MAX_FORWARDED: usize = 256;
/// The most TCP connections. Those above a client's quota are closed.
const MAX_CONNECTIONS: u8 = 128;
/// How long a query may wait for its client's identity. Docker gives up after four seconds, and should get
/// SERVFAIL before.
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
pub struct ServerInputs {
    /// The containers and names of all nodes.
    pub table: watch::Receiver<ContainerTable>,
    /// The names that each namespace has, also while their containers do not run.
    pub services: ServiceRegistry,
    /// The names of the nodes themselves.
    pub nodes: watch::Receiver<NodeNames>,
    /// Where to listen, and whom to serve.
    pub network: watch::Receiver<Network>,
    /// The port at which to listen. The node's firewall leads the queries for port 53 there.
    pub port: u16,
}

/// Answers queries for the mesh's names, and forwards the others.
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
    excess: ExcessSender,
}

impl Server {
    /// Creates a server that forwards queries to the resolvers in the file `resolv_conf`.
    pub fn new(zone: Zone, resolv_conf: PathBuf, inputs: ServerInputs, notes: Notes) -> Self {
        let address = watch::Sender::default();
        let excess = ExcessSender::default();
        Self {
            zone,
            forwarder: Forwarder::new(resolv_conf, address.subscribe(), notes.clone()),
            inputs,
            started: Instant::now(),
            replies: watch::Sender::default(),
            notes,
            address,
            forwarded: Pool::new(MAX_FORWARDED, Quota::ForwardedQueries, excess.clone()),
            connections: Pool::new(MAX_CONNECTIONS.into(), Quota::Connections, excess.clone()),
            rates: QueryRates::new(excess.clone(), Instant::now()),
            excess,
        }
    }

    /// Returns where the server listens.
    pub fn address(&self) -> Option<IpAddr> {
        *self.address.borrow()
    }

    /// Returns the port of the agent's DNS sockets.
    pub(crate) const fn port(&self) -> u16 {
        self.inputs.port
    }

    /// Returns each address of each name that is served.
    pub fn names(&self) -> Vec<(String, Named)> {
        let table = self.inputs.table.borrow();
        let lost = self.lost_peers(&table);
        let served = table.names().filter(|(_, named)| !lost.contains(&named.peer));
        served.map(|(name, named)| (name.to_owned(), named.clone())).collect()
    }

    /// Returns the unreachable peers that have names, as long as `liveness.rs` keeps these.
    pub fn doubtful_peers(&self) -> Vec<PeerName> {
        let table = self.inputs.table.borrow();
        let lost = self.lost_peers(&table);
        let mut doubtful =
            Vec::from_iter(table.unreachable().keys().copied().filter(|peer| !lost.contains(peer)));
        if !doubtful.is_empty() {
            let named = table.names().map(|(_, named)| named.peer);
            let named = BTreeSet::from_iter(named.chain(table.services().values().flatten().copied()));
            doubtful.retain(|peer| named.contains(peer));
        }
        doubtful
    }

    /// Notes that the node of an unreachable peer has replied to a ping. Its names are then served for some
    /// more seconds.
    pub fn handle_ping_reply(&self, peer: PeerName) {
        let table = self.inputs.table.borrow();
        self.replies.send_modify(|replies| {
            replies.retain(|peer, _| table.unreachable().contains_key(peer));
            replies.insert(peer, Instant::now());
        });
    }

    /// Returns the addresses that a client of this node would get for a name.
    ///
    /// # Errors
    /// Returns an error if the name is invalid, or the client would get a failure.
    pub async fn look_up_as(&self, client: IpAddr, name: &str) -> std::io::Result<Vec<IpAddr>> {
        let ask = |bytes: Vec<u8>| async move {
            let request = Message::from_vec(&bytes).map_err(std::io::Error::other)?;
            Ok(self.answer_later(&request, &bytes, client, Transport::Tcp).await)
        };
        lookup_with(name, ask).await
    }

    fn lost_peers(&self, table: &ContainerTable) -> BTreeSet<PeerName> {
        lost_peers(table.unreachable(), &self.replies.borrow(), Instant::now())
    }

    /// Serves at the node's address, also after that has changed. Returns when the sender of the network is
    /// gone.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.follow_address() => {}
            () = self.forwarder.watch(&self.zone.domain) => {}
            () = self.report_excess() => {}
            () = self.inputs.services.keep_saved() => {}
            () = self.inputs.services.learn(self.inputs.table.clone()) => {}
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
                async { network.wait_for(|new| new.address != address).await.map(|new| new.address) };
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
        let endpoint = SocketAddr::new(address, self.port());
        let (udp, tcp) = loop {
            match bind(endpoint, MAX_CONNECTIONS.into()) {
                Ok(sockets) => break sockets,
                Err(error) => self.notes.set(ProblemKind::DnsSockets, Some(bind_warning(endpoint, &error))),
            }
            sleep(BIND_INTERVAL).await;
        };

        self.notes.set(ProblemKind::DnsSockets, None);
        self.address.send_replace(Some(address));
        tracing::info!(%address, domain = %self.zone.domain, "listening for DNS queries");
        tokio::join!(self.serve_udp(udp), self.serve_tcp(tcp));
    }

    /// Counts a query, and waits if the client has sent too many.
    async fn throttle(&self, client: IpAddr) {
        let count = self.rates.add_query(client, Instant::now());
        if count > MAX_QUERIES {
            sleep(RATE_INTERVAL).await;
        }
    }

    /// Answers from the table if possible. Otherwise reserves a slot for [`Self::answer_later`]. Answers
    /// SERVFAIL if the client gets none.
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

    /// Answers from the table. The DNS records have a random order, because most clients use the first.
    fn look_up(&self, request: &Message, client: IpAddr) -> Lookup {
        let ServerInputs { table, services, nodes, network, .. } = &self.inputs;
        let table = table.borrow();
        let scope = Scope {
            client,
            table: &table,
            lost: &self.lost_peers(&table),
            services: &services.known(),
            is_allowed_outside: services.is_allowed_outside(client),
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

    /// Waits for an answer from the table or from the host's resolvers. Returns SERVFAIL if none comes.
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
}

/// Logs the error of a listening socket, and pauses so that a lasting error causes no busy loop.
pub(crate) async fn back_off(error: std::io::Error) {
    tracing::debug!(%error, "cannot receive DNS queries");
    sleep(ERROR_DELAY).await;
}

/// What happens with a request.
enum Decision {
    Answer(Message),
    /// The request waits for a resolver or for its client's identity, and holds the slot meanwhile.
    Later(Slot),
}

/// What the table has for a request.
enum Lookup {
    Found(Message),
    /// The host's resolvers must answer.
    Outside,
    /// An answer now could have the addresses of the wrong namespace.
    TooEarly,
}
