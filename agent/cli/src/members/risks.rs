//! Finds what the operator must know before a revocation: who depends on the nodes, and whether they have the
//! admin key.

use std::collections::{BTreeMap, BTreeSet};

use weave_os::time::timestamp;
use weave_proto::PeerName;
use weave_proto::local::status::{Obstacle, PeerStatus, Status};
use weave_proto::routes::Route;
use weave_proto::text::abridged;
use weave_status::membership::settings_naming;

/// The most nodes that a sentence names.
pub(super) const MAX_NAMED: usize = 20;

const TAKES_ALL_ADDRESSES: &str = "this node will take all addresses. If it runs from an old snapshot, members \
                                   that joined later keep using some of them: let one connect first";
const NO_PUBLIC_NODE: &str = "no node with a public address stays online. Nodes behind different NATs need one \
                              to find each other: invite another";

/// Returns a sentence for each risk of revoking these peers.
pub(super) fn risks(status: &Status, revoked: &BTreeSet<PeerName>) -> Vec<String> {
    let online = status.router.peers.iter().filter(|peer| peer.reachable && peer.name != status.name);
    let (leaving, staying) = online.partition(|peer| revoked.contains(&peer.name));
    let online = OnlinePeers { leaving, staying };

    let mut risks = risks_in_member_list(status, revoked);
    risks.extend(status.node.routes.iter().filter_map(|state| risk_for_route(&state.route, revoked)));
    // A revoked node that is online would have brought this node's member list up to date.
    if online.leaving.is_empty() && leaves_one_member(status, revoked) {
        risks.push(TAKES_ALL_ADDRESSES.to_owned());
    }
    let is_behind_nat = status.router.nat.is_some();
    if is_behind_nat && online.lose_last_public_node() {
        risks.push(NO_PUBLIC_NODE.to_owned());
    }
    risks.extend(risks_for_paths(status, revoked, &online.staying));
    risks
}

/// Says what becomes of a route that leads through revoked peers.
fn risk_for_route(route: &Route, revoked: &BTreeSet<PeerName>) -> Option<String> {
    let members = route.via.iter().filter_map(|exit| Some((exit.peer?, &exit.node)));
    let (leaving, staying): (Vec<_>, Vec<_>) = members.partition(|(peer, _)| revoked.contains(peer));
    if leaving.is_empty() {
        return None;
    }
    let names = abridged(leaving.iter().map(|(_, name)| name), MAX_NAMED);
    let effect =
        if staying.is_empty() { "Its connections will fail" } else { "It will use its other exit nodes" };
    Some(format!(
        "the route to {route} leads through {names}. {effect}, even if a new node gets the same name: change it with \
         `weave route add`"
    ))
}

/// The other reachable peers, by whether they are to be revoked.
struct OnlinePeers<'a> {
    leaving: Vec<&'a PeerStatus>,
    staying: Vec<&'a PeerStatus>,
}

impl OnlinePeers<'_> {
    /// Returns whether some peers stay, and all public ones leave.
    fn lose_last_public_node(&self) -> bool {
        let has_public = |peers: &[&PeerStatus]| peers.iter().any(|peer| is_public(peer));
        !self.staying.is_empty() && has_public(&self.leaving) && !has_public(&self.staying)
    }
}

fn leaves_one_member(status: &Status, revoked: &BTreeSet<PeerName>) -> bool {
    let members = status.membership.iter().flat_map(|membership| &membership.members);
    !revoked.is_empty() && members.filter(|member| !revoked.contains(&member.name)).count() == 1
}

/// Returns a sentence on the `staying` peers that are cut off, and one on those that lose their relay.
fn risks_for_paths(status: &Status, revoked: &BTreeSet<PeerName>, staying: &[&PeerStatus]) -> Vec<String> {
    let connected = connected_without(status, revoked);
    let mut cut_off = Vec::new();
    let mut relayed = Vec::new();
    for peer in staying {
        let relay = peer.method.as_ref().and_then(|method| method.via);
        if !connected.contains(&peer.name) {
            cut_off.push(&peer.nickname);
        } else if relay.is_some_and(|relay| revoked.contains(&relay)) {
            relayed.push(&peer.nickname);
        }
    }

    let mut risks = Vec::new();
    if !cut_off.is_empty() {
        risks.push(format!(
            "this cuts off {}. A node that is cut off trusts the revoked one until it reaches another member: \
             run `weave connect ADDRESS` there",
            abridged(cut_off, MAX_NAMED)
        ));
    }
    if !relayed.is_empty() {
        let names = abridged(relayed, MAX_NAMED);
        risks.push(format!("packets to {names} lose their relay. Run `weave check` afterwards"));
    }
    risks
}

/// Returns a sentence for each role or namesake that the member list has for these peers.
fn risks_in_member_list(status: &Status, revoked: &BTreeSet<PeerName>) -> Vec<String> {
    let mut risks = Vec::new();
    let Some(mesh) = &status.membership else { return risks };
    for member in mesh.members.iter().filter(|member| revoked.contains(&member.name)) {
        let nickname = &member.nickname;
        if member.has_admin_key {
            risks.push(format!(
                "{nickname} was the admin node. If its disk or a copy still has the admin key, it can take over the mesh. \
                 Unless you can rule that out, run `weave admin new-key` next"
            ));
        }
        for setting in settings_naming(mesh, member.name) {
            risks.push(format!("the setting {setting} names {nickname}: change it with `weave set`"));
        }
        if let Some(namesake) = mesh.revoked.iter().find(|peer| peer.nickname == *nickname) {
            risks.push(format!(
                "an earlier {nickname} ({}) is revoked already. This revokes its replacement {}, which joined at {}",
                namesake.name,
                member.name,
                timestamp(member.admitted_at)
            ));
        }
    }
    risks
}

/// Returns whether a peer is outside all NATs, as seen by a node that is behind one.
///
/// [`Obstacle::Nat`] means that only one end is behind a NAT, which is then this node. With [`Obstacle::Tcp`],
/// the peer has accepted this node's TCP connection.
fn is_public(peer: &PeerStatus) -> bool {
    matches!(peer.method.as_ref().and_then(|method| method.obstacle), Some(Obstacle::Nat | Obstacle::Tcp))
}

/// Returns the peers to which links lead from this node without passing a revoked peer.
fn connected_without(status: &Status, revoked: &BTreeSet<PeerName>) -> BTreeSet<PeerName> {
    let links: BTreeMap<_, _> = status.router.peers.iter().map(|peer| (peer.name, &peer.links[..])).collect();
    let mut connected = BTreeSet::from([status.name]);
    let mut to_visit = vec![status.name];
    while let Some(peer) = to_visit.pop() {
        for link in links.get(&peer).copied().unwrap_or_default() {
            if !link.established || revoked.contains(&link.peer) {
                continue;
            }
            let is_new = connected.insert(link.peer);
            if is_new {
                to_visit.push(link.peer);
            }
        }
    }
    connected
}
