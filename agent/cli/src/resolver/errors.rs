//! Writes the errors for a name that stands for no container, or for several.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::local::control::Failure;
use weave_proto::local::directory::DnsRequest;
use weave_proto::text::abridged_with;
use weave_settings::values::did_you_mean;
use weave_status::containers;
use weave_status::peers::host_names;

use super::{Candidate, Resolver};
use crate::client::ClientError;
use crate::error::CommandError;

/// Limits the lines of the error for an ambiguous name.
const MAX_LISTED_CANDIDATES: usize = 20;
/// Limits the failed requests in the error for an unknown name.
const MAX_LISTED_FAILURES: usize = 5;

/// A failure that may have hidden a container from the search.
pub(super) enum FailedRequest {
    /// This node's agent has not sent its DNS domain or names.
    Dns(ClientError),
    /// A peer has not sent its containers.
    Query(PeerName, Failure),
    /// A peer's answer is no list of containers.
    Malformed(PeerName, serde_json::Error),
}

impl FailedRequest {
    fn describe(&self, nodes: &BTreeMap<PeerName, String>) -> String {
        match self {
            Self::Dns(error) => format!("cannot look up DNS names: {error}"),
            Self::Query(peer, failure) => format!("cannot ask {}: {failure}", node_name(nodes, *peer)),
            Self::Malformed(peer, error) => {
                format!("cannot read the answer of {}: {error}", node_name(nodes, *peer))
            }
        }
    }
}

impl Resolver<'_> {
    /// Returns the error for a name that nothing in the mesh has. It adds the nearest name to `message`, if
    /// there is one, and the failed requests. `further` are names that only the caller knows.
    pub(crate) fn unknown_name_error(
        &self,
        message: String,
        text: &str,
        further: impl IntoIterator<Item = String>,
    ) -> CommandError {
        CommandError::usage(self.explain_unknown(message, text, further))
    }

    /// Returns the error for a name that no container of this node has. It adds to `message` which node has
    /// the container, or else the nearest name and the failed requests.
    pub(crate) fn not_local_error(&self, message: String, text: &str) -> CommandError {
        let found = match self.search_mesh(text) {
            Ok(found) => found,
            Err(error) => {
                return CommandError::failed(format!(
                    "{message}. The search on other nodes has failed: {error}"
                ));
            }
        };
        CommandError::failed(match found.first() {
            Some(found) if found.peer == self.status.name => message,
            Some(found) => {
                let node = node_name(&host_names(self.status), found.peer);
                format!("{message}. {} is on the node {node}: run the command there", found.name())
            }
            None => self.explain_unknown(message, text, []),
        })
    }

    /// Returns the message for a name that matches several containers, with the address and node of each.
    pub(super) fn ambiguity(&self, text: &str, candidates: &[Candidate]) -> String {
        let nodes = host_names(self.status);
        let mut lines = BTreeSet::new();
        for candidate in candidates {
            let node = node_name(&nodes, candidate.peer);
            lines.insert(format!("{} ({} on {node})", candidate.name(), candidate.allocation.address));
        }
        ambiguous(text, &lines)
    }

    /// Adds the nearest name and the failed requests to `message`.
    fn explain_unknown(
        &self,
        message: String,
        text: &str,
        further: impl IntoIterator<Item = String>,
    ) -> String {
        // This asks the agent, and so can add to the failures that are listed below.
        let message = self.with_nearest_name(message, text, further);

        let nodes = host_names(self.status);
        let lines: BTreeSet<_> =
            self.failures.borrow().iter().map(|failed| failed.describe(&nodes)).collect();
        if lines.is_empty() {
            return message;
        }
        let listed = abridged_with("\n  ", &lines, MAX_LISTED_FAILURES);
        format!("{message}\nThe search was incomplete:\n  {listed}")
    }

    fn with_nearest_name(
        &self,
        message: String,
        text: &str,
        further: impl IntoIterator<Item = String>,
    ) -> String {
        let mut names = self.known_names();
        names.extend(further);
        let short_names = names.iter().filter_map(|name| Some(name.split_once('/')?.1));
        let known: Vec<_> = names.iter().map(String::as_str).chain(short_names).collect();

        let text = self.resolve_spelling(text);
        let question = did_you_mean(&text, &known);
        // `web.shop` is compared as `shop/web`, too.
        if question.is_empty()
            && let Some((name, namespace)) = text.split_once('.')
        {
            return message + &did_you_mean(&format!("{namespace}/{name}"), &known);
        }
        message + &question
    }

    /// Returns the names and workloads of this node's containers, and the DNS names of all containers.
    fn known_names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for local in self.local_candidates(containers::all(self.status)) {
            names.extend(local.workload());
            names.insert(local.name());
        }
        match self.agent.dns(DnsRequest::List) {
            Ok(dns) => {
                let of_containers = dns.names.into_iter().filter(|listed| listed.container.is_some());
                names.extend(of_containers.map(|listed| listed.name));
            }
            Err(error) => self.record_failure(FailedRequest::Dns(error)),
        }
        names
    }
}

/// Returns a peer's host name, or else its peer name.
fn node_name(nodes: &BTreeMap<PeerName, String>, peer: PeerName) -> String {
    nodes.get(&peer).cloned().unwrap_or_else(|| peer.to_string())
}

/// Returns the message for a name that stands for several things.
pub(crate) fn ambiguous(text: &str, candidates: &BTreeSet<String>) -> String {
    let listed = abridged_with("\n  ", candidates, MAX_LISTED_CANDIDATES);
    format!("{text:?} is ambiguous. Write one of these:\n  {listed}")
}
