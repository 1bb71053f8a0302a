//! `weave route`: adds, lists and removes the routes that send the traffic of containers through other nodes.

mod effects;
mod list;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use weave_exit_routes::is_same;
use weave_os::text::trim;
use weave_proto::Cidr;
use weave_proto::local::configuration::{Edit, RouteEdit};
use weave_proto::local::status::{ControlTrust, ExitState, RouteStatus, Status};
use weave_proto::routes::{ALL, Destination, ExitNode, Route};
use weave_proto::text::abridged;
use weave_status::peers::{
    locked_membership, member_names, reachable_peers, resolve_member, split_lists, unique_labels,
};
use weave_status::routes::{failures, is_confirmed, remedy};

use self::effects::{MAX_NAMED, affected_containers, describe_addition, describe_removal};
use self::list::{list, remarks};
use super::change_args::ChangeArgs;
use super::client::AgentClient;
use super::configuration::{Mesh, Scope, namespace, parse_exception};
use super::error::{CommandError, CommandResult};
use super::members::{AffectedContainer, Details, Outcome, admin_status, ensure_standalone, report};
use super::route_lookup;
use super::terminal::{JsonArgs, Terminal};

pub(super) const LONG_ABOUT: &str = "\
Send the traffic of containers through another node, the exit node: to reach a private network behind that node, or to use its \
address. If no exit node of a route works, the route's connections fail, and never leave through the container's own node.

Change the routes on the admin node of a locked mesh. In Kubernetes, set the chart's value `routes`. No agent restarts.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave route add 192.168.7.0/24 --via shop
  weave route add default --via hub1,hub2 --from billing
  weave route list
  weave route remove default --from billing";

const ADD: &str = "\
Add a route, or replace the exit nodes and the exceptions of the route with the same destination and namespaces. If several routes \
have an address, the longest prefix wins. A mesh can have 64 routes, each with up to 4 exit nodes.

The command names the containers that use the route, and the nodes that have applied it. The exit status is 1 if a node cannot, and 4 \
if a connected node is late. Absent nodes apply it when they return. A dry run exits with 7 if something would change.";

const IN_KUBERNETES: &str =
    "set the chart's value `routes`, or the ConfigMap weave-net-routes: see docs/tasks/routes.md";
const NOT_LOCKED: &str =
    "routes need a locked mesh, in which only the admin node can redirect traffic: run `weave lock` first";

/// How long the command waits after the rollout until this node has found a working exit node, and how often it looks.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The commands below `weave route`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(super) enum RouteAction {
    /// Add a route, or change its exit nodes
    #[command(long_about = ADD)]
    Add(AddArgs),

    /// List the routes, the exit nodes that this node uses, and the addresses with which traffic leaves them
    List(JsonArgs),

    /// Remove a route, or some of its namespaces
    Remove(RemoveArgs),
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct AddArgs {
    #[command(flatten)]
    selection: RouteSelection,

    /// The exit nodes, the preferred one first
    #[arg(long, value_name = "NODE,…", required = true)]
    via: Vec<String>,

    /// Parts of the destination to which the route does not apply
    #[arg(long, value_name = "CIDR,…", value_delimiter = ',', value_parser = parse_exception)]
    except: Vec<Cidr>,

    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct RemoveArgs {
    #[command(flatten)]
    selection: RouteSelection,

    #[command(flatten)]
    change: ChangeArgs,
}

/// What tells a route from the others.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
struct RouteSelection {
    /// A network, an address, or `default` for all outbound traffic of IPv4 and IPv6
    #[arg(value_name = "DESTINATION", value_parser = |text: &str| trim(text).to_ascii_lowercase().parse::<Destination>())]
    to: Destination,

    /// Only the containers of these namespaces or Compose projects [default: all containers]
    #[arg(long, value_name = "NAMESPACE,…", value_delimiter = ',', value_parser = parse_namespace)]
    from: Vec<String>,
}

/// Returns the namespace, or that of a Compose project with this name.
fn parse_namespace(text: &str) -> Result<String, &'static str> {
    match trim(text) {
        // `--from "$UNSET"` in a script must not select all containers.
        "" => Err("name a namespace, or leave out --from for all containers"),
        name if name.eq_ignore_ascii_case(ALL) => Err("leave out --from for all containers"),
        name => Ok(namespace(name)),
    }
}

pub(super) fn run(agent: &AgentClient, action: &RouteAction, terminal: &mut Terminal<'_>) -> CommandResult {
    match action {
        RouteAction::Add(args) => report(args.change.output, terminal, |terminal| add(agent, args, terminal)),
        RouteAction::List(output) => list(&agent.status()?, *output, terminal),
        RouteAction::Remove(args) => {
            report(args.change.output, terminal, |terminal| remove(agent, args, terminal))
        }
    }
}

fn add(agent: &AgentClient, args: &AddArgs, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    let mesh = Mesh::read(agent, status_for_change(agent, terminal)?)?;
    let RouteSelection { to, mut from } = args.selection.clone();
    from.sort();
    from.dedup();
    let except = Vec::from_iter(BTreeSet::from_iter(args.except.iter().copied()));
    let route = Route { to, via: exit_nodes(&mesh.status, &args.via)?, from, except };
    let edit = Edit { routes: Some(RouteEdit::Add(route.clone())), ..mesh.edit() };
    let submitted = mesh.submit(edit, &args.change, Scope::Values, terminal)?;
    if args.change.dry_run {
        return submitted.finish(terminal);
    }
    let (before, after) = submitted.routes();

    let containers = affected_containers(agent, &mesh.status, &route.from, terminal);
    if before != after {
        terminal.print_interim(&describe_addition(&route, &before, &containers));
    }
    let outcome = submitted.finish(terminal)?;
    let state = wait_for_exit(agent, &route);
    if before == after {
        terminal.print_notes(state.as_ref().and_then(way_back));
    }
    if let Some(state) = state
        && !is_confirmed(&state)
    {
        let reasons = failures(&state);
        let reasons = if reasons.is_empty() { "none has answered yet" } else { &reasons };
        let remedy = remedy(&state, true);
        terminal.print_notes([format!(
            "no exit node works, so the route's connections fail: {reasons}; {remedy}"
        )]);
    }
    terminal.print_notes(problems_of_nodes(agent, &route, &containers));
    Ok(outcome.with_details(Details::Routes { containers, routes: after }))
}

fn remove(
    agent: &AgentClient,
    RemoveArgs { selection: args, change }: &RemoveArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let mesh = Mesh::read(agent, status_for_change(agent, terminal)?)?;
    let edit =
        Edit { routes: Some(RouteEdit::Remove { to: args.to, from: args.from.clone() }), ..mesh.edit() };
    let submitted = mesh.submit(edit, change, Scope::Values, terminal)?;
    if change.dry_run {
        return submitted.finish(terminal);
    }
    let (before, after) = submitted.routes();

    let mut containers = Vec::new();
    if before == after {
        terminal.print_notes([format!(
            "there is no such route to {}: `weave route list` shows the routes",
            args.to
        )]);
    } else {
        let had_route =
            |name: &&String| before.iter().any(|old| old.to == args.to && old.from.contains(name));
        let from = Vec::from_iter(args.from.iter().filter(had_route).cloned());
        containers = affected_containers(agent, &mesh.status, &from, terminal);
        terminal.print_interim(&describe_removal(args.to, &from, &after, &containers));
    }
    Ok(submitted.finish(terminal)?.with_details(Details::Routes { containers, routes: after }))
}

/// Returns the status of the admin node. On any other node, the error says how routes are changed there.
fn status_for_change(agent: &AgentClient, terminal: &mut Terminal<'_>) -> CommandResult<Status> {
    let status = agent.status()?;
    // The agent of a mesh that is open to anyone refuses to say whether it belongs to a cluster, which none does.
    if status.router.encryption.control != ControlTrust::PublicSecret {
        ensure_standalone(agent, &status, IN_KUBERNETES)?;
    }
    if locked_membership(&status).is_none() {
        return Err(CommandError::failed(NOT_LOCKED));
    }
    admin_status(agent, IN_KUBERNETES, terminal)
}

/// Finds the members that the operator names.
fn exit_nodes(status: &Status, words: &[String]) -> CommandResult<Vec<ExitNode>> {
    let members = unique_labels(member_names(status));
    let mut exits = Vec::new();
    for word in split_lists(status, words) {
        let peer = resolve_member(status, &word)?;
        // The agent refuses a revoked node.
        exits.push(ExitNode { node: members.get(&peer).cloned().unwrap_or(word), peer: Some(peer) });
    }
    Ok(exits)
}

/// Waits a moment until the exit node of a route has answered this node, and returns the route's state. `None` if the
/// agent does not report it, which the rollout has shown already.
fn wait_for_exit(agent: &AgentClient, route: &Route) -> Option<RouteStatus> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        let mut routes = agent.status().ok()?.node.routes.into_iter();
        let state = routes.find(|state| is_same(&state.route, route))?;
        if is_confirmed(&state) || Instant::now() >= deadline {
            return Some(state);
        }
        sleep(POLL_INTERVAL);
    }
}

/// Says how to return to the first exit node, if that works but this node uses another.
fn way_back(state: &RouteStatus) -> Option<String> {
    let active = &state.active.as_ref()?.node;
    let first = &state.exits.first().filter(|exit| exit.state == ExitState::Ready)?.node;
    (active != first).then(|| {
        format!(
            "this node keeps using {active} while it works. To return to {first}, add the route with only `--via {first}`, \
             and then again with all its exit nodes"
        )
    })
}

/// Names a node's containers that have a second network, if the route applies to all containers. The status names
/// these only after they have tried to use such a route.
fn second_networks(state: &RouteStatus, containers: &[AffectedContainer]) -> Option<String> {
    if !state.route.from.is_empty() || state.with_second_network.is_empty() {
        return None;
    }
    let name = |address: &IpAddr| {
        let container = containers.iter().find(|container| container.address == *address);
        container.map_or_else(|| address.to_string(), AffectedContainer::full_name)
    };
    Some(format!(
        "these containers have a second network, and cannot use the route if their own routes \
         prefer that network: {}",
        abridged(state.with_second_network.iter().map(name), MAX_NAMED)
    ))
}

/// Returns what keeps a route from working on single nodes, such as a container with a second network.
fn problems_of_nodes(agent: &AgentClient, route: &Route, containers: &[AffectedContainer]) -> Vec<String> {
    let ask = |status: Status| {
        let routes = route_lookup::ask(agent, &status, reachable_peers(&status).into_iter().collect())?;
        Ok((member_names(&status), routes))
    };
    let (names, routes) = match agent.status().and_then(ask) {
        Ok(answers) => answers,
        Err(error) => return vec![format!("cannot ask the nodes whether the route works: {error}")],
    };
    let mut notes = Vec::new();
    for (peer, node) in names {
        let states = routes.get(&peer).into_iter().flatten().filter(|state| is_same(&state.route, route));
        let problems =
            states.flat_map(|state| remarks(state).into_iter().chain(second_networks(state, containers)));
        notes.extend(problems.map(|problem| format!("on {node}, {problem}")));
    }
    notes
}
