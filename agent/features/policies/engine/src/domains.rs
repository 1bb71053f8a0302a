//! Enforces policies with domain names: opens the addresses that a pod gets from a trusted resolver, for that
//! pod.
//!
//! ```text
//!   kernel ── held DNS packets ──▶ reader ── lookups ── answer ──▶ Resolutions ──▶ journal on the disk
//!     ▲                              │                                  │
//!     └──── releases the packet ◀────┘       PolicyTable ◀── openings ──┘
//! ```
//! A *resolution* is an address that a pod has got for a name. An *opening* is the element of a set in the
//! kernel that lets the pod connect to it. The [`reader`] is a thread, so that no DNS packet waits for the
//! engine's other work. It adds openings. The engine removes them, so they stay while no agent runs.

pub(super) mod clock;
mod journal;
mod lookups;
mod reader;
mod shared;
mod warnings;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use weave_os::sync::lock;
use weave_policy::{Compiler, PodNetwork, Resolutions, Ruleset, ipv4};
use weave_proto::local::cni::PodPort;
use weave_proto::ports::DNS_ADDRESS;
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::{DataFile, RESOLUTIONS};

use self::clock::uptime;
use self::reader::{Reader, StartError};
use self::shared::Shared;
use super::table::{PolicyTable, TableUpdate};

/// The longest time between two searches for expired resolutions. One that finds any makes the engine list
/// all connections.
const MAX_EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

/// The operator's settings for policies with domain names.
#[derive(Debug, Clone, Default)]
pub struct DomainOptions {
    /// The trusted resolvers. If there are none, the source of the policies names them.
    pub resolvers: BTreeSet<IpAddr>,
    /// An answer with a shorter TTL counts for this many seconds.
    pub min_ttl: u32,
    /// The pods' own addresses. An answer for a name outside the cluster never opens one of them.
    pub network: Option<PodNetwork>,
}

/// The state of the thread that reads DNS packets.
enum ReaderState {
    /// No policy with domain names applies to a pod of this node, or the next attempt to start is due.
    Stopped,
    /// Dropping the reader ends the thread.
    Running { _reader: Reader },
    /// It is needed, but could not start.
    Failed(StartError),
}

impl ReaderState {
    const fn is_running(&self) -> bool {
        matches!(self, Self::Running { .. })
    }
}

/// The policy engine's side of policies with domain names. It starts and stops the reader, and lets resolutions expire.
pub(super) struct Domains {
    options: DomainOptions,
    shared: Shared,
    journal_file: DataFile,
    reader: ReaderState,
    /// A pod that was denied a connection which a name could allow, and that no trusted resolver has
    /// answered.
    unanswered_pod: Option<String>,
    next_expiry: Instant,
}

impl Domains {
    /// Starts with the resolutions that the last run has left in `data_dir`.
    pub(super) fn new(data_dir: &Path, notes: &Notes, table: Arc<Mutex<PolicyTable>>) -> Self {
        let journal_file = RESOLUTIONS.at(data_dir).reporting_to(notes);
        let resolutions = Resolutions::restore(journal::read(&journal_file, clock::boot_time()), uptime());
        let shared =
            Shared { table, resolutions: Arc::new(Mutex::new(resolutions)), last_error: Arc::default() };
        let options = DomainOptions::default();
        Self {
            options,
            shared,
            journal_file,
            reader: ReaderState::Stopped,
            unanswered_pod: None,
            next_expiry: Instant::now(),
        }
    }

    pub(super) fn configure(&mut self, options: DomainOptions) {
        lock(&self.shared.resolutions).set_network(options.network.clone());
        self.options = options;
    }

    pub(super) fn resolutions(&self) -> &Arc<Mutex<Resolutions>> {
        &self.shared.resolutions
    }

    /// Sets all pods of this node.
    pub(super) fn set_pods(&self, pods: &[PodPort]) {
        let devices = pods.iter().filter_map(|pod| Some((ipv4(pod.address)?, pod.host_interface.clone())));
        lock(&self.shared.resolutions).set_pods(&devices.collect());
    }

    /// Sets the port of the pod with this address. `None` if there is no such pod.
    pub(super) fn set_pod(&self, address: Ipv4Addr, port: Option<&str>) {
        lock(&self.shared.resolutions).set_pod(address, port);
    }

    /// Returns whether to call [`Self::expire`]: its interval has passed, or a pod has too many resolutions.
    pub(super) fn is_expiry_due(&self, now: Instant) -> bool {
        self.next_expiry <= now || lock(&self.shared.resolutions).needs_early_expiry(uptime())
    }

    /// Lets resolutions expire, and schedules the next time. Returns true if any have expired.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        // No resolution lasts less than `min_ttl`, so at this pace none stays for more than twice its time.
        self.next_expiry = now + Duration::from_secs(self.options.min_ttl.into()).min(MAX_EXPIRY_INTERVAL);
        lock(&self.shared.resolutions).expire(uptime())
    }

    /// Assumes that the kernel has this ruleset, unless the table's content is known.
    ///
    /// After a start, the engine calls this with the saved policies. So the rules that the last run has left
    /// in the kernel get new openings before the API server has answered.
    pub(super) fn assume_applied(&self, ruleset: &Ruleset) {
        self.shared.assume_applied(ruleset);
    }

    /// Forgets a failed start of the reader, so that [`Self::update_reader`] tries again.
    pub(super) fn allow_reader_retry(&mut self) {
        if let ReaderState::Failed(_) = self.reader {
            self.reader = ReaderState::Stopped;
        }
    }

    /// Starts a stopped reader if these rules need DNS answers, and stops it if they need none.
    pub(super) fn update_reader(&mut self, ruleset: &Ruleset) {
        if ruleset.domain_sets.is_empty() {
            self.reader = ReaderState::Stopped;
        } else if let ReaderState::Stopped = self.reader {
            self.reader = match Reader::start(self.shared.clone(), &self.journal_file, self.options.min_ttl) {
                Ok(reader) => ReaderState::Running { _reader: reader },
                Err(error) => ReaderState::Failed(error),
            };
        }
    }

    /// Makes the kernel enforce the compiler's rules, with their openings.
    pub(super) fn apply(&self, compiler: &mut Compiler) -> io::Result<TableUpdate> {
        let compiled = compiler.compile();
        if compiled.domain_sets.is_empty() {
            // Most nodes have no such policy, and need no copy of the ruleset.
            lock(&self.shared.resolutions).set_rules(compiled);
            return lock(&self.shared.table).apply(compiled);
        }
        let mut ruleset = compiled.clone();
        // Without a reader, the table gets no rule with a queue. The kernel may refuse one, and with it all
        // policies.
        if self.reader.is_running() {
            ruleset.resolvers = self.trusted_resolvers(compiler);
        }
        self.shared.apply(ruleset)
    }

    /// Returns the operator's resolvers, or else the usual ones of the cluster.
    fn trusted_resolvers(&self, compiler: &Compiler) -> BTreeSet<IpAddr> {
        let usual = &compiler.cluster().resolvers;
        let mut trusted = self.options.resolvers.clone();
        if trusted.is_empty() {
            trusted.clone_from(usual);
        }

        // If the agent's DNS server is trusted at the node's address, it is also trusted at the address that
        // all nodes share.
        let is_agent = |address: &IpAddr| compiler.endpoint(*address).node.is_some();
        if usual.contains(&DNS_ADDRESS.into()) && trusted.intersection(usual).any(is_agent) {
            trusted.insert(DNS_ADDRESS.into());
        }
        trusted
    }
}
