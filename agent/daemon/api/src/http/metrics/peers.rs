//! Computes the metrics of connections and peers from the status.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_proto::PeerName;
use weave_proto::local::status::{
    ConnectionState, DataEncryption, MethodName, MethodStatus, PeerStatus, PeerTraffic, RouterStatus,
    ShareStatus, Status,
};
use weave_status::selection::PeerSelection;

use super::{Writer, flag, float, table};

const MICROSECONDS_PER_SECOND: f64 = 1e6;

/// Weave Net's values of the label `encryption`.
const ENCRYPTED: &str = "yes";
const UNENCRYPTED: &str = "";

/// The labels of `weave_connections`, in the order of its series.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionLabels {
    state: ConnectionState,
    method: &'static str,
    encryption: &'static str,
}

/// A peer with series of its own.
struct ListedPeer<'a> {
    status: &'a PeerStatus,
    /// The peer's name as a text, which labels can borrow.
    name: String,
}

impl ListedPeer<'_> {
    /// Returns the values of the labels `peer` and `nickname`.
    fn labels(&self) -> [&str; 2] {
        [self.name.as_str(), self.status.nickname.as_str()]
    }
}

/// The other peers, by the series that they get.
#[derive(Default)]
struct PeerSeries<'a> {
    listed: Vec<ListedPeer<'a>>,
    /// How many peers have no series, because the mesh is large.
    omitted: u64,
    /// The unreachable owners of addresses that the status no longer lists as peers. It drops a peer a
    /// minute after it is lost, but an alert needs `weave_peer_reachable` to stay, with the value 0.
    lost_owners: Vec<&'a ShareStatus>,
    /// The names of the owners that are outside the cluster.
    outside: Vec<String>,
}

impl<'a> PeerSeries<'a> {
    /// Selects the peers. One whose absence is normal is neither listed nor lost, so it raises no alert.
    fn select(status: &'a Status, shares: &'a [ShareStatus]) -> Self {
        // A small mesh has no selection: all peers get series.
        let selected = PeerSelection::new(status).map(PeerSelection::into_set);
        let has_series =
            |peer| peer != status.name && selected.as_ref().is_none_or(|set| set.contains(&peer));
        let excused = weave_status::absence::excused(status);

        let mut series = Self::default();
        for peer in &status.router.peers {
            if peer.name == status.name || excused.contains_key(&peer.name) {
                continue;
            }
            if has_series(peer.name) {
                series.listed.push(ListedPeer { status: peer, name: peer.name.to_string() });
            } else {
                series.omitted += 1;
            }
        }

        for share in shares.iter().filter(|share| has_series(share.peer)) {
            let is_missing = !share.reachable && !excused.contains_key(&share.peer);
            if is_missing && !series.is_listed(share.peer) {
                series.lost_owners.push(share);
            }
            if share.outside {
                series.outside.push(share.peer.to_string());
            }
        }
        series
    }

    fn is_listed(&self, name: PeerName) -> bool {
        self.listed.iter().any(|peer| peer.status.name == name)
    }
}

impl Writer<'_> {
    fn connections(&mut self, router: &RouterStatus) -> fmt::Result {
        let mut counts = BTreeMap::new();
        for connection in &router.connections {
            let method = connection.method.as_ref();
            let labels = ConnectionLabels {
                state: connection.state,
                method: method.map_or("unknown", |method| method.name.as_str()),
                encryption: encryption(method),
            };
            *counts.entry(labels).or_insert(0_u64) += 1;
        }
        // States without connections have the value 0, because alerts on missing series are difficult.
        for state in ConnectionState::ALL {
            if !counts.keys().any(|labels| labels.state == state) {
                counts.insert(ConnectionLabels { state, method: "unknown", encryption: UNENCRYPTED }, 0);
            }
        }
        let mut samples = Vec::new();
        for (ConnectionLabels { state, method, encryption }, count) in counts {
            samples.push(([state.name(), method, encryption], float(count)));
        }
        self.gauges(&table::CONNECTIONS, samples)
    }

    /// Writes the metrics of the connections, and the numbers of peers and targets.
    pub(super) fn router(&mut self, router: &RouterStatus) -> fmt::Result {
        self.connections(router)?;
        self.counter(&table::TERMINATIONS, router.terminations)?;
        let other_secrets = router.connections.iter().filter(|connection| connection.other_secret).count();
        self.gauge(&table::OTHER_SECRETS, float(other_secrets))?;

        let reachable = router.peers.iter().filter(|peer| peer.reachable).count();
        let lost = router.peers.len() - reachable;
        self.gauges(&table::PEERS, [(["reachable"], float(reachable)), (["unreachable"], float(lost))])?;
        self.gauge(&table::TARGETS, float(router.targets.len()))?;
        self.gauge(&table::ENCRYPTS, flag(router.encryption.data == DataEncryption::Enabled))
    }

    /// Writes the totals of all peers. `owners` are the peers that have a share of the range.
    fn totals(&mut self, status: &Status, owners: &BTreeSet<PeerName>) -> fmt::Result {
        let reachable =
            || status.router.peers.iter().filter(|peer| peer.reachable && peer.name != status.name);
        self.gauges(&table::PATHS, count_by_method(reachable(), owners))?;
        let must_encrypt =
            |peer: &&PeerStatus| peer.method.as_ref().is_some_and(|method| method.encryption_required);
        self.gauges(&table::MUST_ENCRYPT, count_by_method(reachable().filter(must_encrypt), owners))?;

        let methods = status.router.peers.iter().filter_map(|peer| peer.method.as_ref());
        self.gauge(&table::LIMITED_PATHS, float(methods.filter(|method| method.obstacle.is_some()).count()))?;

        let bytes = status.received.iter().map(|(transport, total)| ([transport.as_str()], total.bytes));
        self.counters(&table::RECEIVED_BYTES, bytes)?;
        let packets = status.received.iter().map(|(transport, total)| ([transport.as_str()], total.packets));
        self.counters(&table::RECEIVED_PACKETS, packets)
    }

    /// Writes the metrics of the other peers. Each metric adds a series per peer on each node, so there are
    /// few. In a mesh with many nodes, only selected peers have series.
    pub(super) fn peers(&mut self, status: &Status) -> fmt::Result {
        let shares: &[ShareStatus] = status.ipam.as_ref().map_or(&[], |ipam| &ipam.shares);
        let owners = shares.iter().map(|share| share.peer).collect();
        self.totals(status, &owners)?;

        let PeerSeries { listed, omitted, lost_owners, outside } = PeerSeries::select(status, shares);
        self.gauge(&table::OMITTED_PEERS, float(omitted))?;
        self.reachability(&listed, &lost_owners, &owners)?;
        self.gauges(&table::PEER_OUTSIDE, outside.iter().map(|name| ([name.as_str()], 1.0)))?;
        self.round_trips(&listed)?;
        self.losses(&listed)?;
        self.traffic(status, &listed)?;
        self.rekeys(&listed)
    }

    fn reachability(
        &mut self,
        listed: &[ListedPeer<'_>],
        lost_owners: &[&ShareStatus],
        owners: &BTreeSet<PeerName>,
    ) -> fmt::Result {
        let mut samples = Vec::new();
        for peer in listed {
            let [name, nickname] = peer.labels();
            let labels =
                [name, nickname, method_name(peer.status, owners), encryption(peer.status.method.as_ref())];
            samples.push((labels, flag(peer.status.reachable)));
        }

        let lost_names: Vec<_> = lost_owners.iter().map(|share| share.peer.to_string()).collect();
        for (share, name) in lost_owners.iter().zip(&lost_names) {
            let nickname = share.nickname.as_ref().map_or("", |nickname| nickname.as_str());
            samples.push(([name.as_str(), nickname, MethodName::None.as_str(), UNENCRYPTED], 0.0));
        }
        self.gauges(&table::PEER_REACHABLE, samples)
    }

    fn round_trips(&mut self, listed: &[ListedPeer<'_>]) -> fmt::Result {
        let mut samples = Vec::new();
        for peer in listed {
            if let Some(method) = &peer.status.method
                && let Some(microseconds) = method.round_trip_us
            {
                samples.push((peer.labels(), float(microseconds) / MICROSECONDS_PER_SECOND));
            }
        }
        self.gauges(&table::PEER_ROUND_TRIP, samples)
    }

    fn losses(&mut self, listed: &[ListedPeer<'_>]) -> fmt::Result {
        let samples = listed
            .iter()
            .filter_map(|peer| Some((peer.labels(), peer.status.method.as_ref()?.loss?.ratio())));
        self.gauges(&table::PEER_LOSS, samples)
    }

    /// Writes counters by peer, nickname and transport.
    fn traffic(&mut self, status: &Status, listed: &[ListedPeer<'_>]) -> fmt::Result {
        let mut series: Vec<([&str; 3], &PeerTraffic)> = Vec::new();
        for peer in listed {
            let [name, nickname] = peer.labels();
            if let Some(traffic) = status.node.vxlan_peers.get(&peer.status.name) {
                series.push(([name, nickname, "vxlan"], traffic));
            }
            if let Some(tunnels) = &status.tunnels
                && let Some(traffic) = tunnels.peers.get(&peer.status.name)
            {
                series.push(([name, nickname, "tunnel"], traffic));
            }
        }

        let bytes = series.iter().map(|&(labels, traffic)| (labels, traffic.received_bytes));
        self.counters(&table::PEER_BYTES, bytes)?;
        let packets = series.iter().map(|&(labels, traffic)| (labels, traffic.received_packets));
        self.counters(&table::PEER_PACKETS, packets)?;

        let mut drops = Vec::new();
        for ([name, nickname, transport], traffic) in series {
            for (reason, &count) in &traffic.drops {
                drops.push(([name, nickname, transport, reason.as_str()], count));
            }
        }
        self.counters(&table::PEER_DROPS, drops)
    }

    fn rekeys(&mut self, listed: &[ListedPeer<'_>]) -> fmt::Result {
        let mut samples = Vec::new();
        for peer in listed {
            if let Some(method) = &peer.status.method
                && method.encrypted
                && let Some(session) = method.session
            {
                samples.push((peer.labels(), session.rekeys));
            }
        }
        self.counters(&table::PEER_REKEYS, samples)
    }
}

/// Returns the label for the method that carries the packets to a peer. A peer without a method is `unused`
/// instead of `none` if it owns no addresses for pods.
fn method_name(peer: &PeerStatus, owners: &BTreeSet<PeerName>) -> &'static str {
    let name = peer.method.as_ref().map_or(MethodName::None, |method| method.name);
    if name == MethodName::None && !owners.contains(&peer.name) { "unused" } else { name.as_str() }
}

/// Returns the number of peers per method. The usual methods are always present, because alerts on missing
/// series are difficult.
fn count_by_method<'a>(
    peers: impl Iterator<Item = &'a PeerStatus>,
    owners: &BTreeSet<PeerName>,
) -> Vec<([&'a str; 1], f64)> {
    let mut counts = BTreeMap::from(["fastdp", "sleeve", "quic", "relay", "none"].map(|name| (name, 0_u64)));
    for peer in peers {
        *counts.entry(method_name(peer, owners)).or_default() += 1;
    }
    counts.into_iter().map(|(name, count)| ([name], float(count))).collect()
}

/// Returns Weave Net's label for the encryption of a path.
fn encryption(method: Option<&MethodStatus>) -> &'static str {
    if method.is_some_and(|method| method.encrypted) { ENCRYPTED } else { UNENCRYPTED }
}
