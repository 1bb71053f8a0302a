//! Answers whether one connection is allowed, and gives the reasons: for `weave policy why` and
//! `weave policy check --from`.

use std::net::IpAddr;

use serde::Serialize;
use weave_policy::{Connection, DomainName, Verdict};
use weave_settings::values::{PortArg, plain_name};
use weave_status::render;

use super::domains::Judgement;
use super::ends::{End, Family, Objects};
use crate::error::{CommandError, CommandResult, Exit};
use crate::terminal::{JsonArgs, Terminal};

/// The question whether `from` may connect to `to`.
pub(super) struct Question<'a> {
    pub(super) from: &'a str,
    pub(super) to: &'a str,
    pub(super) port: PortArg,
    /// The destination's name in the mesh's DNS domain, if the operator has written that. A policy can allow
    /// this name.
    pub(super) mesh_name: Option<&'a DomainName>,
}

/// Prints whether a connection is allowed, and the reasons. If pods of a workload differ, one allowed pair is
/// enough.
pub(super) fn answer(
    objects: &Objects<'_>,
    question: &Question<'_>,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let &Question { from, to, port, mesh_name } = question;
    let sources = objects.sources(from, port)?;

    // The name of a Service, NAME.NAMESPACE.svc, leads to pods. Policies do not see it as a domain name.
    let is_service = plain_name(to).split('.').nth(2) == Some("svc");
    let domain: Option<DomainName> = if is_service { None } else { plain_name(to).parse().ok() };
    let mut destinations = objects.destinations(to, mesh_name.or(domain.as_ref()), port)?;
    if let Some(name) = mesh_name {
        for end in &mut destinations {
            end.endpoint.names = std::slice::from_ref(name);
        }
    }

    let answers = sources.iter().flat_map(|source| {
        destinations.iter().map(move |destination| answer_for_pair(objects, question, source, destination))
    });
    let Some(answer) = answers.max_by_key(|answer| answer.verdict.is_allowed()) else {
        return Err(objects.no_destination(to, port));
    };

    let text = if output.json { serde_json::to_string(&answer.to_document())? } else { answer.to_text() };
    writeln!(terminal.out, "{text}")?;
    if answer.verdict.is_allowed() { Ok(()) } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Returns the answer for IPv4, unless the question has an IPv6 address. If it names no address and IPv6 has
/// the opposite answer, that is added.
fn answer_for_pair<'a>(
    objects: &Objects<'a>,
    question: &Question<'_>,
    source: &'a End<'a>,
    destination: &'a End<'a>,
) -> Answer<'a> {
    let protocol = question.port.protocol;
    let port = destination.port;
    let named_family = named_family(question);
    let family = named_family.unwrap_or(Family::Ipv4);
    let connection = Connection {
        source: source.in_family(family).unwrap_or(source.endpoint),
        destination: destination.in_family(family).unwrap_or(destination.endpoint),
        protocol,
        port,
    };
    let Judgement { verdict, hint, .. } = objects.judge(&connection);

    let mut other_by_ipv6 = None;
    if named_family.is_none()
        && let Some(source) = source.in_family(Family::Ipv6)
        && let Some(destination) = destination.in_family(Family::Ipv6)
    {
        let connection = Connection { source, destination, protocol, port };
        let by_ipv6 = objects.judge(&connection).verdict;
        if by_ipv6.is_allowed() != verdict.is_allowed() {
            other_by_ipv6 = Some(by_ipv6);
        }
    }

    let port_text = format!("{protocol} {port}");
    Answer { source: &source.name, destination: &destination.name, port_text, verdict, other_by_ipv6, hint }
}

/// Returns the family of the addresses in a question. IPv6 wins. `None` if the question has only names.
fn named_family(question: &Question<'_>) -> Option<Family> {
    let addresses = [question.from, question.to].into_iter().filter_map(|name| name.parse::<IpAddr>().ok());
    addresses.map(Family::from).max()
}

/// The JSON document of an answer. The order of the fields is that of the released output.
#[derive(Serialize)]
pub(super) struct AnswerDocument<'a> {
    pub(super) allowed: bool,
    /// The protocol and the port, such as `TCP 80`.
    pub(super) conn: String,
    pub(super) dst: &'a str,
    pub(super) egress: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) hint: Option<&'a str>,
    pub(super) ingress: String,
    /// The verdict for IPv6, if it is the opposite.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ipv6: Option<VerdictDocument>,
    pub(super) src: &'a str,
}

#[derive(Serialize)]
pub(super) struct VerdictDocument {
    allowed: bool,
    egress: String,
    ingress: String,
}

impl From<&Verdict<'_>> for VerdictDocument {
    fn from(verdict: &Verdict<'_>) -> Self {
        Self {
            allowed: verdict.is_allowed(),
            egress: verdict.egress.to_string(),
            ingress: verdict.ingress.to_string(),
        }
    }
}

/// The answer to a [`Question`].
struct Answer<'a> {
    source: &'a str,
    destination: &'a str,
    /// The protocol and the port, such as `TCP 80`.
    port_text: String,
    verdict: Verdict<'a>,
    /// The verdict for IPv6, if it is the opposite.
    other_by_ipv6: Option<Verdict<'a>>,
    /// The DNS lookup on which the connection depends.
    hint: Option<String>,
}

impl Answer<'_> {
    fn to_document(&self) -> AnswerDocument<'_> {
        let VerdictDocument { allowed, egress, ingress } = VerdictDocument::from(&self.verdict);
        AnswerDocument {
            allowed,
            conn: self.port_text.clone(),
            dst: self.destination,
            egress,
            hint: self.hint.as_deref(),
            ingress,
            ipv6: self.other_by_ipv6.as_ref().map(VerdictDocument::from),
            src: self.source,
        }
    }

    fn to_text(&self) -> String {
        let mut text = format!(
            "{} => {} : {} is {}",
            self.source,
            self.destination,
            self.port_text,
            explain(&self.verdict)
        );
        if let Some(ipv6) = &self.other_by_ipv6 {
            text += &format!("\nBy IPv6 it is {}", explain(ipv6));
        }
        if let Some(hint) = &self.hint {
            text += &format!("\n{hint}");
        }
        render::clean_lines(&text)
    }
}

fn explain(verdict: &Verdict<'_>) -> String {
    let word = if verdict.is_allowed() { "allowed" } else { "denied" };
    format!("{word}\n  egress:  {}\n  ingress: {}", verdict.egress, verdict.ingress)
}
