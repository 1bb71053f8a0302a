//! Judges a connection with the domain names by which its source may have found the destination.
//!
//! Only the agent on a pod's node knows what the pod has *resolved*: which addresses it has got for which names.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_policy::{
    ClusterState, Connection, DomainName, Endpoint, Resolution, Verdict, allowing_domains, evaluate,
};
use weave_proto::text::abridged;
use weave_status::answers::policies::Resolved;
use weave_status::render::Table;

/// The most names in a hint, and the most addresses in a row of the table.
const MAX_LISTED: usize = 4;

/// A verdict, and what a lookup would change about it.
pub(crate) struct Judgement<'a> {
    pub(crate) verdict: Verdict<'a>,
    /// A sentence that names the lookup on which the connection depends. `None` if it depends on none.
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
    let Connection { source, destination, .. } = *connection;
    let with_names = |names: &[DomainName]| {
        evaluate(cluster, &Connection { destination: Endpoint { names, ..destination }, ..*connection })
    };
    if !destination.names.is_empty() {
        let verdict = with_names(destination.names);
        let needs_lookup = verdict.is_allowed() && !with_names(&[]).is_allowed();
        let hint = needs_lookup.then(|| "The pod must get the address from a trusted resolver.".to_owned());
        return Judgement { verdict, hint, is_uncertain: false };
    }
    let known = source.pod.and_then(|pod| resolved.get(&pod.object_name()));
    let of_address = known.into_iter().flatten().filter(|it| Some(it.address) == destination.address);
    let verdict = with_names(&of_address.map(|it| it.name.clone()).collect::<Vec<_>>());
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

/// Returns a table with the addresses that a pod has got for each name.
pub(super) fn resolutions_text(resolutions: &[Resolution]) -> String {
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
