//! `weave policy check`: reads manifests, and prints what their policies allow.

use serde::Serialize;
use weave_manifests::Manifests;
use weave_policy::{ClusterState, connectivity};
use weave_policy_advice::host_network_notes;
use weave_proto::text::abridged;
use weave_status::render;

use super::args::CheckArgs;
use super::bundle::without_errors;
use super::ends::{Objects, Origin};
use super::observed;
use super::question::{Question, answer};
use crate::client::AgentClient;
use crate::error::CommandResult;
use crate::terminal::{JsonArgs, Terminal};

/// Prints all pairs that may connect, answers one question, or tries the manifests on the flow log.
pub(crate) fn check(agent: &AgentClient, args: &CheckArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let manifests =
        if args.packed { Manifests::unpack(&args.paths) } else { Manifests::read_objects(&args.paths) };
    terminal.print_notes(&manifests.notes);
    let manifests = without_errors(manifests)?;

    if args.observed {
        terminal.print_notes(manifests.namespace_notes());
        return observed::check(agent, &manifests.cluster, args, terminal);
    }

    terminal.print_notes(host_network_notes(manifests.cluster.policies.values(), &manifests.cluster));
    let pods = &manifests.cluster.pods;
    if pods.is_empty() {
        terminal.print_notes(["the manifests have no pods or workloads"]);
    } else if pods.values().any(|pod| &*pod.namespace != "default") {
        // A policy without a namespace applies to `default`, so it can miss only the pods of other namespaces.
        terminal.print_notes(manifests.namespace_notes());
    }
    terminal.print_notes(unused_policies_note(&manifests.cluster));

    if let (Some(from), Some(to), Some(port)) = (&args.from, &args.to, args.port) {
        let objects = Objects {
            cluster: &manifests.cluster,
            origin: Origin::Manifests { services: &manifests.services },
        };
        return answer(
            &objects,
            &Question { from, to, port, mesh_name: None, route: None },
            args.output,
            terminal,
        );
    }
    print_pairs(&manifests.cluster, args.output, terminal)
}

/// Returns a note on the policies that select none of the pods. `None` also if there are no pods.
fn unused_policies_note(cluster: &ClusterState) -> Option<String> {
    const MAX_NAMED: usize = 20;
    let mut unused = Vec::from_iter(cluster.policies.values());
    unused.retain(|policy| !cluster.pods.values().any(|pod| cluster.selects(&policy.subject, pod)));
    // Pods with `hostNetwork` are not missing, and have their own note.
    unused.retain(|&policy| host_network_notes(std::iter::once(policy), cluster).is_empty());
    if unused.is_empty() || cluster.pods.is_empty() {
        return None;
    }
    Some(format!(
        "these policies select no pod of the manifests, so they are not checked: {}. If an operator creates their pods, add a Pod \
         with the same labels",
        abridged(unused, MAX_NAMED)
    ))
}

/// A pair that may connect, in the JSON document.
#[derive(Serialize)]
struct PairDocument<'a> {
    conn: String,
    dst: &'a str,
    src: &'a str,
}

fn print_pairs(cluster: &ClusterState, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let pairs = connectivity(cluster);
    if output.json {
        let mut documents = Vec::new();
        for pair in &pairs {
            documents.push(PairDocument {
                conn: pair.ports.to_string(),
                dst: &pair.destination,
                src: &pair.source,
            });
        }
        return terminal.print_json(&documents);
    }
    for pair in &pairs {
        let line = format!("{} => {} : {}", pair.source, pair.destination, pair.ports);
        writeln!(terminal.out, "{}", render::clean_lines(&line))?;
    }
    Ok(())
}
