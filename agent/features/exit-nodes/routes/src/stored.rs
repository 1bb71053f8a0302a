//! The routes in the signed settings of a locked mesh.
//!
//! They are the JSON value of one setting, which agents without routes pass on unchanged. The value binds each
//! exit node to a member's key, so a later member with the same nickname never gets its role.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_proto::name::{bytes_from_hex, bytes_to_hex};
use weave_proto::peer::members::{Member, MemberList};
use weave_proto::routes::{Destination, ExitNode, Route, SETTING};
use weave_proto::{Cidr, PeerKey, PeerName};

use crate::list::RouteList;
use crate::rules::RouteError;

/// Why the routes of a member list cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("this version of weave cannot read the routes of the mesh, so upgrade it: {0}")]
pub struct StoredError(String);

/// The value of the setting. A field of a later version could narrow a route, so it is an error.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredRoutes {
    routes: Vec<StoredRoute>,
    /// The key of each exit node, in hexadecimal.
    keys: BTreeMap<PeerName, String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredRoute {
    to: Destination,
    via: Vec<ExitNode>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    from: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    except: Vec<Cidr>,
}

/// Returns the routes of a member list. An exit node that is no longer a member has no peer.
///
/// # Errors
/// Returns an error if a later version has written routes that this one does not understand.
pub fn read(list: &MemberList) -> Result<RouteList, StoredError> {
    let Some(value) = list.settings.value.get(SETTING) else { return Ok(RouteList::default()) };
    let stored: StoredRoutes = serde_json::from_str(value).map_err(|error| StoredError(error.to_string()))?;

    let mut routes = Vec::new();
    for StoredRoute { to, mut via, from, except } in stored.routes {
        for exit in &mut via {
            let bound =
                exit.peer.and_then(|name| Some((name, PeerKey(bytes_from_hex(stored.keys.get(&name)?)?))));
            exit.peer = bound.and_then(|(name, key)| holder(list, name, key)).map(|member| member.name);
        }
        routes.push(Route { to, via, from, except });
    }
    RouteList::new(routes).map_err(|error| StoredError(error.to_string()))
}

/// Returns the member that has the key, or that has replaced it with a new one.
fn holder(list: &MemberList, name: PeerName, key: PeerKey) -> Option<&Member> {
    let same = list.member(name).filter(|member| member.key == key);
    same.or_else(|| list.members.iter().find(|member| member.predecessor == Some(name)))
}

/// Returns the value of the setting for routes through members of `list`. It is empty without routes, which
/// removes the setting.
///
/// # Errors
/// Returns an error if the routes cannot be written as JSON.
pub fn write(routes: &RouteList, list: &MemberList) -> serde_json::Result<String> {
    if routes.is_empty() {
        return Ok(String::new());
    }
    let members = routes.iter().flat_map(|route| &route.via).filter_map(|exit| list.member(exit.peer?));
    let keys = members.map(|member| (member.name, bytes_to_hex(&member.key.0))).collect();
    let routes = routes.iter().cloned();
    let routes =
        routes.map(|Route { to, via, from, except }| StoredRoute { to, via, from, except }).collect();
    serde_json::to_string(&StoredRoutes { routes, keys })
}

/// Checks that `routes` lead through members. An exit node of the `present` routes may stay, even if it is gone.
///
/// # Errors
/// Returns an error if a new exit node is no member.
pub fn check_members(routes: &[Route], present: &[Route], list: &MemberList) -> Result<(), RouteError> {
    let is_present = |exit: &ExitNode| present.iter().any(|route| route.via.contains(exit));
    let mut new = routes.iter().flat_map(|route| &route.via).filter(|exit| !is_present(exit));
    match new.find(|exit| exit.peer.and_then(|name| list.member(name)).is_none()) {
        Some(exit) => Err(RouteError::NoMember(exit.node.clone())),
        None => Ok(()),
    }
}
