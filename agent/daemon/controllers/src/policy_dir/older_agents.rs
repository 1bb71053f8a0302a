//! Warns of agents before 0.5.0 while a policy selects nodes by their labels, which these agents ignore.
//!
//! `weave policy apply` checks this once. No command runs when a directory changes, or when such an agent
//! joins later.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::{Notify, watch};
use weave_event_loop::EventLoopHandle;
use weave_node::policy::PolicyHandle;
use weave_policy::{Compiler, OlderAgentEffect, Policy, ignores_node_labels};
use weave_proto::PeerName;
use weave_proto::local::control::FailureCode;
use weave_proto::peer::Query;
use weave_router::Router;

use super::summary::first_of;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A peer with a current agent is asked again after so many checks, in case of a rollback.
const CHECKS_PER_ROUND: usize = 120;
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PARALLEL_QUERIES: usize = 16;

/// What a peer has answered about the version of its agent.
enum AgentVersion {
    Current,
    /// The agent ignores the labels of nodes.
    Older,
    /// The peer has not answered.
    Unknown,
}

/// Keeps the host names of the older agents in `names`, and notifies `changed`. Never returns.
pub(super) async fn watch(
    me: PeerName,
    event_loop: &EventLoopHandle,
    engine: &PolicyHandle,
    names: &watch::Sender<Vec<String>>,
    changed: &Notify,
) {
    let mut known_older = BTreeSet::new();
    loop {
        let mut current = BTreeSet::from([me]);
        for _ in 0..CHECKS_PER_ROUND {
            weave_os::tick::sleep(CHECK_INTERVAL).await;
            let mut older = Vec::new();
            // An engine that has stopped has no policies.
            if engine.read(selects_nodes).await.unwrap_or_default() {
                older = find_older(event_loop, &mut current, &mut known_older).await;
            }
            if *names.borrow() != older {
                names.send_replace(older);
                changed.notify_one();
            }
        }
    }
}

fn selects_nodes(compiler: &Compiler) -> bool {
    compiler.cluster().policies.values().any(|policy| policy.older_agent_effect().is_some())
}

/// Returns the host names of the older agents that enforce policies. Skips the peers in `current`, and adds
/// to them. A peer in `known_older` stays there while it does not answer.
async fn find_older(
    event_loop: &EventLoopHandle,
    current: &mut BTreeSet<PeerName>,
    known_older: &mut BTreeSet<PeerName>,
) -> Vec<String> {
    // This fails only while the agent stops.
    let mut peers = event_loop.read(enforcing_peers).await.unwrap_or_default();
    peers.retain(|(peer, _)| !current.contains(peer));
    let mut answers = stream::iter(peers)
        .map(|(peer, name)| async move { (peer, name, ask_version(event_loop, peer).await) })
        .buffered(MAX_PARALLEL_QUERIES);

    let before = std::mem::take(known_older);
    let mut older = Vec::new();
    while let Some((peer, name, answer)) = answers.next().await {
        match answer {
            AgentVersion::Current => {
                current.insert(peer);
            }
            AgentVersion::Unknown if !before.contains(&peer) => {}
            AgentVersion::Older | AgentVersion::Unknown => {
                known_older.insert(peer);
                older.push(name);
            }
        }
    }
    older
}

fn enforcing_peers(router: &Router) -> Vec<(PeerName, String)> {
    let enforcing = router.labelling_peers();
    let peers = router.nicknames().filter(|(peer, _)| enforcing.contains_key(peer));
    peers.map(|(peer, name)| (peer, name.to_string())).collect()
}

async fn ask_version(event_loop: &EventLoopHandle, peer: PeerName) -> AgentVersion {
    match event_loop.ask(peer, &Query::Version {}, QUERY_TIMEOUT).await {
        Ok(text) => match serde_json::from_str::<String>(&text) {
            Ok(version) if ignores_node_labels(&version) => AgentVersion::Older,
            Ok(_) => AgentVersion::Current,
            Err(_) => AgentVersion::Unknown,
        },
        Err(failure) if failure.code == FailureCode::Unsupported => AgentVersion::Older,
        Err(_) => AgentVersion::Unknown,
    }
}

/// Describes how the `older` agents depart from a policy. `None` if they do not.
pub(super) fn problem(policy: &Policy, older: &[String]) -> Option<String> {
    let agents = first_of(older)?;
    Some(match policy.older_agent_effect()? {
        OlderAgentEffect::AdmitsLess => {
            format!(
                "{policy} selects nodes by labels, and the agents of {agents} admit none of them until you upgrade these"
            )
        }
        OlderAgentEffect::AdmitsMore => {
            format!(
                "{policy} excludes nodes by labels, and the agents of {agents} ALLOW them until you upgrade these"
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use weave_manifests::Manifests;

    use super::*;

    fn problem_of(action: &str, older: &[String]) -> Option<String> {
        let text = "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, metadata: {name: p}, \
                    spec: {tier: Admin, priority: 1, subject: {namespaces: {}}, egress: [{action: ACTION, \
                    to: [{nodes: {matchLabels: {kubernetes.io/hostname: hub}}}]}]}}";
        let manifests = Manifests::parse_all(&[("p.yaml".to_owned(), text.replace("ACTION", action))].into());
        problem(manifests.cluster.policies.values().next()?, older)
    }

    #[test]
    fn rule_for_nodes_is_reported_only_next_to_older_agents() {
        let older = ["old".to_owned()];
        assert!(problem_of("Accept", &older).unwrap().contains("the agents of old admit none"));
        assert!(problem_of("Deny", &older).unwrap().contains("the agents of old ALLOW"));
        assert_eq!(problem_of("Deny", &[]), None);
    }
}
