//! Computes the value of each metric in `table`: from the status, from the `Recorder`, or from the figures of
//! the process.
//!
//! The metrics of connections and peers are in `peers`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prometheus_client::metrics::counter::ConstCounter;
use weave_proto::local::status::{
    CacheState, FlowLogStatus, IpamStatus, NodeStatus, PolicyStatus, ProblemCategory, Status, TunnelStatus,
};
use weave_reporting::recorder::Recorder;
use weave_status::problems::Problems;

use super::process::Process;
use super::{Writer, flag, float, table};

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

        self.router(&status.router)?;
        self.peers(status)?;
        self.counters_by_label(&table::REFUSED, &status.router.refused)?;
        if let Some(ipam) = &status.ipam {
            self.addresses(ipam)?;
        }
        self.node(&status.node)?;
        if let Some(tunnels) = &status.tunnels {
            self.tunnels(tunnels)?;
        }
        Ok(())
    }

    /// Writes only the present causes, because all of them would nearly double an agent's series.
    pub(super) fn causes(&mut self, problems: &Problems) -> fmt::Result {
        let kinds: BTreeSet<_> = problems.iter().map(|problem| problem.kind).collect();
        let samples = kinds.into_iter().map(|kind| ([kind.name(), kind.category().severity().name()], 1.0));
        self.gauges(&table::PROBLEM_CAUSES, samples)
    }

    fn addresses(&mut self, ipam: &IpamStatus) -> fmt::Result {
        self.gauges(&table::IPS, [(["local-used"], float(ipam.allocations.len()))])?;
        let all = float(ipam.range.len());
        self.gauge(&table::MAX_IPS, all)?;

        let lost: Vec<_> = ipam.shares.iter().filter(|share| !share.reachable).collect();
        self.gauge(&table::IPAM_UNREACHABLE, float(lost.len()))?;
        let lost_addresses: u128 = lost.iter().map(|share| u128::from(share.addresses)).sum();
        self.gauge(&table::IPAM_UNREACHABLE_SHARE, float(lost_addresses) * 100.0 / all)?;

        // A claim is a request for a certain address. `pending` includes the claims.
        let claims = ipam.pending_claims.unwrap_or(0);
        self.gauge(&table::PENDING_ALLOCATES, float(ipam.pending.len().saturating_sub(claims)))?;
        self.gauge(&table::PENDING_CLAIMS, float(claims))?;
        self.gauge(&table::IPAM_READY, flag(ipam.ready))?;

        // Only the share of this peer has a number of active addresses.
        let own_share = ipam.shares.iter().find(|share| share.active.is_some());
        let own = own_share.map_or(0, |share| share.addresses);
        let used = own_share.and_then(|share| share.active).unwrap_or(0);
        self.gauge(&table::OWNED_IPS, float(own))?;
        self.gauge(&table::FREE_IPS, float(own.saturating_sub(used + ipam.quarantined)))?;
        self.gauge(&table::QUARANTINED_IPS, float(ipam.quarantined))?;
        self.gauge(&table::RING_ENTRIES, float(ipam.entries.len()))
    }

    fn node(&mut self, node: &NodeStatus) -> fmt::Result {
        self.gauge(&table::PODS, float(node.pods))?;
        if let Some(mtu) = node.mtu {
            self.gauge(&table::POD_MTU, float(mtu))?;
        }
        self.gauge(&table::PROBLEMS, float(node.problems.len()))?;
        self.counters_by_label(&table::REPAIRS, &node.repairs)?;
        self.counters_by_label(&table::DROPS, &node.drops)?;

        if let Some(cache) = &node.flow_cache {
            self.gauge(&table::CACHE_ENABLED, flag(cache.state == CacheState::On))?;
            self.gauge(&table::CACHED_FLOWS, float(cache.flows))?;
            self.counter(&table::CACHED_PACKETS, cache.packets)?;
        }
        if let Some(policies) = &node.policies {
            self.policies(policies)?;
        }
        if let Some(flow_log) = &node.flow_log {
            self.flow_log(flow_log)?;
        }
        Ok(())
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

        // Weave Net's metric has only the protocol, in lower case, and the port.
        let mut by_port = BTreeMap::new();
        for denied in &status.denied {
            let key = (denied.protocol.to_lowercase(), denied.port.to_string());
            *by_port.entry(key).or_insert(0) += denied.packets;
        }
        let blocked =
            by_port.iter().map(|((protocol, port), packets)| ([protocol.as_str(), port.as_str()], *packets));
        self.counters(&table::BLOCKED, blocked)?;

        let ports: Vec<_> = status.denied.iter().map(|denied| denied.port.to_string()).collect();
        let denied = status.denied.iter().zip(&ports).map(|(denied, port)| {
            (
                [denied.policy.as_str(), denied.direction.as_str(), denied.protocol.as_str(), port.as_str()],
                denied.packets,
            )
        });
        self.counters(&table::DENIED, denied)
    }

    fn tunnels(&mut self, tunnels: &TunnelStatus) -> fmt::Result {
        self.counter(&table::TUNNEL_SENT, tunnels.sent_bytes)?;
        self.counter(&table::TUNNEL_RECEIVED, tunnels.received_bytes)?;
        self.counter(&table::TUNNEL_OPENED, tunnels.opened_records)?;
        self.counter(&table::TUNNEL_RELAYED, tunnels.relayed_frames)?;
        self.counters_by_label(&table::TUNNEL_DROPS, &tunnels.drops)?;
        self.counters_by_label(&table::TUNNEL_FALLBACKS, &tunnels.fallbacks)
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
        for (metric, value) in gauges {
            if let Some(value) = value {
                self.gauge(metric, value)?;
            }
        }
        Ok(())
    }

    /// Writes counters by the value of their only label.
    fn counters_by_label(&mut self, metric: &table::Metric, counts: &BTreeMap<String, u64>) -> fmt::Result {
        self.counters(metric, counts.iter().map(|(reason, count)| ([reason.as_str()], *count)))
    }
}
