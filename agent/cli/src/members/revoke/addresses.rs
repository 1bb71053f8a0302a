//! Waits until the mesh has freed the addresses of revoked nodes, and reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::Serialize;
use weave_proto::PeerName;
use weave_proto::text::abridged;

use crate::client::AgentClient;
use crate::error::CommandResult;
use crate::members::risks::MAX_NAMED;
use crate::members::rollout::POLL_INTERVAL;
use crate::terminal::Terminal;

/// A revoked node, as the JSON of `weave revoke` has it.
#[derive(Serialize)]
pub(super) struct RevokedNode {
    name: String,
    peer: PeerName,
    addresses_free: bool,
}

/// Waits until the peers own no addresses, or `limit` is over.
pub(super) fn wait_for_addresses(
    agent: &AgentClient,
    names: BTreeMap<PeerName, String>,
    limit: Duration,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Vec<RevokedNode>> {
    terminal.progress("waiting until the addresses are free");
    let owners = poll_owners(agent, &names, limit);
    terminal.clear_progress();

    let owners = owners?;
    Ok(names
        .into_iter()
        .map(|(peer, name)| RevokedNode { name, peer, addresses_free: !owners.contains(&peer) })
        .collect())
}

/// Returns those of the peers that still own addresses after `limit`. Returns earlier if none does.
fn poll_owners(
    agent: &AgentClient,
    names: &BTreeMap<PeerName, String>,
    limit: Duration,
) -> CommandResult<BTreeSet<PeerName>> {
    let deadline = Instant::now() + limit;
    let mut owners: BTreeSet<_> = names.keys().copied().collect();
    loop {
        let status = agent.status()?;
        // The status of an agent that is starting or overloaded lists no peers and no owners of addresses.
        // That must not pass for free addresses.
        if !status.router.peers.is_empty() {
            let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
            owners = shares.map(|share| share.peer).filter(|peer| names.contains_key(peer)).collect();
        }
        if owners.is_empty() || Instant::now() >= deadline {
            return Ok(owners);
        }
        sleep(POLL_INTERVAL);
    }
}

pub(super) fn print_addresses(revoked: &[RevokedNode], terminal: &mut Terminal<'_>) -> CommandResult {
    const NOT_FREE: &str = "not free yet: this node frees them as soon as enough members have agreed. \
                            If absent nodes prevent that, `weave status` says so";
    let (freed, pending): (Vec<_>, Vec<_>) = revoked.iter().partition(|node| node.addresses_free);
    for (nodes, verdict) in [(freed, "free"), (pending, NOT_FREE)] {
        if !nodes.is_empty() {
            let names = abridged(nodes.iter().map(|node| &node.name), MAX_NAMED);
            terminal.print_line(&format!("The addresses of {names} are {verdict}."))?;
        }
    }
    Ok(())
}
