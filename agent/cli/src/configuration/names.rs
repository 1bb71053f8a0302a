//! Finds the members that `mesh.yaml` names.
//!
//! The file is applied again and again, and each node chooses its own host name. So a name that is in use keeps its
//! node, even a revoked one, and a new name means the member that was *admitted* with it.

use weave_exit_routes::is_same;
use weave_os::text::trim;
use weave_proto::PeerName;
use weave_proto::local::status::{MemberStatus, MembershipStatus};
use weave_proto::routes::{ExitNode, Route};
use weave_settings::values::did_you_mean;

/// Why a name means no member.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NameError {
    #[error(
        "no member was admitted as {name:?}: write that name, or the peer name from `weave nodes --json`{suggestion}"
    )]
    Unknown { name: String, suggestion: String },
    #[error("several nodes are called {name}: write the peer name of one, which is {peers}")]
    Ambiguous { name: String, peers: String },
    #[error(
        "{name} may have meant the former member {former}: to give its role to the present {name}, write its peer \
         name {present}"
    )]
    Replaced { name: String, former: String, present: PeerName },
}

/// Returns the host name with which a member or a recently revoked node was admitted.
pub(super) fn admitted_name(mesh: &MembershipStatus, peer: PeerName) -> Option<&str> {
    let members = mesh.members.iter().map(|member| (member.name, &member.nickname));
    let revoked = mesh.revoked.iter().map(|revoked| (revoked.name, &revoked.nickname));
    members.chain(revoked).find(|(name, _)| *name == peer).map(|(_, nickname)| nickname.as_str())
}

/// Returns the peer name in a text, which can also have the form `PEER(HOST)`.
fn peer_in(text: &str) -> Option<PeerName> {
    text.split('(').next()?.to_ascii_lowercase().parse().ok()
}

fn is_called(mesh: &MembershipStatus, peer: PeerName, name: &str) -> bool {
    match peer_in(name) {
        Some(named) => named == peer,
        None => admitted_name(mesh, peer).is_some_and(|admitted| admitted.eq_ignore_ascii_case(name)),
    }
}

/// Returns the only one of `peers` that has the name.
fn find_among(
    mesh: &MembershipStatus,
    peers: impl Iterator<Item = PeerName>,
    name: &str,
) -> Result<Option<PeerName>, NameError> {
    let mut found = Vec::from_iter(peers.filter(|peer| is_called(mesh, *peer, name)));
    found.sort();
    found.dedup();
    if found.len() > 1 {
        let peers = Vec::from_iter(found.iter().map(PeerName::to_string)).join(" or ");
        return Err(NameError::Ambiguous { name: name.to_owned(), peers });
    }
    Ok(found.pop())
}

fn find_member<'a>(mesh: &'a MembershipStatus, name: &str) -> Result<&'a MemberStatus, NameError> {
    let peer = find_among(mesh, mesh.members.iter().map(|member| member.name), name)?;
    mesh.members.iter().find(|member| Some(member.name) == peer).ok_or_else(|| {
        let suggestion = did_you_mean(name, mesh.members.iter().map(|member| member.nickname.as_str()));
        NameError::Unknown { name: name.to_owned(), suggestion }
    })
}

/// Returns the peers that a setting such as `gateways` names. `present` are those that it has now.
///
/// The list forgets the name of a node that has left. If the setting gives a role, a namesake must not inherit it.
pub(super) fn listed_peers(
    mesh: &MembershipStatus,
    names: &[&str],
    present: &[PeerName],
    is_role: bool,
) -> Result<Vec<PeerName>, NameError> {
    let is_named = |peer| names.iter().any(|name| peer_in(name) == Some(peer));
    let forgotten =
        present.iter().find(|peer| is_role && admitted_name(mesh, **peer).is_none() && !is_named(**peer));

    let mut peers = Vec::new();
    for &name in names {
        let peer = match find_among(mesh, present.iter().copied(), name)? {
            Some(peer) => peer,
            None => find_member(mesh, name)?.name,
        };
        if let Some(former) = forgotten.filter(|_| !present.contains(&peer) && peer_in(name).is_none()) {
            return Err(NameError::Replaced {
                name: name.to_owned(),
                former: former.to_string(),
                present: peer,
            });
        }
        if !peers.contains(&peer) {
            peers.push(peer);
        }
    }
    Ok(peers)
}

/// Returns an exit node of `route`. `present` are the routes that the mesh has now.
pub(super) fn exit_node(
    mesh: &MembershipStatus,
    name: &str,
    route: &Route,
    present: &[Route],
) -> Result<ExitNode, NameError> {
    let mut in_use = Vec::new();
    for old in present {
        for exit in &old.via {
            let label = trim(&exit.node);
            if label.eq_ignore_ascii_case(name) || (exit.peer.is_some() && exit.peer == peer_in(name)) {
                in_use.push(((!is_same(old, route), label != name, exit.peer.is_none()), exit));
            }
        }
    }
    // The route's own exit node comes first. Another route may have a revoked node and its replacement.
    if let Some((_, exit)) = in_use.into_iter().min_by_key(|(rank, _)| *rank) {
        return Ok(exit.clone());
    }

    let MemberStatus { name: peer, nickname, .. } = find_member(mesh, name)?;
    let mut labels = present.iter().flat_map(|old| &old.via).filter(|exit| exit.peer != Some(*peer));
    let is_unique =
        find_member(mesh, nickname.as_str()).is_ok() && labels.all(|exit| exit.node != nickname.as_str());
    let node = if is_unique { nickname.to_string() } else { format!("{peer}({nickname})") };
    Ok(ExitNode { node, peer: Some(*peer) })
}
