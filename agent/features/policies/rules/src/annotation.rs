//! Reads the annotation by which a NetworkPolicy allows egress to domain names.
//!
//! Its value lists *destinations*, separated by commas or white space: `NAME`, `NAME:PORT` or
//! `NAME:FIRST-LAST`. A port is TCP, unless `/UDP` or `/SCTP` follows. Without a port, all protocols are
//! allowed.

use std::collections::BTreeMap;

use crate::domain::{DomainPattern, InvalidDomain};
use crate::model::{Action, Peer, PortMatch, Rule};
use crate::ports::Protocol;
use crate::problem::FieldError;

/// The annotation's key.
pub const DOMAINS_ANNOTATION: &str = "weave-net/egress-domains";

/// The most destinations in one annotation. The agent compares each with every new answer to the policy's
/// pods.
pub const MAX_DESTINATIONS: usize = 256;

/// One item of the annotation.
struct Destination {
    pattern: DomainPattern,
    /// `None` for all ports of all protocols.
    port: Option<PortMatch>,
}

#[derive(Debug, thiserror::Error)]
enum DestinationError {
    #[error(transparent)]
    Name(#[from] InvalidDomain),
    #[error("{0:?} is not a name with a port, such as example.com:443 or example.com:123/UDP")]
    Port(String),
}

/// Returns one rule for each distinct port, and the errors of the destinations that are left out.
pub(crate) fn egress_rules(annotation: &str) -> (Vec<Rule>, Vec<FieldError>) {
    let mut destinations = annotation.split(',').flat_map(str::split_whitespace);
    let mut peers_by_port: BTreeMap<Option<PortMatch>, Vec<Peer>> = BTreeMap::new();
    let mut errors = Vec::new();
    for text in destinations.by_ref().take(MAX_DESTINATIONS) {
        match parse_destination(text) {
            Ok(Destination { pattern, port }) => {
                peers_by_port.entry(port).or_default().push(Peer::Domain(pattern))
            }
            Err(error) => errors.push(annotation_error(error.to_string())),
        }
    }
    if destinations.next().is_some() {
        errors.push(annotation_error(format!("only the first {MAX_DESTINATIONS} names count")));
    }

    let rules = peers_by_port.into_iter().map(|(port, peers)| Rule {
        name: String::new(),
        action: Action::Accept,
        peers: Some(peers),
        ports: port.map(|port| vec![port]),
    });
    (rules.collect(), errors)
}

pub(crate) fn annotation_error(reason: String) -> FieldError {
    FieldError { path: format!("metadata.annotations[{DOMAINS_ANNOTATION}]"), reason }
}

fn parse_destination(text: &str) -> Result<Destination, DestinationError> {
    let Some((name, port)) = text.split_once(':') else {
        return Ok(Destination { pattern: text.parse()?, port: None });
    };
    let port = parse_ports(port).ok_or_else(|| DestinationError::Port(text.to_owned()))?;
    Ok(Destination { pattern: name.parse()?, port: Some(port) })
}

/// Parses `PORT` or `FIRST-LAST`, with an optional `/PROTOCOL`.
fn parse_ports(text: &str) -> Option<PortMatch> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "TCP"));
    let protocol = Protocol::from_name(&protocol.to_uppercase())?;

    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let first: u16 = first.parse().ok()?;
    let last: u16 = last.parse().ok()?;
    if first == 0 || last < first {
        return None;
    }
    Some(PortMatch::Numbers { protocol, first, last })
}
