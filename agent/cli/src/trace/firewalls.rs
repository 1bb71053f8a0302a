//! Finds the firewall rule that drops the packet of `weave trace`.
//!
//! The agents of the sender's node (*first*) and the receiver's (*last*) get a `Query::Watch`. Meanwhile, the
//! packet is sent again and again. Each agent reports what its firewall did with the packet and with the
//! reply. These reports become steps.

use std::net::SocketAddr;
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use weave_node::firewall::Refusal;
use weave_node::firewall::elements::{POLICY_TABLE, TABLE};
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::peer::trace::{
    FirewallReport, FirewallRule, PacketOutcome, TraceAnswer, TracePacket, TraceReport,
};

use super::steps::{Loss, LossProof, StepResult, TraceStep};
use super::{ask, ends};
use crate::client::AgentClient;

/// The chains in which kube-proxy rejects packets, in its mode iptables.
const SERVICE_CHAINS: [&str; 2] = ["KUBE-SERVICES", "KUBE-EXTERNAL-SERVICES"];

/// The pause before each repetition of the packet. An agent accepts eight queries per second from one peer.
const REPEAT_INTERVAL: Duration = Duration::from_millis(300);

/// A node's report, or why it has none. `None` if the node was not asked.
type Watched = Option<Result<FirewallReport, Failure>>;

/// What the firewalls on the path did.
#[derive(Debug, Default)]
pub(super) struct Firewalls {
    /// The sender's node.
    pub(super) first: Watched,
    /// The receiver's node, if it is another one.
    pub(super) last: Watched,
}

/// Repeats a packet while the nodes watch. `sent` is the report of the first attempt. Does nothing if that
/// was accepted, or lacks the source address by which the nodes recognise the packet.
pub(super) fn watch(
    agent: &AgentClient,
    status: &Status,
    sender: PeerName,
    packet: TracePacket,
    sent: &TraceReport,
) -> Firewalls {
    if sent.answer == TraceAnswer::Accepted {
        return Firewalls::default();
    }
    let Some(source) = sent.source else { return Firewalls::default() };
    let destination = sent.translated.map_or(packet.to, |pod| pod.ip());
    let receiver = ends::with_address(status, destination).peer().filter(|peer| *peer != sender);

    let Repetitions { mut firewalls, is_accepted } = match repeat(agent, packet, source, sender, receiver) {
        Ok(repetitions) => repetitions,
        Err(failure) => return Firewalls::untested(failure),
    };

    // A Service may have sent the repetitions to a pod on a third node.
    if report(&firewalls.first)
        .and_then(|first| first.destination)
        .is_some_and(|seen| seen.ip() != destination)
    {
        firewalls.last = None;
    }
    if is_accepted && firewalls.have_passed() {
        // The reports may describe the repetition that was answered, so they do not explain the loss.
        let message =
            "a repetition was answered. The fault comes and goes, or only some pods of the Service have it";
        return Firewalls::untested(Failure::new(FailureCode::Other, message));
    }
    firewalls
}

/// The result of repeating a packet while the nodes watch.
struct Repetitions {
    firewalls: Firewalls,
    /// Whether the destination has accepted any repetition.
    is_accepted: bool,
}

/// Lets the nodes watch for packets from `source`, and repeats the packet until both have reported. Returns
/// an error if the sender cannot repeat it.
fn repeat(
    agent: &AgentClient,
    packet: TracePacket,
    source: SocketAddr,
    sender: PeerName,
    receiver: Option<PeerName>,
) -> Result<Repetitions, Failure> {
    thread::scope(|scope| {
        let watch = move |peer| ask(agent, peer, Query::Watch { source, content: packet.content });
        let first = scope.spawn(move || watch(sender));
        let last = receiver.map(|receiver| scope.spawn(move || watch(receiver)));

        let mut is_accepted = false;
        thread::sleep(REPEAT_INTERVAL);
        while !first.is_finished() || last.as_ref().is_some_and(|last| !last.is_finished()) {
            let repeated: TraceReport = ask(agent, sender, Query::Send(packet))?;
            is_accepted |= repeated.answer == TraceAnswer::Accepted;
            thread::sleep(REPEAT_INTERVAL);
        }

        let first = Some(first.join().unwrap_or_else(|panic| resume_unwind(panic)));
        let last = last.map(|last| last.join().unwrap_or_else(|panic| resume_unwind(panic)));
        Ok(Repetitions { firewalls: Firewalls { first, last }, is_accepted })
    })
}

fn report(watched: &Watched) -> Option<&FirewallReport> {
    watched.as_ref()?.as_ref().ok()
}

fn has_passed(watched: &Watched) -> bool {
    report(watched).is_some_and(|report| report.packet == PacketOutcome::Passed)
}

fn has_seen_reply(watched: &Watched) -> bool {
    report(watched).is_some_and(|report| report.reply != PacketOutcome::Unseen)
}

impl Firewalls {
    const fn untested(reason: Failure) -> Self {
        Self { first: Some(Err(reason)), last: None }
    }

    /// Returns the packet's destination after all translations. The last node translates its host ports.
    pub(super) fn destination(&self) -> Option<SocketAddr> {
        [&self.last, &self.first].into_iter().find_map(|watched| report(watched)?.destination)
    }

    /// Returns whether the packet has passed all nodes that were asked.
    pub(super) fn have_passed(&self) -> bool {
        has_passed(&self.first) && (self.last.is_none() || has_passed(&self.last))
    }

    pub(super) fn have_seen_reply(&self) -> bool {
        has_seen_reply(&self.first) || has_seen_reply(&self.last)
    }

    /// Returns the steps up to the loss of the packet.
    pub(super) fn steps(&self, NodeNames { first_node, last_node }: NodeNames<'_>) -> FirewallSteps {
        let first = packet_step(&self.first, first_node);
        if has_failed(first.as_ref()) {
            return FirewallSteps { first, last: None, reply: None };
        }
        let last = packet_step(&self.last, last_node);
        if has_failed(last.as_ref()) {
            return FirewallSteps { first, last, reply: None };
        }
        let reply = reply_step(&self.last, last_node).or_else(|| reply_step(&self.first, first_node));
        FirewallSteps { first, last, reply }
    }
}

/// The host names of the sender's node and of the receiver's.
#[derive(Clone, Copy)]
pub(super) struct NodeNames<'a> {
    pub(super) first_node: &'a str,
    pub(super) last_node: &'a str,
}

/// The steps of a trace that concern firewalls.
pub(super) struct FirewallSteps {
    /// The packet on the sender's node.
    pub(super) first: Option<TraceStep>,
    /// The packet on the receiver's node.
    pub(super) last: Option<TraceStep>,
    /// The loss of the reply on either node.
    pub(super) reply: Option<TraceStep>,
}

pub(super) fn has_failed(step: Option<&TraceStep>) -> bool {
    step.is_some_and(|step| step.loss().is_some())
}

fn reply_step(watched: &Watched, node: &str) -> Option<TraceStep> {
    loss_step(node, Leg::Reply, &report(watched)?.reply)
}

fn packet_step(watched: &Watched, node: &str) -> Option<TraceStep> {
    let (result, text) = match watched.as_ref()?.as_ref().map(|report| &report.packet) {
        Err(failure) => (StepResult::Unclear, format!("{node}: not tested, {}", failure.message)),
        Ok(PacketOutcome::Unseen) => (StepResult::Unclear, format!("{node} does not see the packet")),
        Ok(PacketOutcome::Passed) => (StepResult::Ok, format!("{node} lets the packet pass")),
        Ok(outcome) => return loss_step(node, Leg::Packet, outcome),
    };
    Some(TraceStep::untimed("firewall", result, text))
}

/// One half of a round trip.
#[derive(Clone, Copy)]
enum Leg {
    Packet,
    Reply,
}

/// Returns the failed step if `node` has dropped the packet or its reply, and otherwise `None`.
fn loss_step(node: &str, leg: Leg, outcome: &PacketOutcome) -> Option<TraceStep> {
    let what = match leg {
        Leg::Packet => "the packet",
        Leg::Reply => "the reply",
    };
    let (text, advice) = match outcome {
        PacketOutcome::Unseen | PacketOutcome::Passed => return None,
        PacketOutcome::Lost => (
            format!("{node} drops {what}, but not by a rule of nftables"),
            format!(
                "on {node}, see `weave doctor`, the rules in `iptables-legacy-save`, and the routes in `ip route`"
            ),
        ),
        PacketOutcome::Dropped(rule) if rule.table == POLICY_TABLE => (
            format!("{node} drops {what} by the network policies"),
            format!("`weave status policy` on {node} shows the policies and what they deny"),
        ),
        PacketOutcome::Dropped(rule) if rule.table == TABLE && rule.chain == Refusal::NotExposed.chain() => (
            format!(
                "{node} drops {what}, because its own programs are closed to the containers of other nodes"
            ),
            format!("`weave expose` on {node} opens them to the containers of all nodes"),
        ),
        PacketOutcome::Dropped(rule) if rule.table == TABLE => (
            format!("{node} drops {what} by the agent's own {}", rule_name(rule)),
            format!("`weave status --verbose` on {node} has the reason in the line Drops"),
        ),
        PacketOutcome::Dropped(rule) if is_of_kube_proxy(rule) => (
            format!("{node} drops {what} by kube-proxy's {}", rule_name(rule)),
            "usually, the Service has no ready pod for this port: see `kubectl describe service`".to_owned(),
        ),
        PacketOutcome::Dropped(rule) => (
            format!("{node} drops {what} by the {}", rule_name(rule)),
            format!("let that firewall accept it. `{}` on {node} shows the rules", list_command(rule)),
        ),
    };
    let proof = if *outcome == PacketOutcome::Lost { LossProof::OutcomeOnly } else { LossProof::Rule };
    Some(TraceStep::untimed("firewall", StepResult::Failed(Loss { proof, advice }), text))
}

fn is_of_kube_proxy(rule: &FirewallRule) -> bool {
    rule.table == "kube-proxy" || SERVICE_CHAINS.contains(&rule.chain.as_str())
}

fn rule_name(FirewallRule { family, table, chain, handle }: &FirewallRule) -> String {
    let rule =
        handle.map_or_else(|| "policy of".to_owned(), |handle| format!("rule with handle {handle} in"));
    format!("{rule} chain {family} {table} {chain}")
}

/// Returns the command that lists a rule's chain. The operator may run it as root, and the names come from
/// another machine. So the command contains them only if they have no character that is special to a shell.
fn list_command(FirewallRule { family, table, chain, .. }: &FirewallRule) -> String {
    let is_plain = |name: &&String| {
        !name.starts_with('-')
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./".contains(&byte))
    };
    if [family, table, chain].iter().all(is_plain) {
        format!("nft --handle list chain {family} {table} {chain}")
    } else {
        "nft --handle list ruleset".to_owned()
    }
}
