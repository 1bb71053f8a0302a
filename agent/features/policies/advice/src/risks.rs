//! Finds where manifests allow the flows of the log, but would deny them after an everyday change.
//!
//! Each flow is tried again in its [`variations`](mod@variations), and [`policies`] examines the rules
//! themselves. Each finding is a *doubt*: a sentence that warns the operator.

mod policies;
mod variations;

use std::collections::{BTreeMap, BTreeSet};

use weave_flow_log::Flow;
use weave_proto::text::abridged;

use self::variations::{Variation, variations};
use crate::cluster::{Cluster, is_behind_gateway, is_subject_to_policies};
use crate::lookups::Lookups;
use crate::replay::{FlowName, deniers};

pub(crate) use self::policies::doubts_about_policy;

/// The most flows that a doubt names.
const MAX_EXAMPLES: usize = 3;

/// The lowest port that Linux gives to a program that asks for any free one.
pub(crate) const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// A cluster without and with some manifests.
#[derive(Clone, Copy)]
pub(crate) struct Transition<'a> {
    pub(crate) before: &'a Cluster,
    pub(crate) after: &'a Cluster,
}

impl Transition<'_> {
    /// Returns one sentence for each policy and each change after which it would deny flows.
    pub(crate) fn doubts_about_flows(self, flows: &[Flow]) -> Vec<String> {
        let Self { before, after } = self;
        let allowed: Vec<_> =
            flows.iter().filter(|flow| flow.key.denied_by.is_none() && !is_behind_gateway(flow)).collect();
        let lookups = Lookups::new(&allowed, before);

        let mut endangered = BTreeMap::<Risk, BTreeSet<FlowName>>::new();
        for flow in allowed {
            // The replay already lists this flow.
            if is_subject_to_policies(flow) && !after.decide(flow).is_allowed() {
                continue;
            }
            for Variation { change, key } in variations(flow, before, &lookups) {
                let next = Flow { key, ..flow.clone() };
                let verdict = after.decide(&next);
                if !verdict.is_allowed() && before.decide(&next).is_allowed() {
                    let risk = Risk { policies: deniers(&verdict).join(", "), condition: change.condition() };
                    endangered.entry(risk).or_default().insert(FlowName::from(flow));
                }
            }
        }

        let mut sentences = Vec::new();
        for (Risk { policies, condition }, flows) in endangered {
            let flows = examples(flows.iter());
            sentences.push(format!("{policies} would cut these flows {condition}: {flows}"));
        }
        sentences
    }

    /// Returns a sentence if the change would deny UDP replies that come after the kernel has forgotten their
    /// request.
    pub(crate) fn doubt_about_late_replies(self, flows: &[Flow]) -> Option<String> {
        let late = flows.iter().filter(|flow| flow.has_late_replies);
        let cut: BTreeSet<_> = late.filter(|flow| self.loses_reply(flow)).map(FlowName::from).collect();
        if cut.is_empty() {
            return None;
        }

        Some(format!(
            "late replies of these flows count as new connections, and would be denied: {}. Let the server \
             reach the client's UDP ports from {FIRST_EPHEMERAL_PORT} to 65535",
            examples(cut.iter())
        ))
    }

    /// Returns whether a reply that counts as a new connection is allowed before, and denied after.
    fn loses_reply(self, flow: &Flow) -> bool {
        let mut reply = flow.clone();
        std::mem::swap(&mut reply.key.source, &mut reply.key.destination);
        // The log lacks the client's port, so one ephemeral port stands for all.
        reply.key.port = FIRST_EPHEMERAL_PORT;
        is_subject_to_policies(&reply)
            && self.before.decide(&reply).is_allowed()
            && !self.after.decide(&reply).is_allowed()
    }
}

/// The flows with the same risk share a sentence. The sentences are sorted by these parts of their text.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Risk {
    /// The policies or rules that would deny the flows.
    policies: String,
    /// The everyday change after which they would.
    condition: &'static str,
}

/// Returns the first few flows as a part of a sentence.
pub(crate) fn examples<'a>(flows: impl Iterator<Item = &'a FlowName>) -> String {
    abridged(
        flows.map(|flow| format!("{} => {} {}", flow.source, flow.destination, flow.port_text())),
        MAX_EXAMPLES,
    )
}
