//! Tests the paths from this node to others, for `weave check`.
//!
//! The packets go from this node's overlay address to the other node's, so they take the same tunnels as
//! those of pods:
//!
//! ```text
//!   weave check ── Query::Check ──> this module, for each peer:
//!                                     ping ──────────────> a series of small packets, then one of large ones
//!                                     Query::Probe ──────> the peer opens a port for one connection (listener)
//!                                     connection ────────> sends data, which the peer returns
//!                                     wire <────────────── looks for readable test packets on the node's network devices
//! ```
//!
//! If pods of this node have IPv6, the pings are sent in both families. [`firewall`] tests the rest of the
//! way of pods' packets.
//!
//! [`schedule`] spreads the tests over time. [`outcome`] says what their results mean. An agent runs one
//! check at a time, opens at most [`listener::MAX_PORTS`] ports, and leaves nothing behind: sockets close
//! when the query ends.

mod connection;
mod firewall;
mod listener;
mod loss;
pub(crate) mod outcome;
pub mod ping;
pub mod schedule;
mod source;
mod target;
#[cfg(test)]
mod tests;
mod wire;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesOrdered, StreamExt};
use tokio::time::Instant;
use weave_node::firewall::arrival_probe;
use weave_node::net::NodeNetwork;
use weave_os::sync::lock;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::{MethodStatus, Status};
use weave_proto::peer::Query;
use weave_proto::peer::check::{CheckReport, Finding, LimitedPath, PathProblem, ProbePort};
use weave_proto::{Names, PeerName};
use weave_reporting::notes::ProblemKind;
use weave_status::{StatusReceiver, complete_status};

use self::connection::ProbeToken;
use self::firewall::FirewallTest;
use self::listener::{OpenPort, ProbePorts};
use self::loss::{MAX_SECOND_SERIES, PathLoss};
use self::outcome::{Connection, Outcome, Pings};
use self::ping::TestPacket;
use self::source::Source;
use self::target::{Target, address_if_owned_by, ipv6_range, peer_address, target};
use self::wire::WireWatch;

pub use self::target::own_address;

/// Sends a query with a time limit to a peer, and returns its answer in JSON.
pub type AskPeer =
    Box<dyn Fn(PeerName, Query, Duration) -> BoxFuture<'static, Result<String, Failure>> + Send + Sync>;

/// Tests paths, and helps other nodes to test theirs.
pub struct Checker {
    names: &'static Names,
    status: StatusReceiver,
    ask: AskPeer,
    node: NodeNetwork,
    ports: ProbePorts,
    /// Locked while a check runs.
    running: tokio::sync::Mutex<()>,
    /// The earliest start of the next test. It also holds for the next check, so that many short checks
    /// cannot flood a peer.
    next_test: Mutex<Instant>,
}

/// The results of all tests of a check. A test's *number* is the index of its target.
#[derive(Default)]
struct TestResults {
    /// One per test, by number.
    outcomes: Vec<Outcome>,
    /// The numbers of the tests whose packets were seen unencrypted.
    readable: BTreeSet<usize>,
}

impl Checker {
    pub fn new(names: &'static Names, status: StatusReceiver, ask: AskPeer, node: NodeNetwork) -> Self {
        Self {
            names,
            status,
            ask,
            node,
            ports: ProbePorts::default(),
            running: tokio::sync::Mutex::default(),
            next_test: Mutex::new(Instant::now()),
        }
    }

    /// Opens a port for a peer's test connection. Sends test packets to `send_to`, if the peer owns that
    /// address.
    pub async fn answer_probe(
        &self,
        peer: PeerName,
        send_to: Option<Ipv4Addr>,
    ) -> Result<ProbePort, Failure> {
        let status = complete_status(&self.status).await;
        let address = own_address(&status)?;
        let Some(client) = peer_address(&status, peer) else {
            let message =
                "its agent does not know the other node's address in the overlay: try again in a minute";
            return Err(Failure::new(FailureCode::NotReady, message));
        };
        let OpenPort { port, token } = self.ports.open(address, client)?;

        if let Some(to) = send_to.and_then(|to| address_if_owned_by(&status, peer, to.into())) {
            send_arrival_probe(&status, address, to);
        }
        Ok(ProbePort { port, token: token.into(), mtu: status.node.mtu })
    }

    /// Tests the paths to `peers`. If `only` is not empty, a path is tested only if this node or the peer is
    /// in it.
    pub async fn check(
        &self,
        peers: BTreeSet<PeerName>,
        only: &BTreeSet<PeerName>,
    ) -> Result<CheckReport, Failure> {
        let Ok(_guard) = self.running.try_lock() else {
            let message = "its agent is testing for another `weave check`: try again when that has ended";
            return Err(Failure::new(FailureCode::Refused, message));
        };

        let status = complete_status(&self.status).await;
        let mut targets = Vec::new();
        let mut delays = Vec::new();
        for (peer, delay) in schedule::start_delays(status.name, &peers, only) {
            targets.push(target(&status, peer));
            delays.push(delay);
        }

        let firewall = FirewallTest::start(&self.node, ipv6_range(&status)).await;
        let source = Source {
            address: own_address(&status)?,
            mtu: status.node.mtu,
            packet: TestPacket::random(),
            ipv6: ipv6_range(&status),
            unused_address: firewall.as_ref().and_then(FirewallTest::address),
        };
        // The status of a large mesh takes much memory, and the tests take long.
        drop(status);

        let encrypted = targets.iter().filter(|target| target.must_encrypt()).count();
        let watch = if encrypted > 0 { Some(self.watch_wire(source.packet)?) } else { None };
        let mut results = self.test_all(&source, &targets, delays, watch.as_ref()).await;
        drop(watch);
        confirm_loss(&source, &targets, &mut results.outcomes).await;
        self.refresh_silent_paths(&mut targets, &results.outcomes).await;
        let findings = self.findings(&source, &targets, &results);
        let limited = limited_paths(&targets, &findings);

        let firewall = match firewall {
            Some(test) => test.finish(&self.node).await,
            None => None,
        };
        let tested = targets.iter().filter(|target| target.address.is_some()).count();
        let ipv6 = if source.ipv6.is_some() { tested } else { 0 };
        Ok(CheckReport { tested, encrypted, ipv6, findings, limited, firewall })
    }

    fn watch_wire(&self, packet: TestPacket) -> Result<WireWatch, Failure> {
        WireWatch::open(self.names, packet).map_err(|error| {
            Failure::new(
                FailureCode::Internal,
                format!("its agent cannot watch the network devices: {error}"),
            )
        })
    }

    /// Reads the paths again on which no packet was answered. The test packets have made the agent probe them.
    async fn refresh_silent_paths(&self, targets: &mut [Target], outcomes: &[Outcome]) {
        if !outcomes.iter().any(Outcome::is_silent) {
            return;
        }
        let status = complete_status(&self.status).await;
        for (silent, _) in targets.iter_mut().zip(outcomes).filter(|(_, outcome)| outcome.is_silent()) {
            if let Some(path) = target(&status, silent.peer).path {
                let encryption_required = silent.must_encrypt();
                silent.path = Some(MethodStatus { encryption_required, ..path });
            }
        }
    }

    /// Returns the problems of all paths.
    fn findings(&self, source: &Source, targets: &[Target], results: &TestResults) -> Vec<Finding> {
        let TestResults { outcomes, readable } = results;
        let mut findings = Vec::new();
        for (number, (target, outcome)) in targets.iter().zip(outcomes).enumerate() {
            if target.must_encrypt() && readable.contains(&number) {
                let reason = "a test packet was readable on a network device";
                findings.push(outcome::finding(target, PathProblem::Readable, reason));
            }
            findings.extend(outcome::evaluate(self.names, target, source.largest_safe_size(), outcome));
        }

        // A transport that damages data counts as silent, although its port is open. The status has its warning.
        if self.status.borrow().found.iter().any(|problem| problem.kind == ProblemKind::DamagingPath) {
            findings.retain(|finding| finding.problem != PathProblem::SlowMethod);
        }
        findings
    }

    /// Tests each path after its delay, and meanwhile collects the unencrypted packets that `watch` sees.
    async fn test_all(
        &self,
        source: &Source,
        targets: &[Target],
        delays: Vec<Duration>,
        watch: Option<&WireWatch>,
    ) -> TestResults {
        let begun = Instant::now().max(*lock(&self.next_test));
        let tests = targets.iter().zip(delays).enumerate().map(|(number, (target, delay))| async move {
            tokio::time::sleep_until(begun + delay).await;
            *lock(&self.next_test) = Instant::now() + schedule::INTERVAL;
            self.test_path(source, target, number).await
        });
        let mut tests: FuturesOrdered<_> = tests.collect();

        let mut results = TestResults::default();
        loop {
            tokio::select! {
                outcome = tests.next() => match outcome {
                    Some(outcome) => results.outcomes.push(outcome),
                    None => break,
                },
                number = wire::next(watch) => {
                    results.readable.insert(number);
                }
            }
        }
        if let Some(watch) = watch {
            results.readable.extend(watch.drain());
        }
        results
    }

    /// Tests the path to one peer. The packets carry `number`, so that a readable one can be traced back to
    /// its test.
    async fn test_path(&self, from: &Source, target: &Target, number: usize) -> Outcome {
        let Some(address) = target.address else { return Outcome::NoAddress };
        let size = target.path.as_ref().and_then(|path| path.mtu).unwrap_or_else(|| from.largest_safe_size());
        let (pings, ipv6_loss, connection) = tokio::join!(
            from.ping_ipv4(address, number, size),
            from.ping_ipv6_for_loss(address, number, size),
            self.test_connection(from, target.peer, address)
        );
        match pings {
            Ok((pings, loss)) => {
                // A loss of IPv6 packets is a fault of its own only if IPv4 works.
                let ipv6_loss = if pings == Pings::Answered { ipv6_loss } else { None };
                Outcome::Tested { pings, loss, size, connection, ipv6_loss }
            }
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }

    /// Tests a TCP connection with data.
    async fn test_connection(&self, from: &Source, peer: PeerName, address: Ipv4Addr) -> Connection {
        let query = Query::Probe { send_to: from.unused_address };
        let answer = match (self.ask)(peer, query, schedule::PROBE_TIMEOUT).await {
            Ok(answer) => answer,
            Err(failure) => return Connection::NotTried(failure.message),
        };
        let ProbePort { port, token, mtu } = match serde_json::from_str(&answer) {
            Ok(probe_port) => probe_port,
            Err(error) => return Connection::NotTried(error.to_string()),
        };
        let Some(token) = ProbeToken::parse(&token) else {
            return Connection::NotTried("its agent sent an invalid token: see its version".to_owned());
        };

        let result = connection::test(from.address, (address, port).into(), &token).await;
        Connection::Tried { mtu, result }
    }
}

/// Measures the paths again that have lost the most pings, and replaces their samples. The samples of further
/// paths stay only if all those have proved lossy.
async fn confirm_loss(source: &Source, targets: &[Target], outcomes: &mut [Outcome]) {
    let mut suspects = Vec::new();
    for (number, (target, outcome)) in targets.iter().zip(outcomes).enumerate() {
        if let Some(address) = target.address
            && let Some(sample) = outcome.loss_mut().filter(|sample| sample.has_lost_pings())
        {
            suspects.push((number, address, sample));
        }
    }
    suspects.sort_by_key(|(_, _, sample)| Reverse(sample.percent()));
    let further = suspects.split_off(suspects.len().min(MAX_SECOND_SERIES));

    let measurements = suspects.into_iter().map(|(number, address, sample)| async move {
        source.measure_loss_again(address, number, sample).await;
        sample.is_lossy()
    });
    if join_all(measurements).await.contains(&false) {
        for (_, _, sample) in further {
            *sample = PathLoss::default();
        }
    }
}

/// Sends the packets with which a peer tests its firewall. The peer's pings show a missing path, so a failure
/// is only logged.
fn send_arrival_probe(status: &Status, from: Ipv4Addr, to: Ipv4Addr) {
    if let Err(error) = arrival_probe::send(from, to, ipv6_range(status)) {
        tracing::debug!(%error, %to, "cannot send a test packet");
    }
}

/// Describes the paths that NAT or a network without UDP limits. Omits those that have a finding.
fn limited_paths(targets: &[Target], findings: &[Finding]) -> Vec<LimitedPath> {
    let faultless =
        targets.iter().filter(|target| findings.iter().all(|finding| finding.peer != target.peer));
    faultless.filter_map(outcome::limited_path).collect()
}
