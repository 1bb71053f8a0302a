//! Finds running nodes that have the same host name, as machines from one template do.

use std::collections::BTreeMap;

use weave_proto::local::status::Status;
use weave_proto::text::abridged;
use weave_reporting::notes::ProblemKind;

use super::model::{Affected, MAX_NAMED, Problem, if_affected};
use super::other_peers::OtherPeers;

/// Reports each shared name with its peers. An unreachable peer does not count, because its namesake has usually
/// replaced it.
pub(super) fn shared_host_names(status: &Status, peers: &OtherPeers<'_>) -> Option<Problem> {
    let reachable = peers.iter().filter(|(_, peer)| peer.is_reachable);
    let others = reachable.map(|(&name, peer)| (name, peer.label.as_str()));
    let mut holders = BTreeMap::<_, Vec<_>>::new();
    for (peer, host_name) in others.chain([(status.name, status.nickname.as_str())]) {
        // DNS ignores the case of letters.
        holders.entry(host_name.to_ascii_lowercase()).or_default().push(peer);
    }

    let mut affected = Vec::new();
    for (host_name, mut peers) in holders.into_iter().filter(|(_, peers)| peers.len() > 1) {
        peers.sort_unstable();
        affected.push(Affected::new(host_name, abridged(peers, MAX_NAMED)));
    }
    let summary =
        "several nodes have the same host name, so commands, policies and DNS cannot tell them apart";
    let remedy = "give each machine its own host name or --nickname, and restart its agent";
    if_affected(ProblemKind::SharedHostName, summary, affected, Some(remedy))
}
