//! Adds the exit node to the steps of `weave trace`, if the packet takes a route through another node.

use weave_proto::local::status::Status;
use weave_proto::peer::trace::{PacketContent, TraceAnswer};
use weave_proto::routes::Destination;
use weave_status::routes::remedy;

use super::ends::EndKind;
use super::evidence::Evidence;
use super::steps::{Loss, LossProof, StepResult, TraceStep};
use crate::client::{AgentClient, ClientError};
use crate::resolver::Resolver;
use crate::route_lookup::{TakenRoute, route_of};

/// Returns the route that the packet takes, as the source's node applies it.
pub(super) fn find_route(
    agent: &AgentClient,
    status: &Status,
    evidence: &Evidence,
) -> Result<Option<TakenRoute>, ClientError> {
    let Evidence { from, to, service, content, .. } = evidence;
    if !matches!(from.kind, EndKind::Pod(_)) {
        return Ok(None);
    }
    let port = match *content {
        PacketContent::Ping => None,
        PacketContent::Tcp(port) | PacketContent::Udp(port) => Some(port),
    };
    let route = route_of(&Resolver::new(agent, status), &from.address.to_string(), Some(to.address), port)?;
    // A default route leaves Services alone, even those that lead to an outside host.
    Ok(route.filter(|taken| service.is_none() || taken.state.route.to != Destination::Default))
}

/// Replaces the step `route`, which describes a packet that leaves through its own node. Without that step, the
/// first node has dropped the packet.
pub(super) fn add_step(steps: &mut Vec<TraceStep>, taken: &TakenRoute, evidence: &Evidence, is_locked: bool) {
    if evidence.end_to_end.is_routed_elsewhere {
        if taken.has_second_network
            && let Some(step) = steps.last_mut()
        {
            let text = format!("{}, so weave refuses the connection", taken.describe_refusal());
            let advice = "start the container again, only in networks of weave without the option works.weave.ports=docker";
            let loss = Loss { proof: LossProof::Rule, advice: advice.to_owned() };
            *step = TraceStep::untimed("exit", StepResult::Failed(loss), text);
        }
        return;
    }
    let state = &taken.state;
    let result = match &state.active {
        Some(_) => StepResult::Ok,
        None => StepResult::Failed(Loss { proof: LossProof::Rule, advice: remedy(state, is_locked) }),
    };
    let step = TraceStep::untimed("exit", result, taken.describe());
    if state.active.is_none() {
        // The rule that refuses the packet is weave's own, and this step explains it.
        steps.retain(|step| step.name != "firewall");
    }
    match steps.iter_mut().find(|step| step.name == "route") {
        Some(route) => *route = step,
        None => steps.insert(steps.len().saturating_sub(1), step),
    }

    if let Some(exit) = &state.active
        && evidence.end_to_end.answer == TraceAnswer::Missing
        && let Some(TraceStep { result: StepResult::Failed(loss), .. }) = steps.last_mut()
    {
        let check = format!(
            "`weave check {node}` tests the route as far as its exit node. If that passes, try {} from {node} itself",
            evidence.to.address,
            node = exit.node
        );
        loss.advice = match taken.own_network_advice() {
            Some(advice) if taken.may_be_own_network() => format!("{advice}. Otherwise, {check}"),
            Some(advice) => format!("{check}. Also, {advice}"),
            None => check,
        };
    }
}
