//! Writes the errors for a name that stands for no container, or for several.

use std::collections::BTreeSet;

use weave_proto::local::directory::DnsRequest;
use weave_proto::text::abridged_with;
use weave_settings::values::did_you_mean;
use weave_status::containers;
use weave_status::peers::host_names;

use super::{Candidate, Resolver};
use crate::error::CommandError;

/// Limits the lines of the error for an ambiguous name.
const MAX_LISTED_CANDIDATES: usize = 20;

impl Resolver<'_> {
    /// Returns the error for a name that nothing in the mesh has. It adds the nearest name to `message`, if
    /// there is one. `further` are names that only the caller knows.
    pub(crate) fn unknown_name_error(
        &self,
        message: String,
        text: &str,
        further: impl IntoIterator<Item = String>,
    ) -> CommandError {
        CommandError::usage(self.with_nearest_name(message, text, further))
    }

    /// Returns the error for a name that no container of this node has. It adds to `message` which node has
    /// the container, or else the nearest name.
    pub(crate) fn not_local_error(&self, message: String, text: &str) -> CommandError {
        let found = match self.in_mesh(text) {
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
                let node =
                    host_names(self.status).remove(&found.peer).unwrap_or_else(|| found.peer.to_string());
                format!("{message}. {} is on the node {node}: run the command there", found.name())
            }
            None => self.with_nearest_name(message, text, []),
        })
    }

    /// Returns the message for a name that matches several containers, with the address and node of each.
    pub(super) fn ambiguity(&self, text: &str, candidates: &[Candidate]) -> String {
        let nodes = host_names(self.status);
        let mut lines = BTreeSet::new();
        for candidate in candidates {
            let node = nodes.get(&candidate.peer).cloned().unwrap_or_else(|| candidate.peer.to_string());
            lines.insert(format!("{} ({} on {node})", candidate.name(), candidate.allocation.address));
        }
        ambiguous(text, &lines)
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

        let text = self.normalise(text);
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
        // If the request fails, the error can still offer a name of this node.
        if let Ok(dns) = self.agent.dns(DnsRequest::List) {
            let of_containers = dns.names.into_iter().filter(|listed| listed.container.is_some());
            names.extend(of_containers.map(|listed| listed.name));
        }
        names
    }
}

/// Returns the message for a name that stands for several things.
pub(crate) fn ambiguous(text: &str, candidates: &BTreeSet<String>) -> String {
    let listed = abridged_with("\n  ", candidates, MAX_LISTED_CANDIDATES);
    format!("{text:?} is ambiguous. Write one of these:\n  {listed}")
}
