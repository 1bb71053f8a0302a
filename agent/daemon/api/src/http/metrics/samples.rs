//! Computes the value of each metric in `table`: from the status, from the `Recorder`, or from the figures of the process.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prometheus_client::metrics::counter::ConstCounter;
use weave_proto::PeerName;
use weave_proto::local::status::{
    CacheState, ConnectionState, DataEncryption, FlowLogStatus, IpamStatus, MethodName, MethodStatus,
    NodeStatus, PeerStatus, PeerTraffic, PolicyStatus, ProblemCategory, RouterStatus, ShareStatus, Status,
    TunnelStatus,
};
use weave_reporting::recorder::Recorder;
use weave_status::problems::Problems;
use weave_status::selection::PeerSelection;

use super::process::Process;
use super::{Writer, float, table};

impl Writer<'_> {
    pub(super) fn status(&mut self, status: &Status) -> fmt::Result {
        self.gauge(&table::READY, flag(status.is_ready()))?;
        let problems = ProblemCategory::ALL.map(|category| {
            let count = status.problems.iter().filter(|problem| problem.category == category).count();
            ([category.name(), category.severity().name()], float(count))
        });
        self.gauges(&table::PROBLEM_KINDS, problems)?;
        self.gauge(&table::WARNINGS, float(status.warnings.len()))?;
        self.gauges(&table::BUILD, [([status.version.as_str()], 1.0)])?;
        self.gauge(&table::STARTED, float(status.started_at))?;
        self.connections(&status.router)?;
        self.peers(status)?;
        self.reasons(&table::REFUSED, &status.router.refused)?;
        status.ipam.iter().try_for_each(|ipam| self.addresses(ipam))?;
        self.node(&status.node)?;
        status.tunnels.iter().try_for_each(|tunnels| self.tunnels(tunnels))
    }

    /// Writes only the present causes, because all of them would nearly double an agent's series.
    pub(super) fn causes(&mut self, problems: &Problems) -> fmt::Result {
        let kinds: BTreeSet<_> = problems.iter().map(|problem| problem.kind).collect();
        let samples = kinds.into_iter().map(|kind| ([kind.name(), kind.category().severity().name()], 1.0));
        self.gauges(&table::PROBLEM_CAUSES, samples)
    }

    fn connections(&mut self, router: &RouterStatus) -> fmt::Result {
        let mut counts = BTreeMap::new();
        for connection in &router.connections {
            let method = connection.method.as_ref();
            let name = method.map_or("unknown", |method| method.name.as_str());
            *counts.entry((connection.state, name, encryption(method))).or_insert(0_u64) += 1;
        }
        // States without connections have the value 0, because alerts on missing series are difficult.
        for state in ConnectionState::ALL {
            if !counts.keys().any(|(counted, _, _)| *counted == state) {
                counts.insert((state, "unknown", ""), 0);
            }
        }
        let samples = counts.into_iter();
        self.gauges(
            &table::CONNECTIONS,
            samples.map(|((state, method, encryption), count)| {
                ([state.name(), method, encryption], float(count))
            }),
        )?;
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
        // These are always present, because alerts on missing series are difficult.
        let mut paths =
            BTreeMap::from(["fastdp", "sleeve", "quic", "relay", "none"].map(|name| (name, 0_u64)));
        for peer in status.router.peers.iter().filter(|peer| peer.reachable && peer.name != status.name) {
            *paths.entry(method_name(peer, owners)).or_default() += 1;
        }
        self.gauges(&table::PATHS, paths.into_iter().map(|(name, count)| ([name], float(count))))?;
        let methods = status.router.peers.iter().filter_map(|peer| peer.method.as_ref());
        self.gauge(&table::LIMITED_PATHS, float(methods.filter(|method| method.obstacle.is_some()).count()))?;
        let received = || status.received.iter().map(|(transport, total)| ([transport.as_str()], total));
        self.counters(&table::RECEIVED_BYTES, received().map(|(labels, total)| (labels, total.bytes)))?;
        self.counters(&table::RECEIVED_PACKETS, received().map(|(labels, total)| (labels, total.packets)))
    }

    /// Writes the metrics of the other peers. Each metric adds a series per peer on each node, so there are few. In a mesh with
    /// many nodes, only selected peers have series.
    fn peers(&mut self, status: &Status) -> fmt::Result {
        let shares = || status.ipam.iter().flat_map(|ipam| &ipam.shares);
        let owners = shares().map(|share| share.peer).collect();
        self.totals(status, &owners)?;
        let selected = PeerSelection::new(status).map(PeerSelection::into_set);
        let has_series = |peer| peer != status.name && selected.as_ref().is_none_or(|it| it.contains(&peer));
        let excused = weave_status::absence::excused(status);
        let others = || {
            status
                .router
                .peers
                .iter()
                .filter(|peer| peer.name != status.name && !excused.contains_key(&peer.name))
        };
        // Labels are borrowed, so this list owns the names as texts.
        let listed: Vec<(&PeerStatus, String)> =
            others().filter(|peer| has_series(peer.name)).map(|peer| (peer, peer.name.to_string())).collect();
        self.gauge(&table::OMITTED_PEERS, float(others().count() - listed.len()))?;
        let peers = || listed.iter().map(|(peer, name)| (*peer, [name.as_str(), peer.nickname.as_str()]));
        let reachable = peers().map(|(peer, [name, nickname])| {
            let labels = [name, nickname, method_name(peer, &owners), encryption(peer.method.as_ref())];
            (labels, flag(peer.reachable))
        });
        // The status lists an unreachable peer for a minute only. If that peer owns addresses, its series must stay, with 0.
        let is_listed = |share: &&ShareStatus| listed.iter().any(|(peer, _)| peer.name == share.peer);
        let lost_owners: Vec<_> = shares()
            .filter(|share| {
                !share.reachable
                    && !excused.contains_key(&share.peer)
                    && has_series(share.peer)
                    && !is_listed(share)
            })
            .map(|share| (share.peer.to_string(), share.nickname.as_ref().map_or("", |name| name.as_str())))
            .collect();
        let lost = lost_owners.iter().map(|(name, nickname)| ([name.as_str(), *nickname, "none", ""], 0.0));
        self.gauges(&table::PEER_REACHABLE, reachable.chain(lost))?;
        let outside = shares().filter(|share| share.outside && has_series(share.peer));
        let outside: Vec<_> = outside.map(|share| share.peer.to_string()).collect();
        self.gauges(&table::PEER_OUTSIDE, outside.iter().map(|name| ([name.as_str()], 1.0)))?;
        let round_trips = peers()
            .filter_map(|(peer, labels)| Some((labels, float(peer.method.as_ref()?.round_trip_us?) / 1e6)));
        self.gauges(&table::PEER_ROUND_TRIP, round_trips)?;
        let traffic = peers().flat_map(|(peer, [name, nickname])| {
            let by_tunnel = status.tunnels.as_ref().and_then(|tunnels| tunnels.peers.get(&peer.name));
            [("vxlan", status.node.vxlan_peers.get(&peer.name)), ("tunnel", by_tunnel)]
                .into_iter()
                .filter_map(move |(transport, traffic)| Some(([name, nickname, transport], traffic?)))
        });
        self.traffic(&traffic.collect::<Vec<_>>())?;
        let rekeys = peers().filter_map(|(peer, labels)| {
            let method = peer.method.as_ref().filter(|method| method.encrypted)?;
            Some((labels, method.session?.rekeys))
        });
        self.counters(&table::PEER_REKEYS, rekeys)
    }

    /// Writes counters by peer, nickname and transport.
    fn traffic(&mut self, traffic: &[([&str; 3], &PeerTraffic)]) -> fmt::Result {
        self.counters(&table::PEER_BYTES, traffic.iter().map(|&(labels, it)| (labels, it.received_bytes)))?;
        self.counters(
            &table::PEER_PACKETS,
            traffic.iter().map(|&(labels, it)| (labels, it.received_packets)),
        )?;
        let drops = traffic.iter().flat_map(|&([name, nickname, transport], it)| {
            it.drops.iter().map(move |(reason, &count)| ([name, nickname, transport, reason.as_str()], count))
        });
        self.counters(&table::PEER_DROPS, drops)
    }

    fn addresses(&mut self, ipam: &IpamStatus) -> fmt::Result {
        self.gauges(&table::IPS, [(["local-used"], float(ipam.allocations.len()))])?;
        let all = float(ipam.range.len());
        self.gauge(&table::MAX_IPS, all)?;
        let lost = || ipam.shares.iter().filter(|share| !share.reachable);
        self.gauge(&table::IPAM_UNREACHABLE, float(lost().count()))?;
        let lost_addresses: u128 = lost().map(|share| u128::from(share.addresses)).sum();
        self.gauge(&table::IPAM_UNREACHABLE_SHARE, float(lost_addresses) * 100.0 / all)?;
        let claims = ipam.pending_claims.unwrap_or(0);
        self.gauge(&table::PENDING_ALLOCATES, float(ipam.pending.len() - claims))?;
        self.gauge(&table::PENDING_CLAIMS, float(claims))?;
        self.gauge(&table::IPAM_READY, flag(ipam.ready))?;
        // Only the share of this peer has a number of active addresses.
        let (own, used) =
            ipam.shares.iter().find_map(|it| Some((it.addresses, it.active?))).unwrap_or_default();
        self.gauge(&table::OWNED_IPS, float(own))?;
        self.gauge(&table::FREE_IPS, float(own.saturating_sub(used + ipam.quarantined)))?;
        self.gauge(&table::QUARANTINED_IPS, float(ipam.quarantined))?;
        self.gauge(&table::RING_ENTRIES, float(ipam.entries.len()))
    }

    fn node(&mut self, node: &NodeStatus) -> fmt::Result {
        self.gauge(&table::PODS, float(node.pods))?;
        node.mtu.iter().try_for_each(|&mtu| self.gauge(&table::POD_MTU, float(mtu)))?;
        self.gauge(&table::PROBLEMS, float(node.problems.len()))?;
        self.reasons(&table::REPAIRS, &node.repairs)?;
        self.reasons(&table::DROPS, &node.drops)?;
        if let Some(cache) = &node.flow_cache {
            self.gauge(&table::CACHE_ENABLED, flag(cache.state == CacheState::On))?;
            self.gauge(&table::CACHED_FLOWS, float(cache.flows))?;
            self.counter(&table::CACHED_PACKETS, cache.packets)?;
        }
        node.policies.iter().try_for_each(|policies| self.policies(policies))?;
        node.flow_log.iter().try_for_each(|flow_log| self.flow_log(flow_log))
    }

    /// Writes two series for each pair of namespaces. The status has a limited number of pairs.
    fn flow_log(&mut self, status: &FlowLogStatus) -> fmt::Result {
        let connections = status.connections.iter().flat_map(|pair| {
            let labels = |verdict| [pair.source.as_str(), pair.destination.as_str(), verdict];
            [(labels("allowed"), pair.allowed), (labels("denied"), pair.denied)]
        });
        self.counters(&table::LOGGED_CONNECTIONS, connections)?;
        self.gauge(&table::LOGGED_FLOWS, float(status.flows))?;
        self.counter(&table::UNLISTED_CONNECTIONS, status.unlisted)
    }

    fn policies(&mut self, status: &PolicyStatus) -> fmt::Result {
        self.gauge(&table::POLICIES, float(status.policies))?;
        self.gauge(&table::POLICY_PODS, float(status.pods))?;
        self.gauge(&table::POLICY_ERRORS, float(status.errors))?;
        let mut by_port = BTreeMap::new();
        for denied in &status.denied {
            let key = (denied.protocol.to_lowercase(), denied.port.to_string());
            *by_port.entry(key).or_insert(0) += denied.packets;
        }
        let blocked =
            by_port.iter().map(|((protocol, port), packets)| ([protocol.as_str(), port.as_str()], *packets));
        self.counters(&table::BLOCKED, blocked)?;
        let ports: Vec<_> = status.denied.iter().map(|denied| denied.port.to_string()).collect();
        let denied = status.denied.iter().zip(&ports).map(|(it, port)| {
            ([it.policy.as_str(), it.direction.as_str(), it.protocol.as_str(), port.as_str()], it.packets)
        });
        self.counters(&table::DENIED, denied)
    }

    fn tunnels(&mut self, tunnels: &TunnelStatus) -> fmt::Result {
        self.counter(&table::TUNNEL_SENT, tunnels.sent_bytes)?;
        self.counter(&table::TUNNEL_RECEIVED, tunnels.received_bytes)?;
        self.counter(&table::TUNNEL_OPENED, tunnels.opened_records)?;
        self.counter(&table::TUNNEL_RELAYED, tunnels.relayed_frames)?;
        self.reasons(&table::TUNNEL_DROPS, &tunnels.drops_with_former_names())?;
        self.reasons(&table::TUNNEL_FALLBACKS, &tunnels.fallbacks)
    }

    pub(super) fn recorder(&mut self, recorder: &Recorder) -> fmt::Result {
        self.metric(&table::MESSAGES_SENT, &recorder.sent.count)?;
        self.metric(&table::MESSAGES_RECEIVED, &recorder.received.count)?;
        self.metric(&table::BYTES_SENT, &recorder.sent.bytes)?;
        self.metric(&table::BYTES_RECEIVED, &recorder.received.bytes)?;
        self.metric(&table::TURNS, &recorder.turns)?;
        self.metric(&table::CNI, &recorder.cni)
    }

    pub(super) fn process(&mut self, process: &Process) -> fmt::Result {
        self.metric(&table::PROCESSOR_WAIT, &ConstCounter::new(process.processor.waiting.as_secs_f64()))?;
        self.metric(&table::THROTTLED, &ConstCounter::new(process.processor.throttled.as_secs_f64()))?;
        if let Some(seconds) = process.cpu_seconds {
            self.metric(&table::CPU, &ConstCounter::new(seconds))?;
        }
        let gauges = [
            (&table::OPEN_FDS, process.open_fds),
            (&table::MAX_FDS, process.max_fds),
            (&table::VIRTUAL_MEMORY, process.virtual_bytes),
            (&table::RESIDENT_MEMORY, process.resident_bytes),
            (&table::PROCESS_START, process.started),
            (&table::THREADS, process.threads),
        ];
        // Values that the kernel does not report are left out.
        gauges.into_iter().try_for_each(|(metric, value)| value.map_or(Ok(()), |it| self.gauge(metric, it)))
    }

    /// Writes counters by the value of their only label.
    fn reasons(&mut self, metric: &table::Metric, counts: &BTreeMap<String, u64>) -> fmt::Result {
        self.counters(metric, counts.iter().map(|(reason, count)| ([reason.as_str()], *count)))
    }
}

/// Returns the label for the method that carries the packets to a peer. A peer without a method is `unused` instead of `none`
/// if it owns no addresses for pods.
fn method_name(peer: &PeerStatus, owners: &BTreeSet<PeerName>) -> &'static str {
    let name = peer.method.as_ref().map_or(MethodName::None, |method| method.name);
    if name == MethodName::None && !owners.contains(&peer.name) { "unused" } else { name.as_str() }
}

/// Returns Weave Net's label for the encryption of a path.
fn encryption(method: Option<&MethodStatus>) -> &'static str {
    if method.is_some_and(|method| method.encrypted) { "yes" } else { "" }
}

const fn flag(value: bool) -> f64 {
    if value { 1.0 } else { 0.0 }
}
