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
use super::firewalls::{FirewallSteps, Firewalls, has_failed};
use super::policies::{PolicyDecision, PolicyVerdict};
use super::steps::{LossProof, StepResult, TraceStep};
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
    pub(super) whole: TraceReport,
    /// A ping from the first node to its pod. `None` if the packet starts at the node.
    pub(super) from_pod: Option<PingResult>,
    /// The transport between the nodes, or why the first node has not sent its status. `None` if both ends
    /// are on the same node, or that status names no transport.
    pub(super) method: Option<Result<MethodStatus, Failure>>,
    /// A ping from node to node. `None` if both ends are on the same node.
    pub(super) between: Option<PingResult>,
    /// A ping from the last node to its pod. `None` if the packet ends elsewhere.
    pub(super) to_pod: Option<PingResult>,
    /// The network policies' decision, or why the agent has not sent them. `None` if there are no policies.
    pub(super) policies: Option<Result<PolicyVerdict, ClientError>>,
    pub(super) firewalls: Firewalls,
}

impl Evidence {
    pub(super) fn is_answered(&self) -> bool {
        self.whole.answer == TraceAnswer::Accepted
    }

    /// Returns the step for a ping over one part of the path. A lost ping is no failure if the packet over
    /// the whole path has reached its destination. `help` is the advice for a failure.
    fn ping_step(&self, step: &'static str, text: String, report: &PingResult, help: &str) -> TraceStep {
        let is_reached = matches!(self.whole.answer, TraceAnswer::Accepted | TraceAnswer::Refused);
        let (result, text) = match report {
            Ok(report) if report.answer == TraceAnswer::Accepted => (StepResult::Ok, text),
            Ok(_) => {
                let result = if is_reached { StepResult::Unclear } else { StepResult::Failed };
                (result, format!("{text}: no answer to a ping"))
            }
            Err(failure) => (StepResult::Unclear, format!("{text}: not tested, {}", failure.message)),
        };
        let next = if result == StepResult::Failed { Some(help.to_owned()) } else { None };
        let round_trip_us = report.as_ref().ok().and_then(|report| report.round_trip_us);
        TraceStep { result, step, text, round_trip_us, next, proof: LossProof::Ping }
    }
}

pub(super) fn steps(evidence: &Evidence) -> Vec<TraceStep> {
    let Evidence { from, to, .. } = evidence;
    let pod_help = "check that the container runs, and that no firewall in it drops packets; \
                    `weave doctor` on its node examines the node";
    let pod_step = |step, end, report| evidence.ping_step(step, describe_end(end), report, pod_help);
    let FirewallSteps { first: first_firewall, last: last_firewall, reply: reply_firewall } =
        evidence.firewalls.steps(from.place(), to.place());
    let has_passed_first_firewall = !has_failed(first_firewall.as_ref());

    let mut steps = Vec::new();
    steps.extend(evidence.from_pod.as_ref().map(|report| pod_step("sender", from, report)));
    if let Some(service) = evidence.service {
        steps.push(fact("service", format!("{service} is translated to {}", to.address)));
    }
    steps.extend(evidence.policies.as_ref().map(policy_step));
    steps.extend(first_firewall);
    if has_passed_first_firewall {
        steps.push(fact("route", describe_route(evidence)));
    }
    if let Some(report) = &evidence.between {
        let method = match &evidence.method {
            Some(Ok(method)) => describe_method(method),
            Some(Err(failure)) => format!("unknown ({failure})"),
            None => "unknown".to_owned(),
        };
        let text = format!("{} -> {} by {method}", from.place(), to.place());
        let help = format!("`weave check {}` tests the paths of this node", to.place());
        steps.push(evidence.ping_step("path", text, report, &help));
    }
    steps.extend(last_firewall);
    steps.extend(evidence.to_pod.as_ref().map(|report| pod_step("receiver", to, report)));
    steps.extend(reply_firewall);
    steps.push(answer_step(evidence));
    steps
}

/// Returns a successful step that needs no test packet.
fn fact(step: &'static str, text: String) -> TraceStep {
    TraceStep { result: StepResult::Ok, step, text, round_trip_us: None, next: None, proof: LossProof::Rule }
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
            let step = fact("policy", format!("not tested, {error}"));
            return TraceStep { result: StepResult::Unclear, ..step };
        }
    };
    let mut text = format!("egress: {egress}; ingress: {ingress}");
    if let Some(hint) = hint {
        text += &format!(". {hint}");
    }
    let step = fact("policy", text);
    match decision {
        PolicyDecision::Allowed => step,
        PolicyDecision::Uncertain => TraceStep { result: StepResult::Unclear, ..step },
        PolicyDecision::Denied => {
            let next =
                "change the policy that the text names, or add one that allows the connection".to_owned();
            TraceStep { result: StepResult::Failed, next: Some(next), ..step }
        }
    }
}

fn describe_route(evidence: &Evidence) -> String {
    let device = evidence.whole.device.as_deref().unwrap_or("none");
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
    let Evidence { to, content, whole, .. } = evidence;
    let (text, next) = match whole.answer {
        TraceAnswer::Accepted => (format!("{content} is answered"), None),
        TraceAnswer::Refused => {
            let local = if to.address.is_ipv6() { "::1 or IPv4" } else { "127.0.0.1" };
            let next =
                format!("check that a program in {} listens on this port, and not only on {local}", to.name);
            (format!("{content} is refused"), Some(next))
        }
        TraceAnswer::Rejected(by) => {
            (format!("{content} is rejected by {by}"), Some(help_for_rejection(by, to)))
        }
        TraceAnswer::Missing => (format!("{content} is not answered"), Some(help_for_silence(evidence))),
    };
    let result = if evidence.is_answered() { StepResult::Ok } else { StepResult::Failed };
    let round_trip_us = whole.round_trip_us;
    TraceStep { result, step: "answer", text, round_trip_us, next, proof: LossProof::Silence }
}

/// Returns what helps if no step explains a missing answer.
fn help_for_silence(Evidence { from, to, content, firewalls, .. }: &Evidence) -> String {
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

fn help_for_rejection(by: IpAddr, to: &TraceEnd) -> String {
    if to.kind == EndKind::Outside {
        format!("see the routes and the firewall of {by}; a Service without ready pods is rejected, too")
    } else {
        format!("see the routes and the firewall of {by}")
    }
}
