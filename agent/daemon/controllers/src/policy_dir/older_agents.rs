//! Warns of agents before 0.5.0 while a policy selects nodes by their labels, which these agents ignore.
//!
//! `weave policy apply` checks this once. No command runs when a directory changes, or when such an agent
//! joins later.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::watch;
use weave_event_loop::{EventLoopError, EventLoopHandle};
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
    /// The query has failed, or its answer is unreadable.
    Unknown,
}

/// Keeps the host names of the older agents in `names`, and calls `on_change` after each change. Never returns.
pub(super) async fn watch(
    me: PeerName,
    event_loop: &EventLoopHandle,
    engine: &PolicyHandle,
    names: &watch::Sender<Vec<String>>,
    on_change: impl Fn(),
) {
    let mut versions = KnownVersions::default();
    loop {
        versions.current = BTreeSet::from([me]);
        for _ in 0..CHECKS_PER_ROUND {
            weave_os::tick::sleep(CHECK_INTERVAL).await;
            // An engine that has stopped has no policies.
            let is_affected = engine.read(selects_nodes).await.unwrap_or(false);
            let asked = if is_affected { versions.ask_peers(event_loop).await } else { Ok(Vec::new()) };
            let older = match asked {
                Ok(older) => older,
                Err(error) => {
                    tracing::debug!(%error, "cannot list the peers that enforce policies");
                    continue;
                }
            };
            if *names.borrow() != older {
                names.send_replace(older);
                on_change();
            }
        }
    }
}

fn selects_nodes(compiler: &Compiler) -> bool {
    compiler.cluster().policies.values().any(|policy| policy.older_agent_effect().is_some())
}

/// The peers whose version is known from earlier checks.
#[derive(Default)]
struct KnownVersions {
    /// These are not asked again in this round.
    current: BTreeSet<PeerName>,
    /// These are asked at each check. They count as older while they do not answer.
    older: BTreeSet<PeerName>,
}

impl KnownVersions {
    /// Asks the peers that enforce policies, and notes their answers. Returns the host names of the older
    /// ones.
    async fn ask_peers(&mut self, event_loop: &EventLoopHandle) -> Result<Vec<String>, EventLoopError> {
        let mut peers = event_loop.read(enforcing_peers).await?;
        peers.retain(|(peer, _)| !self.current.contains(peer));
        let mut answers = stream::iter(peers)
            .map(|(peer, name)| async move { (peer, name, ask_version(event_loop, peer).await) })
            .buffered(MAX_PARALLEL_QUERIES);

        let were_older = std::mem::take(&mut self.older);
        let mut names = Vec::new();
        while let Some((peer, name, version)) = answers.next().await {
            let is_older = match version {
                AgentVersion::Current => {
                    self.current.insert(peer);
                    false
                }
                AgentVersion::Older => true,
                AgentVersion::Unknown => were_older.contains(&peer),
            };
            if is_older {
                self.older.insert(peer);
                names.push(name);
            }
        }
        Ok(names)
    }
}

/// Returns the peers that enforce policies, each with its host name.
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
            Err(error) => {
                tracing::debug!(%peer, %error, "cannot read the version of a peer");
                AgentVersion::Unknown
            }
        },
        // Each agent that knows the labels of nodes also knows this query.
        Err(failure) if failure.code == FailureCode::Unsupported => AgentVersion::Older,
        Err(failure) => {
            tracing::debug!(%peer, %failure, "cannot ask for the version of a peer");
            AgentVersion::Unknown
        }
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
