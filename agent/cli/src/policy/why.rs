//! `weave policy why`: explains what the policies that the agent enforces decide on one connection.

use std::net::IpAddr;

use weave_policy::{Connection, Decision, Direction, DomainName, Endpoint, Protocol};
use weave_proto::local::directory::DnsRequest;
use weave_proto::routes::Destination as RouteDestination;
use weave_settings::values::{PortArg, plain_name};
use weave_status::answers::policies::PolicyObjects;
use weave_status::peers::is_node_address;

use super::args::WhyArgs;
use super::ends::{Objects, Origin, is_kubernetes};
use super::exposure;
use super::gateways::{self, Routing};
use super::lookup::{NO_POLICIES, domain_name, request_named, resolve_destination, resolve_end};
use super::published::{Bypass, second_network_note};
use super::question::{AnswerDocument, Question, answer, route_line};
use super::secondary_lookup::find_secondary_addresses;
use crate::client::AgentClient;
use crate::destination::Destination;
use crate::error::{CommandError, CommandResult, Exit};
use crate::resolver::Resolver;
use crate::route_lookup::{TakenRoute, route_of};
use crate::terminal::Terminal;

/// Explains the decision about one connection.
pub(crate) fn why(agent: &AgentClient, args: &WhyArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let (target, port) = target_and_port(args)?;
    let status = agent.status()?;
    let resolver = Resolver::new(agent, &status);
    let inquiry = Inquiry::new(&resolver, args, target, port)?;
    if let Some(decision) = inquiry.check_gateway(terminal)? {
        return inquiry.print_entry_decision(decision, terminal);
    }
    if let Some(reason) = exposure::refusal(&resolver, &inquiry.from, &inquiry.to, terminal)? {
        return inquiry.print_entry_decision(EntryDecision::Closed(reason), terminal);
    }

    let route = inquiry.route()?;
    // The route to a network takes precedence over a bridge with the same addresses.
    if route.as_ref().is_none_or(|taken| taken.state.route.to == RouteDestination::Default)
        && let Some(reason) = exposure::bridge_refusal(&resolver, &inquiry.from, &inquiry.to, terminal)?
    {
        return inquiry.print_entry_decision(EntryDecision::Closed(reason), terminal);
    }
    let PolicyObjects { mut cluster, resolved, .. } = inquiry.request_objects()?;
    if cluster.allows_everything() {
        // The agent knows no pods then, so it cannot look up the names.
        return inquiry.print_no_policies(route.as_ref(), terminal);
    }
    let secondary = find_secondary_addresses(&resolver, &mut cluster, &[&inquiry.from, &inquiry.to])?;
    let origin = Origin::Agent { resolved: &resolved, resolver: &resolver, secondary: &secondary };
    let objects = Objects { cluster: &cluster, origin };
    let mesh_name = inquiry.mesh_name();
    let question = Question {
        from: &inquiry.from,
        to: &inquiry.to,
        port,
        mesh_name: mesh_name.as_ref(),
        route: route.as_ref(),
    };
    check_destination(agent, &objects, &question, terminal)?;

    let bypasses = find_bypasses(agent, &objects, &question, terminal)?;
    if let Some(decision) = inquiry.check_forwarded_port(&bypasses)? {
        return inquiry.print_entry_decision(decision, terminal);
    }
    terminal.print_notes(bypasses.iter().map(ToString::to_string));
    terminal.print_notes(second_networks(agent, &objects, &question)?);

    if inquiry.to.parse().is_ok_and(|address| is_node_address(&status, address)) {
        terminal.print_notes([
            "this answer is for a program on the node itself. If a host port or a NodePort leads to a container, \
             that container's policies decide too: `weave trace` tests the real connection"
        ]);
    }

    let from = inquiry.visible_source(&objects, &question, terminal)?;
    answer(&objects, &Question { from: &from, ..question }, args.output, terminal)
}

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

/// The connection that the operator asks about.
struct Inquiry<'a> {
    resolver: &'a Resolver<'a>,
    args: &'a WhyArgs,
    /// The destination as the operator has written it, without its port.
    target: String,
    port: PortArg,
    /// The source as the policies know it.
    from: String,
    /// The destination as the policies know it.
    to: String,
    /// `None` without `--via`.
    entry: Option<Entry<'a>>,
}

/// The node by which an outside host enters the mesh.
#[derive(Clone, Copy)]
struct Entry<'a> {
    /// The node as the operator has written it.
    via: &'a str,
    address: IpAddr,
    kind: EntryKind,
}

#[derive(Clone, Copy)]
enum EntryKind {
    /// The node routes the packets, which only a gateway does.
    Routed,
    /// The node publishes or forwards a port.
    Forwarded,
}

/// How the node of `--via`, or that of either end, decides on a connection whatever the policies say, with the reason.
enum EntryDecision {
    Closed(String),
    BypassesPolicies(String),
}

impl<'a> Inquiry<'a> {
    fn new(
        resolver: &'a Resolver<'a>,
        args: &'a WhyArgs,
        target: String,
        port: PortArg,
    ) -> CommandResult<Self> {
        let source = resolve_end(resolver, &args.from)?;
        let from = source.to_string();
        let to = resolve_destination(resolver, &source, &target)?.to_string();
        let entry = match &args.via {
            Some(via) => {
                let kind = if args.forwarded { EntryKind::Forwarded } else { EntryKind::Routed };
                Some(Entry { via, address: gateways::entry_address(resolver, via, &from)?, kind })
            }
            None => None,
        };
        Ok(Self { resolver, args, target, port, from, to, entry })
    }

    /// Returns a denial if the connection needs a gateway, and the node of `--via` is none or does not lead there.
    fn check_gateway(&self, terminal: &mut Terminal<'_>) -> CommandResult<Option<EntryDecision>> {
        let Some(Entry { via, kind: EntryKind::Routed, .. }) = self.entry else { return Ok(None) };
        if exposure::named_node(self.resolver, &self.to)?.is_some() {
            let reason = "denied, a gateway leads to containers, and not to the nodes' own ports";
            return Ok(Some(EntryDecision::Closed(reason.to_owned())));
        }
        match gateways::routing(self.resolver, via, &self.from)? {
            Routing::Gateway => Ok(None),
            Routing::Closed => {
                let reason = format!("denied, {via} is no gateway; if it forwards a port, add --forwarded");
                Ok(Some(EntryDecision::Closed(reason)))
            }
            Routing::Unknown { reason } => {
                terminal.print_notes([format!(
                    "this answer holds only if {via} is a gateway. This node cannot ask it: {reason}"
                )]);
                Ok(None)
            }
        }
    }

    /// Returns a permission if the port that the node of `--via` forwards is one of the `bypasses`.
    fn check_forwarded_port(&self, bypasses: &[Bypass]) -> CommandResult<Option<EntryDecision>> {
        let Some(Entry { via, kind: EntryKind::Forwarded, .. }) = self.entry else { return Ok(None) };
        let node = self.resolver.node(via)?;
        let bypass = bypasses.iter().find(|bypass| bypass.peer == node);
        Ok(bypass.map(|bypass| EntryDecision::BypassesPolicies(format!("allowed, {bypass}"))))
    }

    /// Returns the route through another node that the connection takes, if it leads to an outside host.
    fn route(&self) -> CommandResult<Option<TakenRoute>> {
        if self.resolver.status.node.routes.is_empty() {
            return Ok(None);
        }
        let address = self.to.parse().ok();
        if address.is_none() {
            let is_domain =
                self.to.contains('.') && domain_name(&self.to).is_some() && self.mesh_name().is_none();
            if !is_domain || !self.resolver.search_mesh(&self.to)?.is_empty() {
                return Ok(None);
            }
        }
        let port = (self.port.protocol != Protocol::Sctp).then_some(self.port.number);
        Ok(route_of(self.resolver, &self.from, address, port)?)
    }

    fn request_objects(&self) -> CommandResult<PolicyObjects> {
        let entry = self.entry.map(|entry| entry.address.to_string());
        let mut names = vec![self.from.as_str(), self.to.as_str()];
        names.extend(entry.as_deref());
        request_named(self.resolver.agent, &names)
    }

    /// Returns the destination's name if the operator has written it with the mesh's DNS domain.
    fn mesh_name(&self) -> Option<DomainName> {
        let host = plain_name(&self.target);
        let is_in_mesh_domain = self.resolver.resolve_relative_name(&host).is_some();
        if is_in_mesh_domain { host.parse().ok() } else { None }
    }

    /// Returns the source that the destination's policies see. Prints a note if the node by which an outside
    /// host enters matters.
    fn visible_source(
        &self,
        objects: &Objects<'_>,
        question: &Question<'_>,
        terminal: &mut Terminal<'_>,
    ) -> CommandResult<String> {
        let from = &self.from;
        let Some(Entry { address: entry, .. }) = self.entry else {
            terminal.print_notes(gateways::note_about_other_nodes(self.resolver, objects, question)?);
            return Ok(from.clone());
        };
        if !gateways::hides_client(objects, question, entry)? {
            return Ok(from.clone());
        }
        terminal.print_notes([format!(
            "the destination's policies see {from} as {entry}, the address of the node by which it enters"
        )]);
        Ok(entry.to_string())
    }

    fn print_entry_decision(&self, decision: EntryDecision, terminal: &mut Terminal<'_>) -> CommandResult {
        let (allowed, ingress) = match decision {
            EntryDecision::Closed(reason) => (false, reason),
            EntryDecision::BypassesPolicies(reason) => (true, reason),
        };
        let document = AnswerDocument { allowed, ingress, ..self.unrestricted() };
        let text = if self.args.output.json {
            serde_json::to_string(&document)?
        } else {
            format!("{} => {} : {} is {}", document.src, document.dst, document.conn, document.ingress)
        };
        terminal.print_line(&text)?;
        if allowed { Ok(()) } else { Err(CommandError::Printed(Exit::Failed)) }
    }

    fn print_no_policies(&self, route: Option<&TakenRoute>, terminal: &mut Terminal<'_>) -> CommandResult {
        let text = if self.args.output.json {
            serde_json::to_string(&AnswerDocument { route, ..self.unrestricted() })?
        } else {
            NO_POLICIES.to_owned() + &route_line(route)
        };
        Ok(writeln!(terminal.out, "{text}")?)
    }

    /// Returns the document for a connection on which no policy decides.
    fn unrestricted(&self) -> AnswerDocument<'_> {
        AnswerDocument {
            allowed: true,
            conn: format!("{} {}", self.port.protocol, self.port.number),
            dst: &self.target,
            egress: Decision::Unrestricted.to_string(),
            hint: None,
            ingress: Decision::Unrestricted.to_string(),
            ipv6: None,
            route: None,
            src: &self.args.from,
        }
    }
}

/// Keeps the name of a stopped or mistyped container from passing for an outside host in silence.
fn check_destination(
    agent: &AgentClient,
    objects: &Objects<'_>,
    question: &Question<'_>,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let &Question { to, port, mesh_name, .. } = question;
    if is_kubernetes(objects.cluster) || !objects.destinations(to, None, port)?.is_empty() {
        return Ok(());
    }
    if mesh_name.is_some() && !has_dns_name(agent, to)? {
        return Err(objects.no_destination(to, port));
    }
    // A name with one dot, such as `db.shop`, can be a domain or a container's NAME.NAMESPACE.
    if to.split('.').count() == 2 {
        terminal.print_notes([format!(
            "no running container is called {to}, so the answer is for an outside host of that name"
        )]);
    }
    Ok(())
}

fn has_dns_name(agent: &AgentClient, name: &str) -> CommandResult<bool> {
    Ok(agent.dns(DnsRequest::List)?.names.iter().any(|listed| listed.name == name))
}

/// Returns a note for each container at either end whose second network leads around its policies.
fn second_networks(
    agent: &AgentClient,
    objects: &Objects<'_>,
    question: &Question<'_>,
) -> CommandResult<Vec<String>> {
    let sources = objects.sources(question.from, question.port)?;
    let destinations = objects.destinations(question.to, None, question.port)?;
    let mut notes = Vec::new();
    for (ends, direction) in [(sources, Direction::Egress), (destinations, Direction::Ingress)] {
        let pods = ends.iter().filter_map(|end| end.endpoint.pod);
        notes.extend(pods.filter_map(|pod| second_network_note(agent, objects.cluster, pod, direction)));
    }
    Ok(notes)
}

/// Returns the published ports that lead around the policies of the destination's containers. Prints a
/// note if a node does not report its ports.
fn find_bypasses(
    agent: &AgentClient,
    objects: &Objects<'_>,
    question: &Question<'_>,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Vec<Bypass>> {
    let mut bypasses = Vec::new();
    for end in objects.destinations(question.to, None, question.port)? {
        let connection = Connection {
            source: Endpoint::default(),
            destination: end.endpoint,
            protocol: question.port.protocol,
            port: end.port,
        };
        match Bypass::find(agent, objects.cluster, &connection) {
            Ok(bypass) => bypasses.extend(bypass),
            Err(error) => terminal.print_notes([error.to_string()]),
        }
    }
    Ok(bypasses)
}
