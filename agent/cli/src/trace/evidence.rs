//! Turns the results of the test packets of `weave trace` into the steps that it prints.
//!
//! One packet travels the whole path, from the source (`from`) to the destination (`to`). Pings test three
//! parts of it: the source's pod, the path between the nodes, and the destination's pod. The *first* node is
//! the source's, and the *last* node is the destination's.

use std::net::{IpAddr, SocketAddr};

use weave_proto::local::control::Failure;
use weave_proto::local::status::{MethodName, MethodStatus};
use weave_proto::peer::trace::{PacketContent, TraceAnswer, TraceReport};

use super::ends::{EndKind, TraceEnd};
use super::firewalls::{FirewallSteps, Firewalls, NodeNames, has_failed};
use super::policies::{PolicyDecision, PolicyVerdict};
use super::steps::{Loss, LossProof, StepResult, TraceStep};
use crate::client::ClientError;

/// The report about a ping, or why its agent could not send it.
type PingResult = Result<TraceReport, Failure>;

/// What is known about the path of a packet.
#[derive(Debug)]
pub(super) struct Evidence {
    pub(super) from: TraceEnd,
    /// The destination. Behind a Service, the pod.
    pub(super) to: TraceEnd,
    pub(super) content: PacketContent,
    /// The address and port of the Service, if there is one.
    pub(super) service: Option<SocketAddr>,
    /// The result of the packet that travels the whole path.
    pub(super) end_to_end: TraceReport,
    /// A ping from the first node to its pod. `None` if the packet starts at the node.
    pub(super) source_pod_ping: Option<PingResult>,
    /// The transport between the nodes, or why the first node has not sent its status. `None` if both ends
    /// are on the same node, or that status names no transport.
    pub(super) method: Option<Result<MethodStatus, Failure>>,
    /// A ping from node to node. `None` if both ends are on the same node.
    pub(super) node_to_node_ping: Option<PingResult>,
    /// A ping from the last node to its pod. `None` if the packet ends elsewhere.
    pub(super) destination_pod_ping: Option<PingResult>,
    /// The network policies' decision, or why the agent has not sent them. `None` if there are no policies.
    pub(super) policies: Option<Result<PolicyVerdict, ClientError>>,
    pub(super) firewalls: Firewalls,
}

impl Evidence {
    pub(super) fn is_accepted(&self) -> bool {
        self.end_to_end.answer == TraceAnswer::Accepted && !self.end_to_end.is_routed_elsewhere
    }

    /// Returns the step for a ping over one part of the path. A lost ping is no failure if the packet over
    /// the whole path has reached its destination.
    fn ping_step(&self, name: &'static str, text: String, ping: &PingResult, advice: &str) -> TraceStep {
        let report = match ping {
            Ok(report) => report,
            Err(failure) => {
                let text = format!("{text}: not tested, {}", failure.message);
                return TraceStep::untimed(name, StepResult::Unclear, text);
            }
        };
        let round_trip_us = report.round_trip_us;
        if report.answer == TraceAnswer::Accepted {
            return TraceStep { name, result: StepResult::Ok, text, round_trip_us };
        }

        let result = if self.has_reached_destination() {
            StepResult::Unclear
        } else {
            StepResult::Failed(Loss { proof: LossProof::Ping, advice: advice.to_owned() })
        };
        TraceStep { name, result, text: format!("{text}: no answer to a ping"), round_trip_us }
    }

    const fn has_reached_destination(&self) -> bool {
        matches!(self.end_to_end.answer, TraceAnswer::Accepted | TraceAnswer::Refused)
    }
}

/// Returns the steps in the order in which the packet and its reply pass them.
pub(super) fn steps(evidence: &Evidence) -> Vec<TraceStep> {
    let Evidence { from, to, .. } = evidence;
    let pod_advice = "check that the container runs, and that no firewall in it drops packets; \
                    `weave doctor` on its node examines the node";
    let pod_step = |name, end, report| evidence.ping_step(name, describe_end(end), report, pod_advice);
    let FirewallSteps { first: first_firewall, last: last_firewall, reply: reply_firewall } =
        evidence.firewalls.steps(NodeNames { first_node: from.place(), last_node: to.place() });
    let is_dropped_on_first_node = has_failed(first_firewall.as_ref());

    let mut steps = Vec::new();
    steps.extend(evidence.source_pod_ping.as_ref().map(|report| pod_step("sender", from, report)));
    if evidence.end_to_end.is_routed_elsewhere {
        // The other steps would describe a path that the pod's packets do not take.
        steps.push(pod_route_step(evidence));
        return steps;
    }
    if let Some(service) = evidence.service {
        let text = format!("{service} is translated to {}", to.address);
        steps.push(TraceStep::untimed("service", StepResult::Ok, text));
    }
    steps.extend(evidence.policies.as_ref().map(policy_step));
    steps.extend(first_firewall);
    if !is_dropped_on_first_node {
        steps.push(TraceStep::untimed("route", StepResult::Ok, describe_route(evidence)));
    }
    if let Some(report) = &evidence.node_to_node_ping {
        let method = match &evidence.method {
            Some(Ok(method)) => describe_method(method),
            Some(Err(failure)) => format!("unknown ({failure})"),
            None => "unknown".to_owned(),
        };
        let text = format!("{} -> {} by {method}", from.place(), to.place());
        let advice = format!("`weave check {}` tests the paths of this node", to.place());
        steps.push(evidence.ping_step("path", text, report, &advice));
    }
    steps.extend(last_firewall);
    steps.extend(evidence.destination_pod_ping.as_ref().map(|report| pod_step("receiver", to, report)));
    steps.extend(reply_firewall);
    steps.push(answer_step(evidence));
    steps
}

/// Returns the step for a pod that does not send its packets for the destination to weave.
fn pod_route_step(Evidence { from, to, service, .. }: &Evidence) -> TraceStep {
    let address = service.map_or(to.address, |service| service.ip());
    let text = format!("{} does not send its packets for {address} through weave", from.name);
    let advice = format!(
        "run `ip route get {address}` in {}. If that shows another network's interface, weave does not carry \
         this connection; otherwise, look for a firewall in the container",
        from.name
    );
    TraceStep::untimed("route", StepResult::Failed(Loss { proof: LossProof::Rule, advice }), text)
}

fn describe_end(end: &TraceEnd) -> String {
    let address = end.address.to_string();
    if end.name == address {
        format!("{address} on {}", end.place())
    } else {
        format!("{} ({address}) on {}", end.name, end.place())
    }
}

fn policy_step(policies: &Result<PolicyVerdict, ClientError>) -> TraceStep {
    let PolicyVerdict { decision, egress, ingress, hint } = match policies {
        Ok(policies) => policies,
        Err(error) => {
            return TraceStep::untimed("policy", StepResult::Unclear, format!("not tested, {error}"));
        }
    };
    let mut text = format!("egress: {egress}; ingress: {ingress}");
    if let Some(hint) = hint {
        text += &format!(". {hint}");
    }
    let result = match decision {
        PolicyDecision::Allowed => StepResult::Ok,
        PolicyDecision::Uncertain => StepResult::Unclear,
        PolicyDecision::Denied => {
            let advice = "change the policy that the text names, or add one that allows the connection";
            StepResult::Failed(Loss { proof: LossProof::Rule, advice: advice.to_owned() })
        }
    };
    TraceStep::untimed("policy", result, text)
}

fn describe_route(evidence: &Evidence) -> String {
    let device = evidence.end_to_end.device.as_deref().unwrap_or("none");
    let from = evidence.from.place();
    match evidence.to.kind {
        EndKind::Outside => format!("{from} sends it out of the overlay by {device}"),
        EndKind::Pod(_) | EndKind::Node(_) => format!("{from} sends it by {device}"),
    }
}

fn describe_method(method: &MethodStatus) -> String {
    let name = match method.name {
        MethodName::FastDp => "fastdp (VXLAN)",
        MethodName::Relay => "a relay",
        MethodName::None => return format!("no method: {}", method.reason),
        MethodName::Sleeve | MethodName::Quic | MethodName::Other => method.name.as_str(),
    };
    let encryption = if method.encrypted { "encrypted" } else { "unencrypted" };
    let mtu = method.mtu.map(|mtu| format!(", MTU {mtu}")).unwrap_or_default();
    format!("{name}, {encryption}{mtu}")
}

/// Returns the step for the packet from end to end.
fn answer_step(evidence: &Evidence) -> TraceStep {
    let Evidence { to, content, end_to_end, .. } = evidence;
    let failed = |advice| StepResult::Failed(Loss { proof: LossProof::OutcomeOnly, advice });
    let (text, result) = match end_to_end.answer {
        TraceAnswer::Accepted => (format!("{content} is answered"), StepResult::Ok),
        TraceAnswer::Refused => (format!("{content} is refused"), failed(advice_for_refusal(to))),
        TraceAnswer::Rejected(by) => {
            (format!("{content} is rejected by {by}"), failed(advice_for_rejection(by, to)))
        }
        TraceAnswer::Missing => (format!("{content} is not answered"), failed(advice_for_silence(evidence))),
    };
    TraceStep { name: "answer", result, text, round_trip_us: end_to_end.round_trip_us }
}

fn advice_for_refusal(to: &TraceEnd) -> String {
    let local = if to.address.is_ipv6() { "::1 or IPv4" } else { "127.0.0.1" };
    format!("check that a program in {} listens on this port, and not only on {local}", to.name)
}

/// Returns the advice if no step explains a missing answer.
fn advice_for_silence(Evidence { from, to, content, firewalls, .. }: &Evidence) -> String {
    let is_lost_behind_firewalls = firewalls.have_passed() && !firewalls.have_seen_reply();
    if matches!(content, PacketContent::Udp(_)) {
        "many UDP programs ignore an empty datagram; trace without the port, or try their own client"
            .to_owned()
    } else if !is_lost_behind_firewalls {
        format!("run `weave check {}`, and `weave doctor` on the nodes of both ends", from.place())
    } else if to.kind == EndKind::Outside {
        format!(
            "no firewall on {} drops it: look at {} and at the network in between. If that is a Service, check the port and \
             that kube-proxy runs",
            from.place(),
            to.address
        )
    } else {
        format!("no firewall of the nodes drops it: look inside {}", to.name)
    }
}

fn advice_for_rejection(by: IpAddr, to: &TraceEnd) -> String {
    if to.kind == EndKind::Outside {
        format!("see the routes and the firewall of {by}; a Service without ready pods is rejected, too")
    } else {
        format!("see the routes and the firewall of {by}")
    }
}
