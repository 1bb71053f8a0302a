//! Answers whether one connection is allowed, and gives the reasons: for `weave policy why` and `weave policy check --from`.

use std::net::IpAddr;

use serde_json::{Value, json};
use weave_policy::{Connection, DomainName, Verdict};
use weave_settings::values::{PortArg, plain_name};
use weave_status::render;

use super::domains::{Judgement, judge};
use super::ends::{End, Objects};
use crate::error::{CommandError, CommandResult, Exit};
use crate::terminal::Terminal;

/// The question whether `from` may connect to `to`.
pub(super) struct Question<'a> {
    pub(super) from: &'a str,
    pub(super) to: &'a str,
    pub(super) port: PortArg,
    /// The destination's name in the mesh's DNS domain, if the operator has written that. A policy can allow this name.
    pub(super) mesh_name: Option<&'a DomainName>,
}

/// Prints whether a connection is allowed, and the reasons. If pods of a workload differ, one allowed pair is enough.
pub(super) fn answer(
    objects: &Objects<'_>,
    question: &Question<'_>,
    json: bool,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let &Question { from, to, port, mesh_name } = question;
    let sources = objects.sources(from, port)?;
    // The name of a Service, NAME.NAMESPACE.svc, leads to pods. Policies do not see it as a domain name.
    let is_service = plain_name(to).split('.').nth(2) == Some("svc");
    let domain: Option<DomainName> = if is_service { None } else { plain_name(to).parse().ok() };
    let mut destinations = objects.destinations(to, mesh_name.or(domain.as_ref()), port)?;
    if let Some(name) = mesh_name {
        destinations.iter_mut().for_each(|end| end.endpoint.names = std::slice::from_ref(name));
    }
    let answers = sources.iter().flat_map(|source| {
        destinations.iter().map(move |destination| answer_for_pair(objects, question, source, destination))
    });
    let Some(answer) = answers.max_by_key(|answer| answer.verdict.is_allowed()) else {
        return Err(objects.no_destination(to, port));
    };
    let text = if json { answer.to_json().to_string() } else { answer.to_text() };
    // The error of a closed pipe gives the exit status 0. A denied connection must give 1 even then, so ignore the error there.
    let printed = writeln!(terminal.out, "{text}");
    if answer.verdict.is_allowed() { Ok(printed?) } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Returns the answer for IPv4, unless the question has an IPv6 address. If it names no address and IPv6 has the opposite
/// answer, that is added.
fn answer_for_pair<'a>(
    objects: &Objects<'a>,
    question: &Question<'_>,
    source: &'a End<'a>,
    destination: &'a End<'a>,
) -> Answer<'a> {
    let (protocol, port) = (question.port.protocol, destination.port);
    let decide = |source, destination| {
        judge(objects.cluster, objects.resolved, &Connection { source, destination, protocol, port })
    };
    let named_addresses: Vec<IpAddr> =
        [question.from, question.to].iter().filter_map(|name| name.parse().ok()).collect();
    let is_ipv6 = named_addresses.iter().any(IpAddr::is_ipv6);
    let in_asked_family = |end: &End<'a>| end.in_family(is_ipv6).unwrap_or(end.endpoint);
    let Judgement { verdict, hint, .. } = decide(in_asked_family(source), in_asked_family(destination));
    let mut other_by_ipv6 = None;
    if named_addresses.is_empty()
        && let Some(ipv6_source) = source.in_family(true)
        && let Some(ipv6_destination) = destination.in_family(true)
    {
        let by_ipv6 = decide(ipv6_source, ipv6_destination).verdict;
        if by_ipv6.is_allowed() != verdict.is_allowed() {
            other_by_ipv6 = Some(by_ipv6);
        }
    }
    let port = format!("{protocol} {port}");
    Answer { source: &source.name, destination: &destination.name, port, verdict, other_by_ipv6, hint }
}

/// The answer to a [`Question`].
struct Answer<'a> {
    source: &'a str,
    destination: &'a str,
    port: String,
    verdict: Verdict<'a>,
    /// The verdict for IPv6, if it is the opposite.
    other_by_ipv6: Option<Verdict<'a>>,
    /// The lookup on which the connection depends.
    hint: Option<String>,
}

impl Answer<'_> {
    fn to_json(&self) -> Value {
        let Self { source, destination, port, verdict, other_by_ipv6, hint } = self;
        let mut answer = json!({
            "src": source, "dst": destination, "conn": port,
            "allowed": verdict.is_allowed(), "egress": verdict.egress.to_string(), "ingress": verdict.ingress.to_string(),
        });
        if let Some(ipv6) = other_by_ipv6 {
            answer["ipv6"] = json!({ "allowed": ipv6.is_allowed(), "egress": ipv6.egress.to_string(), "ingress": ipv6.ingress.to_string() });
        }
        if let Some(hint) = hint {
            answer["hint"] = json!(hint);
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
        if let Some(hint) = &self.hint {
            text += &format!("\n{hint}");
        }
        render::clean_lines(&text)
    }
}
