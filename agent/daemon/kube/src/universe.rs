//! The ConfigMap that records the initial allocation of the pod CIDR, once for all agents.
//!
//! That allocation is the *first split*, and the peers that get a share in it are the *founders*. All peers
//! whose addresses come from one first split form a *universe*. Later peers ask these for addresses
//! (*donation*).
//!
//! The object starts empty. An agent fills it only if it has not changed since the agent read it. So
//! there is one decision, even if many agents start at the same time or cannot reach each other. The decision
//! has the same value as the vote of a mesh without Kubernetes (docs/adr/0006): the founders, and a random
//! number that identifies the universe. The founders are the peers that are registered ([`super::nodes`])
//! when an agent finds the object empty. That agent first waits for a moment, so that agents which start
//! together get equal shares.
//!
//! The filled object is immutable, so that a stolen token of an agent cannot change the decision. After
//! `kubectl delete` and `apply` of the manifest, the object is empty again. Then any agent that is in the
//! universe fills it. An annotation of each Node names the universe of its agent. While another Node has this
//! annotation, no agent founds a second universe. An agent also refuses a decision that contradicts most of
//! these Nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weave_ipam::universe_id;
use weave_proto::peer::ipam::Founding;
use weave_proto::text::abridged;
use weave_proto::{Cidr, PeerName};
use weave_settings::advice::Deployment;

use super::nodes::{self, Nodes};

/// The ConfigMap of Weave Net has another name, `weave-net`, and is not changed.
pub(super) const NAME: &str = "weave-net-universe";
/// The key of the decision in the ConfigMap.
const DECISION: &str = "universe";
/// The ConfigMap has this key if the decision's pod CIDR is a guess.
const GUESSED: &str = "guessed";

/// How long an agent that finds the object empty waits for the agents of other Nodes to register. A
/// DaemonSet's pods start within a few seconds of each other. Nodes that register later get addresses by
/// donation.
pub(super) const FOUNDER_WAIT: Duration = Duration::from_secs(10);
/// Limits the size of the object. Other peers get addresses by donation.
const MAX_FOUNDERS: usize = 256;

/// The content of the ConfigMap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Decision {
    pub(super) range: Cidr,
    pub(super) founders: BTreeSet<PeerName>,
    /// The random number that makes this universe differ from others with the same founders.
    pub(super) nonce: u64,
}

/// What an agent that is in no universe yet does if the ConfigMap is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FoundingStep {
    /// Waits for this reason.
    Wait(String),
    /// Founds the universe: writes a decision with these founders.
    Bootstrap(BTreeSet<PeerName>),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecisionError {
    #[error(
        "the ConfigMap {NAME} is malformed ({0}): delete it and apply {manifest} again; an agent that \
         has addresses then fills it",
        manifest = Deployment::of_this_node().manifest()
    )]
    Malformed(String),
    #[error(
        "the ConfigMap {NAME} is for the range {theirs}, but this agent has {ours}: configure the same IPALLOC_RANGE for \
         all agents"
    )]
    Range { theirs: Cidr, ours: Cidr },
    #[error(
        "the ConfigMap {NAME} names another first split than the one that the addresses of {nodes} come from: delete it and \
         apply {manifest} again; an agent that has addresses then fills it",
        nodes = some_of(.0),
        manifest = Deployment::of_this_node().manifest()
    )]
    Contradicted(BTreeSet<String>),
}

impl Decision {
    pub(super) fn new(range: Cidr, founding: Founding) -> Self {
        Self { range, founders: founding.founders, nonce: founding.nonce }
    }

    /// Reads the decision from the object. `None` if the object is empty. Returns an error if it is for
    /// another range.
    pub(super) fn read(object: &ConfigMap, range: Cidr) -> Result<Option<Self>, DecisionError> {
        match Self::read_any(object)? {
            Some(decision) if decision.range != range => {
                Err(DecisionError::Range { theirs: decision.range, ours: range })
            }
            decision => Ok(decision),
        }
    }

    /// Reads the decision from the object, whatever its range. `None` if the object is empty.
    pub(super) fn read_any(object: &ConfigMap) -> Result<Option<Self>, DecisionError> {
        let Some(text) = object.data.as_ref().and_then(|data| data.get(DECISION)) else { return Ok(None) };
        let decision: Self =
            serde_json::from_str(text).map_err(|error| DecisionError::Malformed(error.to_string()))?;
        if decision.founders.is_empty() {
            return Err(DecisionError::Malformed("no founders".to_owned()));
        }
        Ok(Some(decision))
    }

    /// Compares the decision with the annotations of the other Nodes. Returns an error if most of them name
    /// another universe.
    pub(super) fn check(&self, nodes: &Nodes, own: &str) -> Result<(), DecisionError> {
        let id = nodes::universe_name(universe_id(self.range, &self.clone().into_founding()));
        let members = nodes::in_a_universe(nodes, own);
        let mut contradicting = members.clone();
        contradicting.retain(|name| nodes.get(name).is_none_or(|node| node.universe.as_ref() != Some(&id)));

        let agreeing = members.len() - contradicting.len();
        if contradicting.len() > agreeing {
            return Err(DecisionError::Contradicted(contradicting));
        }
        Ok(())
    }

    pub(super) fn into_founding(self) -> Founding {
        Founding { founders: self.founders, nonce: self.nonce }
    }

    /// Returns the content of the object, which makes it immutable.
    pub(super) fn content(&self) -> Value {
        json!({ "data": { DECISION: json!(self).to_string() }, "immutable": true })
    }

    /// Like [`Self::content`], but records that the pod CIDR is a guess.
    pub(super) fn guessed_content(&self) -> Value {
        let mut content = self.content();
        content["data"][GUESSED] = "true".into();
        content
    }
}

/// Returns whether the object records that the pod CIDR is a guess.
pub(super) fn is_guess(object: &ConfigMap) -> bool {
    object.data.as_ref().is_some_and(|data| data.contains_key(GUESSED))
}

/// Decides what to do about an empty object. `own` is the name of this Node and `peer` that of its peer.
/// `waited` is the time since the object was first found empty.
pub(super) fn next_step(nodes: &Nodes, own: &str, peer: PeerName, waited: Duration) -> FoundingStep {
    if let Some(reason) = reason_to_wait(nodes, own) {
        return FoundingStep::Wait(reason);
    }
    let unregistered = nodes::unregistered(nodes, own);
    if !unregistered.is_empty() && waited < FOUNDER_WAIT {
        return FoundingStep::Wait(format!(
            "waiting briefly for the agents of {} to start",
            some_of(&unregistered)
        ));
    }
    let others = nodes::registered(nodes).into_iter().filter(|other| *other != peer);
    FoundingStep::Bootstrap(others.take(MAX_FOUNDERS - 1).chain([peer]).collect())
}

/// Returns why an agent must leave the empty object to the agents of an existing mesh. `None` if there is no
/// mesh.
pub(super) fn reason_to_wait(nodes: &Nodes, own: &str) -> Option<String> {
    let elsewhere = nodes::in_a_universe(nodes, own);
    if elsewhere.is_empty() {
        return None;
    }
    Some(format!(
        "waiting for the agent of {} to fill the ConfigMap {NAME} again; if the agents there are gone for good, run \
         `kubectl annotate node NODE {}-` for each",
        some_of(&elsewhere),
        nodes::UNIVERSE,
    ))
}

/// Returns the first names, and the number of the others.
pub(super) fn some_of(names: &BTreeSet<String>) -> String {
    const SHOWN: usize = 3;
    abridged(names, SHOWN)
}

#[cfg(test)]
mod tests;
