//! Translates the names in a filter to those of the flow log, and finds the unknown ones.
//!
//! The log also has workloads that have ended, so its own names come before those of running containers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_flow_log::{End, FlowReport, is_called};
use weave_proto::Cidr;
use weave_proto::peer::flows::FlowFilter;
use weave_proto::ports::DNS_ADDRESS;
use weave_settings::values::{did_you_mean, plain_name};
use weave_status::containers::{self, best_matches, match_names, without_kind};
use weave_status::peers::host_names;

use crate::error::{CommandError, CommandResult};
use crate::resolver::Resolver;

/// Rewrites the names in `filter`, with the help of a report of all flows. Returns a sentence for each that
/// is unknown or ambiguous.
pub(super) fn translate(resolver: &Resolver<'_>, all: &FlowReport, filter: &mut FlowFilter) -> Vec<String> {
    let ends = all.flows.iter().flat_map(|flow| [&*flow.key.source, &*flow.key.destination]);
    let ends: BTreeSet<&End> = ends.filter(|end| **end != End::Many).collect();
    let mut notes = Vec::new();
    if let Some(namespace) = &mut filter.namespace {
        let running = containers::all(resolver.status)
            .filter_map(|container| Some(container.identity.as_ref()?.namespace.as_str()));
        let known: BTreeSet<_> = ends.iter().filter_map(|end| end.namespace()).chain(running).collect();
        *namespace = plain_name(namespace).replace('_', "-");
        if namespace.contains(',') {
            notes.push(format!("a filter takes one namespace, and not the list {namespace:?}"));
        } else if !known.contains(namespace.as_str()) {
            notes.push(format!(
                "the flow log has no namespace {namespace:?}{}",
                did_you_mean(namespace, known)
            ));
        }
    }

    for text in filter.from.iter_mut().chain(&mut filter.to) {
        match name_in_log(resolver, &ends, text) {
            Ok(name) => *text = name,
            Err(error) => {
                notes.push(error.to_string());
                // With `--follow`, a host of this name may still appear.
                if text.contains('.') {
                    *text = plain_name(&resolver.normalise(text));
                }
            }
        }
    }
    notes
}

/// Returns the name under which the log has the end that the operator means by `text`.
fn name_in_log(resolver: &Resolver<'_>, ends: &BTreeSet<&End>, text: &str) -> CommandResult<String> {
    let name = resolver.normalise(text);
    let is_logged = |name: &String| ends.iter().any(|end| is_called(end, name));
    if let Some(logged) = [text.to_owned(), name.clone(), plain_name(&name)].into_iter().find(is_logged) {
        return Ok(logged);
    }
    if let Some(end) = ends.iter().find(|end| end.to_string().eq_ignore_ascii_case(&name)) {
        return Ok(filter_text(end));
    }

    let workloads: BTreeSet<_> = ends.iter().filter_map(|end| end.workload()).collect();
    let named = best_matches(workloads, |workload| {
        match_names(without_kind(&name), &workload.namespace, &[&workload.name])
    });
    if let [only] = named[..] {
        return Ok(format!("{}/{}", only.namespace, only.name));
    }

    if let Some(node) = resolver.node(text).ok().and_then(|peer| host_names(resolver.status).remove(&peer)) {
        return Ok(format!("node {node}"));
    }

    let found = resolver.replicas(text)?;
    // The node's own addresses are in the log as addresses.
    if let Some(container) = found.iter().find(|replica| !replica.allocation.container.starts_with("weave:"))
    {
        if let Some(workload) = container.workload() {
            return Ok(workload);
        }
        // Without an identity, a container is in the log without a namespace.
        let full_name = container.name();
        let short_name = full_name.rsplit('/').next().map(str::to_owned);
        return Ok(short_name.filter(is_logged).unwrap_or(full_name));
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
    Err(resolver.unknown_name_error(message, text, ends.iter().map(|end| filter_text(end))))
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
