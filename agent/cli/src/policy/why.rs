//! `weave policy why`: explains what the policies that the agent enforces decide on one connection.

use weave_policy::{Connection, Decision, DomainName, Endpoint};
use weave_proto::local::directory::DnsRequest;
use weave_settings::values::{PortArg, plain_name};
use weave_status::answers::policies::PolicyObjects;

use super::args::WhyArgs;
use super::ends::{Objects, is_kubernetes};
use super::gateways::{self, Routing};
use super::lookup::{NO_POLICIES, destination_in_policies, name_in_policies, request_named};
use super::published::Bypass;
use super::question::{AnswerDocument, Question, answer};
use crate::client::AgentClient;
use crate::destination::Destination;
use crate::error::{CommandError, CommandResult, Exit};
use crate::resolver::Resolver;
use crate::terminal::Terminal;

/// Returns the destination's name and port.
fn target_and_port(args: &WhyArgs) -> CommandResult<(String, PortArg)> {
    if let Some(port) = args.port {
        return Ok((args.to.clone(), port));
    }
    let destination =
        args.to.parse::<Destination>().map_err(|error| CommandError::usage(error.to_string()))?;
    let port = destination.port.ok_or_else(|| CommandError::usage("add the port: TO:PORT or TO PORT"))?;
    Ok((destination.name, port))
}

/// How the node of `--via` decides on a connection before any policy sees it, with the reason.
enum Entry {
    Closed(String),
    BypassesPolicies(String),
}

/// Prints the answer for a connection that no policy sees.
fn answer_by_entry(
    args: &WhyArgs,
    to: &str,
    port: PortArg,
    entry: Entry,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let (allowed, ingress) = match entry {
        Entry::Closed(reason) => (false, reason),
        Entry::BypassesPolicies(reason) => (true, reason),
    };
    let document = AnswerDocument { allowed, ingress, ..unrestricted(args, to, port) };
    let text = if args.output.json {
        serde_json::to_string(&document)?
    } else {
        format!("{} => {to} : {} is {}", args.from, document.conn, document.ingress)
    };
    // A closed pipe must not turn a denial into the exit status 0.
    let printed = terminal.print_line(&text);
    if allowed { printed } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Returns the document for a connection on which no policy decides.
fn unrestricted<'a>(args: &'a WhyArgs, to: &'a str, port: PortArg) -> AnswerDocument<'a> {
    AnswerDocument {
        allowed: true,
        conn: format!("{} {}", port.protocol, port.number),
        dst: to,
        egress: Decision::Unrestricted.to_string(),
        hint: None,
        ingress: Decision::Unrestricted.to_string(),
        ipv6: None,
        src: &args.from,
    }
}

/// Returns the published ports that lead around the policies of the destination's containers.
fn find_bypasses(
    agent: &AgentClient,
    objects: &Objects<'_>,
    to: &str,
    port: PortArg,
) -> CommandResult<Vec<Bypass>> {
    let mut bypasses = Vec::new();
    for end in objects.destinations(to, None, port)? {
        let connection = Connection {
            source: Endpoint::default(),
            destination: end.endpoint,
            protocol: port.protocol,
            port: end.port,
        };
        bypasses.extend(Bypass::find(agent, objects.cluster, &connection));
    }
    Ok(bypasses)
}

/// Explains the decision about one connection.
pub(crate) fn why(agent: &AgentClient, args: &WhyArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let (target, port) = target_and_port(args)?;
    let resolver = Resolver { agent, status: &agent.status()? };
    let from = name_in_policies(&resolver, &args.from)?;
    let to = destination_in_policies(&resolver, &from, &target)?;

    let entry = args.via.as_ref().map(|via| gateways::entry_address(&resolver, via, &from)).transpose()?;
    if let Some(via) = &args.via
        && !args.forwarded
    {
        match gateways::routing(&resolver, via)? {
            Routing::Gateway => {}
            Routing::Closed => {
                let reason = format!("denied, {via} is no gateway; if it forwards a port, add --forwarded");
                return answer_by_entry(args, &target, port, Entry::Closed(reason), terminal);
            }
            Routing::Unknown { reason } => terminal.print_notes([format!(
                "this answer holds only if {via} is a gateway. This node cannot ask it: {reason}"
            )]),
        }
    }

    let entry_text = entry.map(|address| address.to_string());
    let mut names = vec![from.as_str(), to.as_str()];
    names.extend(entry_text.as_deref());
    let PolicyObjects { cluster, resolved, .. } = request_named(agent, &names)?;
    if cluster.policies.is_empty() {
        // The agent knows no pods then, so it cannot look up the names.
        let document = unrestricted(args, &target, port);
        let text = if args.output.json { serde_json::to_string(&document)? } else { NO_POLICIES.to_owned() };
        return Ok(writeln!(terminal.out, "{text}")?);
    }

    let objects =
        Objects { cluster: &cluster, services: None, resolved: &resolved, resolver: Some(&resolver) };
    let host = plain_name(&target);
    let mesh_name: Option<DomainName> = resolver.without_domain(&host).and_then(|_| host.parse().ok());
    // The name of a stopped or mistyped container must not pass for an outside host in silence.
    if !is_kubernetes(&cluster) && objects.destinations(&to, None, port)?.is_empty() {
        if mesh_name.is_some() && agent.dns(DnsRequest::List)?.names.iter().all(|listed| listed.name != to) {
            return Err(objects.no_destination(&to, port));
        }
        if to.split('.').count() == 2 {
            terminal.print_notes([format!(
                "no running container is called {to}, so the answer is for an outside host of that name"
            )]);
        }
    }

    let bypasses = find_bypasses(agent, &objects, &to, port)?;
    if args.forwarded
        && let Some(via) = &args.via
    {
        let node = resolver.node(via)?;
        if let Some(bypass) = bypasses.iter().find(|bypass| bypass.peer == node) {
            let entry = Entry::BypassesPolicies(format!("allowed, {bypass}"));
            return answer_by_entry(args, &target, port, entry, terminal);
        }
    }
    terminal.print_notes(bypasses.iter().map(ToString::to_string));

    let mut question = Question { from: &from, to: &to, port, mesh_name: mesh_name.as_ref() };
    match entry.zip(entry_text.as_deref()) {
        Some((address, text)) if gateways::hides_client(&objects, &question, address)? => {
            terminal.print_notes([format!(
                "the destination's policies see {from} as {text}, the address of the node by which it enters"
            )]);
            question.from = text;
        }
        Some(_) => {}
        None => terminal.print_notes(gateways::note_about_other_nodes(&resolver, &objects, &question)?),
    }
    answer(&objects, &question, args.output, terminal)
}
