//! Judges a connection with the domain names by which its source may have found the destination.
//!
//! Only the agent on a pod's node knows what the pod has *resolved*: which addresses it has got for which
//! names.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_policy::{
    ClusterState, Connection, DomainName, Endpoint, ReportedResolution, Verdict, allowing_domains, evaluate,
};
use weave_proto::text::abridged;
use weave_status::answers::policies::Resolved;
use weave_status::render::Table;

/// The most names in a hint, and the most addresses in a row of the table.
const MAX_LISTED: usize = 4;

const NEEDS_LOOKUP: &str = "The pod must get the address from a trusted resolver.";

/// A verdict, and what a lookup would change about it.
pub(crate) struct Judgement<'a> {
    pub(crate) verdict: Verdict<'a>,
    /// Names the lookup on which the connection depends, or says how to allow one between separate networks.
    pub(crate) hint: Option<String>,
    /// The verdict is a denial, but the pod may have made that lookup.
    pub(crate) is_uncertain: bool,
}

/// Judges a connection to a domain name, or to an address with the names for which the source has got it.
pub(crate) fn judge<'a>(
    cluster: &'a ClusterState,
    resolved: &Resolved,
    connection: &Connection<'_>,
) -> Judgement<'a> {
    let mut judgement = if connection.destination.names.is_empty() {
        judge_address(cluster, resolved, connection)
    } else {
        judge_name(cluster, connection)
    };
    let remedies = judgement.verdict.separations().map(|reason| reason.remedy().to_owned());
    let hints = Vec::from_iter(judgement.hint.take().into_iter().chain(remedies)).join(" ");
    judgement.hint = Some(hints).filter(|hints| !hints.is_empty());
    judgement
}

fn judge_name<'a>(cluster: &'a ClusterState, connection: &Connection<'_>) -> Judgement<'a> {
    let verdict = evaluate(cluster, connection);
    let needs_lookup = verdict.is_allowed() && !evaluate_with_names(cluster, connection, &[]).is_allowed();
    let hint = if needs_lookup { Some(NEEDS_LOOKUP.to_owned()) } else { None };
    Judgement { verdict, hint, is_uncertain: false }
}

fn judge_address<'a>(
    cluster: &'a ClusterState,
    resolved: &Resolved,
    connection: &Connection<'_>,
) -> Judgement<'a> {
    let Connection { source, destination, .. } = *connection;
    let known = source.pod.and_then(|pod| resolved.get(&pod.object_name()));
    let mut names = Vec::new();
    for resolution in known.map(Vec::as_slice).unwrap_or_default() {
        if Some(resolution.address) == destination.address {
            names.push(resolution.name.clone());
        }
    }
    let verdict = evaluate_with_names(cluster, connection, &names);
    let allowing = allowing_domains(cluster, connection);
    if verdict.is_allowed() || destination.pod.is_some() || allowing.is_empty() {
        return Judgement { verdict, hint: None, is_uncertain: false };
    }

    let state = if known.is_some() {
        "It has not, or the answer has expired"
    } else {
        "Only the agent on its node knows"
    };
    let hint = format!(
        "It is allowed if the pod has got this address for one of these names: {}. {state}.",
        abridged(allowing, MAX_LISTED)
    );
    Judgement { verdict, hint: Some(hint), is_uncertain: known.is_none() }
}

/// Evaluates the connection as if the source had found the destination by these names.
fn evaluate_with_names<'a>(
    cluster: &'a ClusterState,
    connection: &Connection<'_>,
    names: &[DomainName],
) -> Verdict<'a> {
    let destination = Endpoint { names, ..connection.destination };
    evaluate(cluster, &Connection { destination, ..*connection })
}

/// Returns a table with the addresses that a pod has got for each name.
pub(super) fn resolutions_text(resolutions: &[ReportedResolution]) -> String {
    let mut by_name: BTreeMap<&DomainName, Vec<IpAddr>> = BTreeMap::new();
    for resolution in resolutions {
        by_name.entry(&resolution.name).or_default().push(resolution.address);
    }
    let mut table = Table::default();
    for (name, addresses) in &by_name {
        table.row([format!("  {name}"), abridged(addresses, MAX_LISTED)]);
    }
    let rows = if by_name.is_empty() { "  none\n".to_owned() } else { table.to_string() };
    format!("Names that it has resolved:\n{rows}")
}
