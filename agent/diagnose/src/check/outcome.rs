//! Turns the results of the pings and the TCP connection to one peer into the findings that `weave check`
//! shows.
//!
//! A *method* is a transport between two nodes, such as `fastdp` (in the kernel) or `sleeve` (in the agent).
//!
//! A finding names a cause only if the results rule out the others. Packet loss also makes connections time out,
//! probes fail and the measured MTU shrink, so a lossy path gets none of those findings.

use weave_proto::Names;
use weave_proto::local::status::{MethodName, MethodStatus};
use weave_proto::peer::check::{Finding, LimitedPath, PathProblem};
use weave_status::problems::methods;

use super::Target;
use super::loss::PathLoss;

/// A path may carry this many bytes less than the MTU without a finding. The largest packets of `fastdp` and
/// `sleeve` differ, and the search for the largest packet is inexact.
pub(crate) const MTU_TOLERANCE: u32 = 20;

/// The longest reason in characters. It may contain a text of the other node, and a thousand reasons must fit
/// into a report.
const MAX_REASON: usize = 150;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// This node does not know the peer's address.
    NoAddress,
    /// The test cannot run on this node.
    Failed(String),
    Tested {
        pings: Pings,
        loss: PathLoss,
        /// The size of the large ping: the largest packet that the path should carry.
        size: u32,
        connection: Connection,
        /// Which IPv6 packets were lost, although those of IPv4 were answered.
        ipv6_loss: Option<String>,
    },
}

impl Outcome {
    /// Returns the samples of loss, if the test has sent pings.
    pub(super) const fn loss_mut(&mut self) -> Option<&mut PathLoss> {
        if let Self::Tested { loss, .. } = self { Some(loss) } else { None }
    }

    /// Returns whether neither the pings nor the connection got any reply.
    pub(super) const fn is_silent(&self) -> bool {
        matches!(self, Self::Tested { pings: Pings::AllLost, connection, .. } if !connection.was_open())
    }
}

/// The result of the small pings, and of the large ones that follow them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pings {
    AllLost,
    LargeLost,
    /// Small pings are answered, and nothing shows that all large ones are lost.
    Answered,
}

/// The result of the TCP connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Connection {
    /// The peer's agent opened no port, for this reason.
    NotTried(String),
    /// The peer opened a port.
    Tried {
        /// The largest packet that the pods of the peer's node can send, in bytes.
        mtu: Option<u32>,
        /// Whether the data came back.
        result: Result<(), ConnectionError>,
    },
}

impl Connection {
    /// Returns whether it was established, so the path carries packets in both directions.
    const fn was_open(&self) -> bool {
        matches!(self, Self::Tried { result: Ok(()) | Err(ConnectionError::NoData(_)), .. })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ConnectionError {
    NotConnected(String),
    /// The connection carried no data, or not all.
    NoData(String),
}

pub(super) fn finding(target: &Target, problem: PathProblem, reason: impl Into<String>) -> Finding {
    let reason = reason.into().chars().take(MAX_REASON).collect();
    Finding { peer: target.peer, problem, reason, probes_lost: false }
}

/// Returns the problems on the path to a peer. `mtu` is the largest packet of this node's pods, in bytes.
pub(super) fn evaluate(names: &Names, target: &Target, mtu: u32, outcome: &Outcome) -> Vec<Finding> {
    match outcome {
        // This is no failure, because the other node's pods may well be connected.
        Outcome::NoAddress => {
            let reason = "one node does not know the other's address in the overlay";
            vec![finding(target, PathProblem::NotTested, reason)]
        }
        Outcome::Failed(error) => {
            vec![finding(target, PathProblem::NotTested, format!("cannot send: {error}"))]
        }
        Outcome::Tested { .. } if outcome.is_silent() => {
            let probes_lost = target.path.as_ref().is_some_and(has_only_silent_methods);
            vec![Finding { probes_lost, ..finding(target, PathProblem::NoReply, path_reason(target)) }]
        }
        Outcome::Tested { pings, loss, size, connection, ipv6_loss } => {
            let mut findings = Vec::new();
            if let Some(reason) = ipv6_loss {
                findings.push(finding(target, PathProblem::Ipv6Lost, reason));
            }
            // If all pings are lost although TCP works, the node only ignores pings. Then assume that large
            // packets arrive.
            if *pings == Pings::LargeLost {
                let reason = format!("packets of {size} bytes are lost, smaller ones arrive");
                findings.push(finding(target, PathProblem::LargePacketsLost, reason));
            }
            if loss.is_lossy() {
                findings.push(finding(target, PathProblem::PacketLoss, loss.describe()));
                return findings;
            }
            findings.extend(connection_finding(target, connection, *pings));
            findings.extend(slow_method(names, target));

            // Small packets are the least important finding. They count only on a path without another.
            if findings.is_empty()
                && let Connection::Tried { mtu: Some(peer_mtu), .. } = connection
            {
                findings.extend(small_packets(target, *size, mtu.min(*peer_mtu)));
            }
            findings
        }
    }
}

/// Returns the problem of the TCP connection on a path that carries packets.
fn connection_finding(target: &Target, connection: &Connection, pings: Pings) -> Option<Finding> {
    let error = match connection {
        Connection::NotTried(reason) => return Some(finding(target, PathProblem::NotTested, reason)),
        Connection::Tried { result: Ok(()), .. } => return None,
        Connection::Tried { result: Err(error), .. } => error,
    };
    // If large packets are lost, that explains a failed connection, so it gets no finding of its own.
    if pings == Pings::LargeLost {
        return None;
    }

    Some(match error {
        // The path carries packets, so the other node drops those of the connection.
        ConnectionError::NotConnected(error) => finding(target, PathProblem::NodeFirewall, error),
        ConnectionError::NoData(error) => finding(target, PathProblem::NoData, error),
    })
}

/// Returns a warning if the path carries only `size` bytes, although the devices of both nodes allow the
/// `expected` size.
fn small_packets(target: &Target, size: u32, expected: u32) -> Option<Finding> {
    let path = target.path.as_ref()?;
    if !path.name.has_full_mtu() || size + MTU_TOLERANCE >= expected {
        return None;
    }

    let reason = if path.measuring_mtu {
        format!(
            "the path carries less than the {expected} bytes of the nodes' devices, and is still being measured"
        )
    } else {
        format!("the path carries {size} bytes, the nodes' devices {expected}")
    };
    Some(finding(target, PathProblem::SmallPackets, reason))
}

/// Describes the path to a peer if NAT or a network without UDP keeps it from the fastest method.
pub(super) fn limited_path(target: &Target) -> Option<LimitedPath> {
    let path = target.path.as_ref().filter(|path| path.obstacle.is_some())?;
    let reason = path.reason.chars().take(MAX_REASON).collect();
    Some(LimitedPath { peer: target.peer, method: path.name.to_string(), via: path.via, reason })
}

/// Returns whether there is no path because the probes get no reply, and not because no method is permitted.
fn has_only_silent_methods(path: &MethodStatus) -> bool {
    !path.has_path() && path.rejected.iter().any(|rejected| rejected.is_silent)
}

/// Returns what the agent knows about the path.
fn path_reason(target: &Target) -> String {
    match &target.path {
        Some(path) if !path.has_path() => format!("there is no path ({})", path.reason),
        Some(path) if path.reason.is_empty() => format!("by {}", path.name),
        Some(path) => format!("by {} ({})", path.name, path.reason),
        None => "there is no path".to_owned(),
    }
}

/// Returns a warning if a better method than the selected one gets no reply.
fn slow_method(names: &Names, target: &Target) -> Option<Finding> {
    let path = target.path.as_ref()?;
    // `methods` lists the best method first.
    let better = methods(names).into_iter().take_while(|(name, _)| *name != path.name);
    let silent: Vec<String> = better
        .filter(|(name, _)| is_silent(path, *name))
        .map(|(name, port)| format!("{name} (UDP {port})"))
        .collect();
    if silent.is_empty() {
        return None;
    }
    let reason = format!("packets take {}; no reply by {}", path.name, silent.join(" and "));
    Some(finding(target, PathProblem::SlowMethod, reason))
}

/// Returns whether `method` gets no reply on this path, although it should.
fn is_silent(path: &MethodStatus, method: MethodName) -> bool {
    path.rejected.iter().any(|rejected| rejected.name == method.as_str() && rejected.is_silent)
        && !path.is_silence_expected(method)
}
