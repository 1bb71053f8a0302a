//! `weave policy`: prints which connections network policies allow, and why.
//!
//! The command line evaluates the policies itself. `weave policy check` reads the cluster's objects from manifests, and
//! `weave policy why` (in `live`) gets them from the agent. Both answer the question about one connection with `answer`.
//! A *workload* is the object that controls pods, such as a Deployment. It is written as `NAME[KIND]`.

mod args;
mod live;

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};
use weave_policy::{ClusterState, Connection, Endpoint, Pod, Protocol, Verdict, connectivity, evaluate};

use super::error::{CommandError, CommandResult, Exit};
use super::terminal::Terminal;
use crate::manifests::Manifests;
use crate::status::render;
use args::CheckArgs;
pub(super) use args::{PolicyAction, PortArg};
pub(super) use live::{status, why};

/// The objects from which a question is answered: those in manifests, or those of the agent.
struct Objects<'a> {
    cluster: &'a ClusterState,
    /// The Services in manifests. `None` if the agent answers, which knows no Services.
    services: Option<&'a [Service]>,
}

impl Objects<'_> {
    /// Returns the error for the source of a connection that does not exist.
    fn no_source(&self, name: &str) -> CommandError {
        let message = match self.services {
            Some(_) => format!("the manifests have no workload {name:?}"),
            None => {
                format!("the cluster has no pod or workload {name:?}; write NAMESPACE/NAME or an address")
            }
        };
        CommandError::usage(message)
    }

    /// Returns the error for a destination that does not exist.
    fn no_destination(&self, name: &str, PortArg { protocol, number }: PortArg) -> CommandError {
        let message = match self.services {
            Some(_) => format!(
                "the manifests have no workload {name:?}, and no Service of that name with port {number}/{protocol}"
            ),
            None => {
                let (namespace, short_name) = split_name(name);
                format!(
                    "the cluster has no pod or workload {name:?}; write NAMESPACE/NAME or an address. For a Service, \
                     use the address and port of one of its pods: kubectl -n {namespace} get endpointslices \
                     -l kubernetes.io/service-name={short_name}"
                )
            }
        };
        CommandError::usage(message)
    }
}

/// The question whether `from` may connect to `to`.
struct Question<'a> {
    from: &'a str,
    to: &'a str,
    port: PortArg,
}

/// One end of a connection.
struct End<'a> {
    name: String,
    endpoint: Endpoint<'a>,
    /// The port to connect to. A Service translates the port that was asked for.
    port: u16,
}

impl<'a> End<'a> {
    /// Returns the end with its pod's address of one family. `None` if it has no such address.
    fn in_family(&self, is_ipv6: bool) -> Option<Endpoint<'a>> {
        let of_pod = self.endpoint.pod.into_iter().flat_map(|pod| pod.addresses.iter());
        let address = self.endpoint.address.iter().chain(of_pod).find(|it| it.is_ipv6() == is_ipv6)?;
        Some(Endpoint { address: Some(*address), ..self.endpoint })
    }
}

/// Prints all pairs that may connect, or answers one question.
pub(super) fn check(args: &CheckArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let manifests = Manifests::read(&args.paths);
    for note in &manifests.notes {
        // A closed standard error must not change the exit status.
        let _ = writeln!(terminal.err, "note: {}", render::clean_lines(note));
    }
    if !manifests.errors.is_empty() {
        return Err(CommandError::usage(manifests.errors.join("\n")));
    }
    if let (Some(from), Some(to), Some(port)) = (&args.from, &args.to, args.port) {
        let Manifests { cluster, services, .. } = &manifests;
        let objects = Objects { cluster, services: Some(services) };
        return answer(&objects, &Question { from, to, port }, args.output.json, terminal);
    }
    let pairs = connectivity(&manifests.cluster);
    if args.output.json {
        let pairs = pairs.iter().map(
            |pair| json!({ "src": pair.source, "dst": pair.destination, "conn": pair.ports.to_string() }),
        );
        let pairs: Vec<_> = pairs.collect();
        terminal.print_json(&pairs)?;
    } else {
        for pair in &pairs {
            let line = format!("{} => {} : {}", pair.source, pair.destination, pair.ports);
            writeln!(terminal.out, "{}", render::clean_lines(&line))?;
        }
    }
    Ok(())
}

/// Prints whether a connection is allowed, and the reasons. If pods of a workload differ, one allowed pair is enough.
///
/// The answer is for IPv4, unless the question has an IPv6 address. If IPv6 has another answer for two named pods, that is added.
fn answer(
    objects: &Objects<'_>,
    question: &Question<'_>,
    json: bool,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let &Question { from, to, port } = question;
    let sources = ends(objects.cluster, from, port);
    if sources.is_empty() {
        return Err(objects.no_source(from));
    }
    let mut destinations = ends(objects.cluster, to, port);
    if destinations.is_empty() {
        destinations = pods_of_service(objects, to, port);
    }
    let protocol = port.protocol;
    let decide = |source, destination, port| {
        evaluate(objects.cluster, &Connection { source, destination, protocol, port })
    };
    let named_addresses: Vec<IpAddr> = [from, to].iter().filter_map(|name| name.parse().ok()).collect();
    let is_ipv6 = named_addresses.iter().any(IpAddr::is_ipv6);
    let pairs =
        sources.iter().flat_map(|source| destinations.iter().map(move |destination| (source, destination)));
    let verdicts = pairs.map(|(source, destination)| {
        let [one, other] = [source, destination].map(|end| end.in_family(is_ipv6).unwrap_or(end.endpoint));
        (source, destination, decide(one, other, destination.port))
    });
    let best = verdicts.max_by_key(|(.., verdict)| verdict.is_allowed());
    let (source, destination, verdict) = best.ok_or_else(|| objects.no_destination(to, port))?;
    let mut other_by_ipv6 = None;
    if named_addresses.is_empty()
        && let (Some(one), Some(other)) = (source.in_family(true), destination.in_family(true))
    {
        other_by_ipv6 =
            Some(decide(one, other, destination.port)).filter(|it| it.is_allowed() != verdict.is_allowed());
    }
    let answer = Answer {
        source: &source.name,
        destination: &destination.name,
        port: format!("{protocol} {}", destination.port),
        verdict,
        other_by_ipv6,
    };
    let text = if json { answer.to_json().to_string() } else { answer.to_text() };
    // The error of a closed pipe gives the exit status 0. A denied connection must give 1 even then, so ignore the error there.
    let printed = writeln!(terminal.out, "{text}");
    if answer.verdict.is_allowed() { Ok(printed?) } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// The answer to a [`Question`].
struct Answer<'a> {
    source: &'a str,
    destination: &'a str,
    port: String,
    verdict: Verdict<'a>,
    /// The verdict for IPv6, if it is the opposite.
    other_by_ipv6: Option<Verdict<'a>>,
}

impl Answer<'_> {
    fn to_json(&self) -> Value {
        let Self { source, destination, port, verdict, other_by_ipv6 } = self;
        let mut answer = json!({
            "src": source, "dst": destination, "conn": port,
            "allowed": verdict.is_allowed(), "egress": verdict.egress.to_string(), "ingress": verdict.ingress.to_string(),
        });
        if let Some(ipv6) = other_by_ipv6 {
            answer["ipv6"] = json!({ "allowed": ipv6.is_allowed(), "egress": ipv6.egress.to_string(), "ingress": ipv6.ingress.to_string() });
        }
        answer
    }

    fn to_text(&self) -> String {
        let explain = |verdict: &Verdict<'_>| {
            let word = if verdict.is_allowed() { "allowed" } else { "denied" };
            format!("{word}\n  egress:  {}\n  ingress: {}", verdict.egress, verdict.ingress)
        };
        let mut text =
            format!("{} => {} : {} is {}", self.source, self.destination, self.port, explain(&self.verdict));
        if let Some(ipv6) = &self.other_by_ipv6 {
            text += &format!("\nBy IPv6 it is {}", explain(ipv6));
        }
        render::clean_lines(&text)
    }
}

/// Returns the address with this text, or the pods of the workload with this name.
fn ends<'a>(cluster: &'a ClusterState, name: &str, port: PortArg) -> Vec<End<'a>> {
    if let Ok(address) = name.parse::<IpAddr>() {
        let endpoint = cluster.endpoint(address);
        let name = endpoint.pod.map_or_else(|| name.to_owned(), Pod::to_string);
        return vec![End { name, endpoint, port: port.number }];
    }
    let (namespace, name) = split_name(name);
    let is_named = |pod: &&Pod| {
        // A workload is written as NAME[KIND], and the operator may leave out the kind.
        let kindless = pod.workload.split('[').next();
        &*pod.namespace == namespace
            && !pod.finished
            && [Some(&*pod.name), Some(&*pod.workload), kindless].contains(&Some(name))
    };
    let pods = cluster.pods.values().map(Arc::as_ref).filter(is_named);
    pods.map(|pod| End { name: pod.to_string(), endpoint: pod.into(), port: port.number }).collect()
}

/// Returns the pods behind a Service, with the ports to which it translates `port`.
fn pods_of_service<'a>(objects: &Objects<'a>, name: &str, port: PortArg) -> Vec<End<'a>> {
    let (namespace, name) = split_name(name.trim_end_matches("[Service]"));
    let service = objects.services.unwrap_or_default().iter().find(|service| {
        let metadata = &service.metadata;
        metadata.name.as_deref() == Some(name)
            && metadata.namespace.as_deref().unwrap_or("default") == namespace
    });
    let Some(spec) = service.and_then(|service| service.spec.as_ref()) else { return Vec::new() };
    let is_asked = |candidate: &&ServicePort| {
        let protocol = candidate.protocol.as_deref().unwrap_or("TCP");
        candidate.port == i32::from(port.number) && Protocol::from_name(protocol) == Some(port.protocol)
    };
    let (Some(selector), Some(service_port)) = (&spec.selector, spec.ports.iter().flatten().find(is_asked))
    else {
        return Vec::new();
    };
    let is_selected = |pod: &&Pod| {
        &*pod.namespace == namespace
            && !pod.finished
            && selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value.as_str()))
    };
    let pods = objects.cluster.pods.values().map(Arc::as_ref).filter(is_selected).filter_map(|pod| {
        let number = match &service_port.target_port {
            None => port.number,
            Some(IntOrString::Int(number)) => (*number).try_into().ok()?,
            Some(IntOrString::String(name)) => {
                pod.ports.iter().find(|named| named.name == *name && named.protocol == port.protocol)?.number
            }
        };
        Some(End { name: pod.to_string(), endpoint: pod.into(), port: number })
    });
    pods.collect()
}

fn split_name(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or(("default", name))
}
