//! Passes queries to the host's resolvers, always in the order of their file, because they may know different
//! names.
//!
//! A query without an answer says little about a resolver: a packet may be lost, or the servers of one domain
//! may be down. So the resolver is then probed with a query for the root. A resolver is *down* only if it
//! ignores that query, too.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use weave_os::sync::lock;
use weave_proto::ports::DNS_ADDRESS;
use weave_reporting::notes::{Notes, ProblemKind};

use crate::client::{Transport, exchange, query, resolvers};
use crate::domain::Domain;

/// How long a resolver may take if another follows. Clients wait five seconds, so the next resolver can still
/// answer in time.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a resolver that is down may take. It is still asked, so that it is used as soon as it returns.
const DOWN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the last resolver may take. It is less than a client's five seconds, so that the client still
/// gets SERVFAIL.
const LAST_TIMEOUT: Duration = Duration::from_secs(4);
/// The minimum interval between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of queries in a row that must fail before the status warns. A host without any resolver may
/// need none.
const MIN_FAILURES: usize = 10;
/// The response code is in these bits of this byte of a message (RFC 1035 section 4.1.1).
const RCODE_OFFSET: usize = 3;
const RCODE_MASK: u8 = 0x0f;

/// Why no resolver has answered a probe.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    /// The file cannot be read, or the query cannot be encoded.
    #[error(transparent)]
    NotSent(#[from] io::Error),
    #[error("it names only this server")]
    NoResolver,
    /// The last resolver, and its error.
    #[error("{resolver}: {cause}")]
    NoAnswer { resolver: IpAddr, cause: io::Error },
}

/// The host's resolvers, and which of them are down.
#[derive(Debug)]
pub(crate) struct Forwarder {
    resolv_conf: PathBuf,
    /// Where this server listens. It must not ask itself.
    own_address: watch::Receiver<Option<IpAddr>>,
    notes: Notes,
    down: Mutex<BTreeSet<SocketAddr>>,
    /// The number of queries that no resolver has answered since the last answer.
    failures: AtomicUsize,
    needs_probe: Notify,
}

impl Forwarder {
    pub(crate) fn new(
        resolv_conf: PathBuf,
        own_address: watch::Receiver<Option<IpAddr>>,
        notes: Notes,
    ) -> Self {
        Self {
            resolv_conf,
            own_address,
            notes,
            down: Mutex::default(),
            failures: AtomicUsize::new(0),
            needs_probe: Notify::new(),
        }
    }

    /// Returns the first answer that is no failure, or else the last failure. `None` if no resolver answers.
    pub(crate) async fn forward(&self, request: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let resolvers = match self.read_resolvers() {
            Ok(resolvers) => resolvers,
            Err(error) => {
                // If the error lasts, the probe reports it in the status.
                tracing::trace!(%error, "cannot read the resolvers");
                self.note_failed_query();
                return None;
            }
        };
        let mut last_answer = None;
        for (position, resolver) in resolvers.iter().enumerate() {
            let limit = if position + 1 == resolvers.len() {
                LAST_TIMEOUT
            } else if lock(&self.down).contains(resolver) {
                DOWN_TIMEOUT
            } else {
                RESOLVER_TIMEOUT
            };
            match self.ask(*resolver, request, transport, limit).await {
                Ok(answer) if is_failure(&answer) => last_answer = Some(answer),
                Ok(answer) => return Some(answer),
                Err(error) => {
                    tracing::trace!(%resolver, %error, "resolver has not answered");
                    self.needs_probe.notify_one();
                }
            }
        }

        if last_answer.is_none() {
            self.note_failed_query();
        }
        last_answer
    }

    fn note_failed_query(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
        self.needs_probe.notify_one();
    }

    /// Probes the resolvers whenever one has left a query unanswered. Warns if all are down. Never returns.
    pub(crate) async fn watch(&self, domain: &Domain) {
        loop {
            self.needs_probe.notified().await;
            if let Err(error) = self.probe().await
                && self.failures.load(Ordering::Relaxed) >= MIN_FAILURES
            {
                let file = self.resolv_conf.display();
                let warning = format!(
                    "containers find no names outside {domain}, because no resolver of {file} answers ({error})"
                );
                self.notes.set(ProblemKind::Resolvers, Some(warning));
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Probes the resolvers until one answers. Returns the last error if none does.
    async fn probe(&self) -> Result<(), ProbeError> {
        let resolvers = self.read_resolvers()?;
        let request = query(Name::root(), RecordType::NS)?;
        lock(&self.down).retain(|resolver| resolvers.contains(resolver));

        let mut error = ProbeError::NoResolver;
        for resolver in resolvers {
            let Err(cause) = self.ask(resolver, &request, Transport::Udp, RESOLVER_TIMEOUT).await else {
                return Ok(());
            };
            error = ProbeError::NoAnswer { resolver: resolver.ip(), cause };
            lock(&self.down).insert(resolver);
        }
        Err(error)
    }

    /// Asks one resolver. Any answer shows that it is up, resets the count of failures, and ends the warning.
    async fn ask(
        &self,
        resolver: SocketAddr,
        request: &[u8],
        transport: Transport,
        limit: Duration,
    ) -> io::Result<Vec<u8>> {
        let answer = timeout(limit, exchange(resolver, request, transport)).await??;
        lock(&self.down).remove(&resolver);
        self.failures.store(0, Ordering::Relaxed);
        self.notes.set(ProblemKind::Resolvers, None);
        Ok(answer)
    }

    /// Returns the file's resolvers, except this server. The file is read for each query, because it is
    /// small, and DHCP may change it at any time.
    fn read_resolvers(&self) -> io::Result<Vec<SocketAddr>> {
        let mut resolvers = resolvers(&self.resolv_conf)?;
        resolvers.retain(|resolver| {
            resolver.ip() != DNS_ADDRESS && Some(resolver.ip()) != *self.own_address.borrow()
        });
        Ok(resolvers)
    }
}

/// Returns whether an answer has the code SERVFAIL, NOTIMP or REFUSED. The C library then asks the next
/// resolver.
fn is_failure(answer: &[u8]) -> bool {
    let code = answer.get(RCODE_OFFSET).map(|flags| ResponseCode::from_low(flags & RCODE_MASK));
    matches!(code, Some(ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused))
}
