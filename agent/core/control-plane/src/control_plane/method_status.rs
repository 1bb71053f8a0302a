//! Describes the path of the pods' packets to a peer, for `weave status`.
//!
//! A *method* is the transport of these packets. The fastest is `fastdp`, the kernel's VXLAN. An *obstacle*
//! is a NAT, a firewall or a network without UDP between two peers.

use std::time::{Duration, Instant};

use weave_paths::{Method, Path, PathReport, Via};
use weave_proto::PeerName;
use weave_proto::local::status::{MethodName, MethodStatus, Obstacle};
use weave_proto::peer::Features;

use super::ControlPlane;

/// How long the last path to a reachable peer may be silent before the status says that there is none. VXLAN
/// still carries packets if only the peer's agent has died, and that peer is unreachable by then.
const MAX_SILENCE: Duration = Duration::from_secs(60);

impl ControlPlane {
    /// Returns the method to a peer. Its reason names the obstacle, if that may keep the packets from
    /// `fastdp`.
    pub(super) fn method(&self, peer: PeerName, mtu: Option<u32>, now: Instant) -> Option<MethodStatus> {
        let mut report = self.overlay.report(peer, now)?;
        if let Some(silence) = report.silence.filter(|&silence| silence >= MAX_SILENCE)
            && self.topology.is_reachable(peer)
        {
            let reason = format!("no path has replied for {} s", silence.as_secs());
            report =
                PathReport { path: None, reason, encrypted: false, round_trip: None, loss: None, ..report };
        }
        let is_fastest = report.path == Some(Path::direct(Method::FastDp));
        let mut status = method_status(report, mtu);
        status.obstacle = if is_fastest { None } else { self.topology.obstacle(peer) };
        if let Some(obstacle) = status.obstacle {
            for end in [self.me, peer] {
                if let Some(sentence) = self.describe_obstacle(end, obstacle) {
                    status.reason += &format!("; {sentence}");
                }
            }
        }
        Some(status)
    }

    /// Says how one end of a path causes its obstacle. `None` if it does not, or has no known nickname.
    fn describe_obstacle(&self, end: PeerName, obstacle: Obstacle) -> Option<String> {
        let nickname = self.nickname(end)?;
        match obstacle {
            Obstacle::Nat | Obstacle::TwoNats => match self.topology.nat(end) {
                Some(nat) => Some(format!("{nickname} is behind {}", nat.kind)),
                None if self.topology.has_feature(end, Features::BEHIND_FIREWALL) => {
                    Some(format!("{nickname} is behind a firewall"))
                }
                None if self.topology.has_feature(end, Features::BEHIND_NAT) => {
                    Some(format!("{nickname} is behind a NAT"))
                }
                None => None,
            },
            Obstacle::Tcp | Obstacle::NoUdp if self.topology.has_feature(end, Features::USES_TCP) => {
                Some(format!("{nickname} gets no answer by UDP"))
            }
            Obstacle::Tcp | Obstacle::NoUdp => None,
        }
    }
}

fn method_status(report: PathReport, mtu: Option<u32>) -> MethodStatus {
    let round_trip_us = report.round_trip.map(|trip| u64::try_from(trip.as_micros()).unwrap_or(u64::MAX));
    let mut status = MethodStatus {
        name: MethodName::None,
        reason: report.reason,
        mtu: None,
        measuring_mtu: report.is_measuring_mtu,
        encrypted: report.encrypted,
        encryption_required: report.encryption_cause.is_some(),
        encryption_cause: report.encryption_cause,
        via: None,
        by: None,
        blocked: report.blocked.iter().copied().map(method_name).collect(),
        round_trip_us,
        loss: report.loss,
        rejected: report.rejected,
        obstacle: None,
        // The agent adds it from the data plane.
        session: None,
    };

    let Some(path) = report.path else { return status };
    status.mtu = effective_mtu(report.mtu, mtu);
    match path.via {
        Via::Direct => status.name = method_name(path.method),
        Via::Relay(relay) => {
            status.name = MethodName::Relay;
            status.via = Some(relay);
            status.by = Some(path.method.to_string());
        }
    }
    status
}

const fn method_name(method: Method) -> MethodName {
    match method {
        Method::FastDp => MethodName::FastDp,
        Method::Sleeve => MethodName::Sleeve,
        Method::Quic => MethodName::Quic,
    }
}

/// Returns the smaller of the two MTUs that are known.
fn effective_mtu(of_path: Option<u32>, of_node: Option<u32>) -> Option<u32> {
    of_path.into_iter().chain(of_node).min()
}
