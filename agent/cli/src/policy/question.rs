//! Answers whether one connection is allowed, and gives the reasons: for `weave policy why` and
//! `weave policy check --from`.

use std::net::IpAddr;

use serde::Serialize;
use weave_policy::{Connection, DomainName, Endpoint, Verdict};
use weave_settings::values::PortArg;
use weave_status::render;

use super::domains::Judgement;
use super::ends::{End, Objects};
use super::lookup::domain_name;
use crate::error::{CommandError, CommandResult, Exit};
use crate::family::Family;
use crate::route_lookup::TakenRoute;
use crate::terminal::{JsonArgs, Terminal};

/// The question whether `from` may connect to `to`.
pub(super) struct Question<'a> {
    pub(super) from: &'a str,
    pub(super) to: &'a str,
    pub(super) port: PortArg,
    /// The destination's name in the mesh's DNS domain, if the operator has written that. A policy can allow
    /// this name.
    pub(super) mesh_name: Option<&'a DomainName>,
    /// The route through another node that the connection takes.
    pub(super) route: Option<&'a TakenRoute>,
}

/// Prints whether a connection is allowed, and the reasons. If pods of a workload differ, the pair with the
/// most [`Access`] stands for all. A denial is also returned as an error, which sets the exit code.
pub(super) fn answer(
    objects: &Objects<'_>,
    question: &Question<'_>,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let &Question { from, to, port, mesh_name, route } = question;
    let sources = objects.sources(from, port)?;

    let domain = domain_name(to);
    let mut destinations = objects.destinations(to, mesh_name.or(domain.as_ref()), port)?;
    if let Some(name) = mesh_name {
        for end in &mut destinations {
            end.endpoint.names = std::slice::from_ref(name);
        }
    }

    let answers = sources.iter().flat_map(|source| {
        destinations.iter().map(move |destination| answer_for_pair(objects, question, source, destination))
    });
    let Some(answer) = answers.max_by_key(Answer::access) else {
        return Err(objects.no_destination(to, port));
    };

    let text = if output.json {
        serde_json::to_string(&AnswerDocument { route, ..answer.to_document() })?
    } else {
        answer.to_text() + &route_line(route)
    };
    writeln!(terminal.out, "{text}")?;
    if answer.verdict.is_allowed() { Ok(()) } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Returns the line that follows an answer if the connection has a route, with the line break before it.
pub(super) fn route_line(route: Option<&TakenRoute>) -> String {
    let Some(route) = route else { return String::new() };
    let text = if route.has_second_network {
        format!("{}, so weave refuses the connections that take that way", route.describe_refusal())
    } else if let Some(advice) = route.own_network_advice().filter(|_| route.may_be_own_network()) {
        format!("{}; but {advice}", route.describe())
    } else {
        route.describe()
    };
    format!("\n  exit:    {}", render::clean(&text))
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
        source: endpoint_preferring(source, family),
        destination: endpoint_preferring(destination, family),
        protocol,
        port,
    };
    // An uncertain denial always has a hint, which tells the operator that only the pod's own agent knows.
    let Judgement { verdict, hint, is_uncertain: _ } = objects.judge(&connection);

    let ipv6_ends = (source.in_family(Family::Ipv6), destination.in_family(Family::Ipv6));
    let ipv6_verdict = match ipv6_ends {
        (Some(source), Some(destination)) if named_family.is_none() => {
            Some(objects.judge(&Connection { source, destination, protocol, port }).verdict)
        }
        _ => None,
    };

    Answer {
        source,
        destination,
        port_text: format!("{protocol} {port}"),
        opposite_ipv6_verdict: ipv6_verdict.filter(|ipv6| ipv6.is_allowed() != verdict.is_allowed()),
        verdict,
        hint,
    }
}

/// Returns the end with its address of `family`, or else unchanged.
///
/// An end needs no such address to be judged, because policies also match labels and names: a domain has no
/// address at all, nor has a workload in a manifest. An end with only the other family keeps that address,
/// since the answer is about the policies, and not about whether a route exists.
fn endpoint_preferring<'a>(end: &End<'a>, family: Family) -> Endpoint<'a> {
    end.in_family(family).unwrap_or(end.endpoint)
}

/// Returns the family of the addresses in a question. IPv6 wins. `None` if the question has only names.
fn named_family(question: &Question<'_>) -> Option<Family> {
    match (question.from.parse::<IpAddr>(), question.to.parse::<IpAddr>()) {
        (Ok(IpAddr::V6(_)), _) | (_, Ok(IpAddr::V6(_))) => Some(Family::Ipv6),
        (Ok(IpAddr::V4(_)), _) | (_, Ok(IpAddr::V4(_))) => Some(Family::Ipv4),
        (Err(_), Err(_)) => None,
    }
}

/// How far the policies let a pair connect, from least to most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    Denied,
    /// The verdict is a denial, but the operator must learn that IPv6 gets through.
    OnlyByIpv6,
    Allowed,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) route: Option<&'a TakenRoute>,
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
    source: &'a End<'a>,
    destination: &'a End<'a>,
    /// The protocol and the port, such as `TCP 80`.
    port_text: String,
    verdict: Verdict<'a>,
    opposite_ipv6_verdict: Option<Verdict<'a>>,
    /// The DNS lookup on which the connection depends.
    hint: Option<String>,
}

impl Answer<'_> {
    fn access(&self) -> Access {
        if self.verdict.is_allowed() {
            Access::Allowed
        } else if self.opposite_ipv6_verdict.as_ref().is_some_and(Verdict::is_allowed) {
            Access::OnlyByIpv6
        } else {
            Access::Denied
        }
    }

    fn to_document(&self) -> AnswerDocument<'_> {
        let VerdictDocument { allowed, egress, ingress } = VerdictDocument::from(&self.verdict);
        AnswerDocument {
            allowed,
            conn: self.port_text.clone(),
            dst: &self.destination.name,
            egress,
            hint: self.hint.as_deref(),
            ingress,
            ipv6: self.opposite_ipv6_verdict.as_ref().map(VerdictDocument::from),
            route: None,
            src: &self.source.name,
        }
    }

    fn to_text(&self) -> String {
        let mut text = format!(
            "{} => {} : {} is {}",
            self.source.display_name(),
            self.destination.display_name(),
            self.port_text,
            explain(&self.verdict)
        );
        if let Some(ipv6) = &self.opposite_ipv6_verdict {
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
