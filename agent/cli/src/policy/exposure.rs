//! Explains connections to a node's own programs and to its bridges of Docker and podman, which the node can refuse
//! whatever the policies say.

use std::collections::BTreeSet;

use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::{NodeStatus, Status};
use weave_proto::peer::Query;
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT, QUERY};

use crate::error::CommandResult;
use crate::resolver::{Candidate, Resolver};
use crate::route_lookup::is_in_overlay;
use crate::terminal::Terminal;

/// Returns the node that a text stands for, by its name or its address in the overlay. A container's name takes precedence.
pub(super) fn named_node(resolver: &Resolver<'_>, text: &str) -> CommandResult<Option<PeerName>> {
    let status = resolver.status;
    if let Ok(address) = text.parse() {
        let address = Some(status.node.to_ipv4(address));
        return Ok(status.router.peers.iter().find(|peer| peer.overlay == address).map(|peer| peer.name));
    }
    let Ok(node) = resolver.node(text) else { return Ok(None) };
    Ok(resolver.search_mesh(text)?.is_empty().then_some(node))
}

/// Returns the containers that a name, or an address of either family, stands for.
fn containers(resolver: &Resolver<'_>, text: &str) -> CommandResult<Vec<Candidate>> {
    let text = text
        .parse()
        .map_or_else(|_| text.to_owned(), |address| resolver.status.node.to_ipv4(address).to_string());
    Ok(resolver.search_mesh(&text)?)
}

/// Returns why the node `to` refuses the containers `from`. `None` if it admits one of them, or if the ends are of other kinds.
pub(super) fn refusal(
    resolver: &Resolver<'_>,
    from: &str,
    to: &str,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Option<String>> {
    let Some(node) = named_node(resolver, to)? else { return Ok(None) };
    if named_node(resolver, from)?.is_some() {
        return Ok(None);
    }
    let containers = containers(resolver, from)?;
    if containers.is_empty() {
        return Ok(None);
    }

    let Some(NodeStatus { hidden, local_only, .. }) = node_status(resolver, node)? else {
        terminal.print_notes([
            "this answer holds only if the destination is exposed. Its agent does not respond",
        ]);
        return Ok(None);
    };
    let reason = if hidden {
        "the node is hidden from containers"
    } else if local_only && containers.iter().all(|container| container.peer != node) {
        "the node's own programs are closed to the containers of other nodes"
    } else {
        return Ok(None);
    };
    Ok(Some(format!("denied, {reason} until `weave expose` is run there. Its published ports are open")))
}

/// Returns why the containers `from` cannot reach the address `to`, if it is on a closed bridge of each of their nodes.
pub(super) fn bridge_refusal(
    resolver: &Resolver<'_>,
    from: &str,
    to: &str,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Option<String>> {
    let Some(address) = to.parse().ok().filter(|&address| !is_in_overlay(resolver.status, address)) else {
        return Ok(None);
    };
    let nodes: BTreeSet<_> = containers(resolver, from)?.iter().map(|container| container.peer).collect();
    let query = PeerQuery {
        peers: nodes.iter().copied().collect(),
        query: Query::ClosedBridge { address },
        timeout: NODE_TIMEOUT,
        parallel: MAX_PARALLEL,
    };
    let (mut closed, mut is_unknown) = (0, false);
    resolver.agent.ask(query, |PeerAnswer { result, .. }| match result {
        Ok(is_closed) => closed += usize::from(is_closed == true),
        Err(_) => is_unknown = true,
    })?;
    if is_unknown {
        terminal.print_notes([format!(
            "this answer holds only if {address} is not on a bridge of Docker or podman. The source's agent does not say"
        )]);
    }
    let reason = "denied, the destination is on a bridge of Docker or podman. Connect to a port that it publishes, or attach it to weave";
    Ok((closed > 0 && closed == nodes.len()).then(|| reason.to_owned()))
}

/// Returns the part of a node's status that says whom it admits. `None` if its agent does not respond.
pub(super) fn node_status(resolver: &Resolver<'_>, node: PeerName) -> CommandResult<Option<NodeStatus>> {
    if node == resolver.status.name {
        return Ok(Some(resolver.status.node.clone()));
    }
    let mut found = None;
    let query = PeerQuery { peers: vec![node], query: QUERY, timeout: NODE_TIMEOUT, parallel: 1 };
    resolver.agent.ask(query, |PeerAnswer { result, .. }| {
        found = result.ok().and_then(|json| serde_json::from_value::<Status>(json).ok());
    })?;
    Ok(found.map(|status| status.node))
}
