//! Translates the names in a filter to those of the flow log, and finds the unknown ones.
//!
//! The log also has workloads that have ended, so its own names come before those of running containers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_flow_log::{End, FlowReport, end_matches};
use weave_proto::Cidr;
use weave_proto::peer::flows::FlowFilter;
use weave_proto::ports::DNS_ADDRESS;
use weave_settings::values::{did_you_mean, plain_name};
use weave_status::containers::{self, best_matches, match_names, without_kind};
use weave_status::peers::host_names;

use crate::error::{CommandError, CommandResult};
use crate::resolver::Resolver;

/// How the IDs of the node's own addresses begin, such as `weave:expose`.
const NODE_ID_PREFIX: &str = "weave:";

/// A filter with the names that the flow log uses.
pub(super) struct Translation {
    pub(super) filter: FlowFilter,
    /// A sentence for each name that is unknown or ambiguous, or whose lookup has failed.
    pub(super) notes: Vec<String>,
}

/// Translates the names in `filter`, with the help of a report of all flows.
pub(super) fn translate(resolver: &Resolver<'_>, all: &FlowReport, mut filter: FlowFilter) -> Translation {
    let log = LogNames::new(resolver, all);
    let mut notes = Vec::new();
    if let Some(namespace) = &mut filter.namespace {
        // The namespace of a project of Compose has hyphens in place of its underscores.
        *namespace = plain_name(namespace).replace('_', "-");
        notes.extend(log.unknown_namespace_note(namespace));
    }

    for text in filter.from.iter_mut().chain(&mut filter.to) {
        match log.find(text) {
            Ok(name) => *text = name,
            Err(error) => {
                notes.push(error.to_string());
                // A name with a dot may be that of an outside host, which can still appear during `--follow`.
                // So spell it as the log would.
                if text.contains('.') {
                    *text = plain_name(&resolver.resolve_spelling(text));
                }
            }
        }
    }
    Translation { filter, notes }
}

/// The sources and destinations in the flow log, which are called its *ends*.
struct LogNames<'a> {
    resolver: &'a Resolver<'a>,
    ends: BTreeSet<&'a End>,
}

impl<'a> LogNames<'a> {
    fn new(resolver: &'a Resolver<'a>, all: &'a FlowReport) -> Self {
        let ends = all.flows.iter().flat_map(|flow| [&*flow.key.source, &*flow.key.destination]);
        Self { resolver, ends: ends.filter(|end| **end != End::Many).collect() }
    }

    fn contains(&self, name: &str) -> bool {
        self.ends.iter().any(|end| end_matches(end, name))
    }

    /// Returns a note if neither the log nor a container of this node has the namespace.
    fn unknown_namespace_note(&self, namespace: &str) -> Option<String> {
        if namespace.contains(',') {
            return Some(format!("a filter takes one namespace, and not the list {namespace:?}"));
        }

        let mut known: BTreeSet<&str> = self.ends.iter().filter_map(|end| end.namespace()).collect();
        let identities =
            containers::all(self.resolver.status).filter_map(|container| container.identity.as_ref());
        known.extend(identities.map(|identity| identity.namespace.as_str()));
        if known.contains(namespace) {
            return None;
        }
        Some(format!("the flow log has no namespace {namespace:?}{}", did_you_mean(namespace, known)))
    }

    /// Returns the name under which the log has the end that the operator means by `text`.
    fn find(&self, text: &str) -> CommandResult<String> {
        let name = self.resolver.resolve_spelling(text);
        if let Some(end) = self.find_end(text, &name) {
            return Ok(end);
        }
        if let Some(workload) = self.find_workload(&name) {
            return Ok(workload);
        }
        if let Some(node) = self.find_node(text) {
            return Ok(node);
        }
        if let Some(container) = self.find_container(text)? {
            return Ok(container);
        }

        if name.parse() == Ok(DNS_ADDRESS) {
            return Err(CommandError::usage(format!(
                "the flow log has the node in place of {DNS_ADDRESS}: use `--port 53`"
            )));
        }
        if name.contains(',') {
            return Err(CommandError::usage(format!("a filter takes one name, and not the list {text:?}")));
        }
        if name.parse::<IpAddr>().is_ok() || name.parse::<Cidr>().is_ok() {
            return Ok(name);
        }
        let message = format!("nothing in the flow log or on a reachable node is called {text:?}");
        Err(self.resolver.unknown_name_error(message, text, self.ends.iter().map(|end| filter_text(end))))
    }

    /// Finds an end by any spelling of its name, or as `weave flows` prints it. `name` is the normalised `text`.
    fn find_end(&self, text: &str, name: &str) -> Option<String> {
        for spelling in [text, name, &plain_name(name)] {
            if self.contains(spelling) {
                return Some(spelling.to_owned());
            }
        }
        let printed = self.ends.iter().find(|end| end.to_string().eq_ignore_ascii_case(name))?;
        Some(filter_text(printed))
    }

    /// Finds the one workload of the log that matches the name best.
    fn find_workload(&self, name: &str) -> Option<String> {
        let workloads: BTreeSet<_> = self.ends.iter().filter_map(|end| end.workload()).collect();
        let matches = best_matches(workloads, |workload| {
            match_names(without_kind(name), &workload.namespace, &[&workload.name])
        });
        let [only] = matches[..] else { return None };
        Some(format!("{}/{}", only.namespace, only.name))
    }

    /// Finds the one node with this name, and returns it as the log prints it.
    fn find_node(&self, text: &str) -> Option<String> {
        // A text that names no node, or several, can still name a container.
        let peer = self.resolver.node(text).ok()?;
        let host_name = host_names(self.resolver.status).remove(&peer)?;
        Some(format!("node {host_name}"))
    }

    /// Finds a running container of any node. Returns the name of its workload, or else its own.
    fn find_container(&self, text: &str) -> CommandResult<Option<String>> {
        let mut replicas = self.resolver.replicas(text)?;
        // The node's own addresses are in the log as addresses.
        replicas.retain(|replica| !replica.allocation.container.starts_with(NODE_ID_PREFIX));
        let Some(container) = replicas.first() else { return Ok(None) };
        if let Some(workload) = container.workload() {
            return Ok(Some(workload));
        }

        // Without an identity, a container is in the log without a namespace.
        let full_name = container.name();
        match full_name.rsplit_once('/') {
            Some((_, short_name)) if self.contains(short_name) => Ok(Some(short_name.to_owned())),
            Some(_) | None => Ok(Some(full_name)),
        }
    }
}

/// Returns a text by which a filter selects this end.
fn filter_text(end: &End) -> String {
    if let Some(domain) = end.domains().next() {
        return domain.to_owned();
    }
    match end {
        End::Node { name, .. } => name.clone(),
        End::Outside { address, .. } => address.to_string(),
        End::Workload(_) | End::Container { .. } | End::Hosts { .. } | End::Unnamed { .. } | End::Many => {
            end.to_string()
        }
    }
}
