//! Binds the host names in policies to members, so that no later node gets their access by taking a name.
//!
//! A policy can select a node by its host name, but each node chooses that name itself. So `weave policy apply`
//! adds a manifest with the *bindings*. It is a Namespace with one label per member: `PEER: HOST-NAME`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use weave_manifests::Manifests;
use weave_policy::{BINDINGS_NAMESPACE, ClusterState, HOST_NAME_LABEL, Labels, PEER_LABEL, Policy};
use weave_proto::PeerName;
use weave_proto::local::status::Status;
use weave_proto::peer::members::PolicyBundle;
use weave_status::peers::member_names;

use crate::error::{CommandError, CommandResult};

/// The name of the bindings' manifest in the bundle.
const FILE: &str = "_weave-node-names.json";

/// The manifest in [`FILE`].
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Namespace<'a> {
    api_version: &'static str,
    kind: &'static str,
    metadata: Metadata<'a>,
}

#[derive(Serialize)]
struct Metadata<'a> {
    labels: BTreeMap<String, &'a str>,
    name: &'static str,
}

/// What happens to a name that the applied policies use, but that is bound to no member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UsedNames {
    /// It goes to the member that has it now.
    Rebind,
    /// It stays as it is, because the change may be about something else.
    Keep,
}

/// Returns the operator's own files.
pub(crate) fn without(bundle: &PolicyBundle) -> PolicyBundle {
    let mut own = bundle.clone();
    own.files.remove(FILE);
    own
}

/// Adds a file with the bindings, unless the operator's files have them. A name stays with the member that
/// has it in `applied`.
pub(crate) fn add(
    bundle: &mut PolicyBundle,
    applied: Option<&PolicyBundle>,
    status: &Status,
    used_names: UsedNames,
) -> CommandResult {
    let manifests = Manifests::parse_all(&bundle.files).cluster;
    if manifests.namespaces.contains_key(BINDINGS_NAMESPACE) {
        return Ok(());
    }

    let applied = applied.map(|applied| Manifests::parse_all(&applied.files).cluster).unwrap_or_default();
    let earlier = applied.namespaces.get(BINDINGS_NAMESPACE).cloned().unwrap_or_default();
    let used = host_names(&applied);
    let mut bindings = BTreeMap::new();
    for name in host_names(&manifests) {
        if used_names == UsedNames::Keep && used.contains(name) {
            let bound = earlier.iter().filter(|(_, earlier_name)| *earlier_name == name);
            bindings.extend(bound.map(|(peer, _)| (peer.to_owned(), name)));
        } else if let Some(peer) = member_called(name, &earlier, status)? {
            bindings.insert(peer, name);
        }
    }

    if !bindings.is_empty() {
        let metadata = Metadata { labels: bindings, name: BINDINGS_NAMESPACE };
        let namespace = Namespace { api_version: "v1", kind: "Namespace", metadata };
        bundle.files.insert(FILE.to_owned(), serde_json::to_string(&namespace)?);
    }
    Ok(())
}

/// Returns the host names by which policies select nodes.
fn host_names(manifests: &ClusterState) -> BTreeSet<&str> {
    let labels = manifests.policies.values().flat_map(Policy::node_labels);
    labels.filter(|(key, _)| *key == HOST_NAME_LABEL).map(|(_, name)| name).collect()
}

/// Returns the member to which a host name is to be bound, in the form of a label. `None` if no member has it.
///
/// A name stays with the member to which it was bound `earlier`. Otherwise it goes to the member that was
/// admitted with it.
fn member_called(name: &str, earlier: &Labels, status: &Status) -> CommandResult<Option<String>> {
    let mut bound = BTreeSet::new();
    let mut admitted = BTreeSet::new();
    for member in status.membership.iter().flat_map(|membership| &membership.members) {
        let peer = label_value(member.name);
        if earlier.get(&peer) == Some(name) {
            bound.insert(peer);
        } else if member.nickname.to_string() == name {
            admitted.insert(peer);
        }
    }

    let candidates = Vec::from_iter(if bound.is_empty() { admitted } else { bound });
    match candidates.as_slice() {
        [] => {
            refuse_self_chosen_name(name, status)?;
            Ok(None)
        }
        [peer] => Ok(Some(peer.clone())),
        several => Err(CommandError::usage(format!(
            "several nodes are called {name}: select one by the label {PEER_LABEL}, which is {}",
            several.join(" or ")
        ))),
    }
}

/// Fails if a member has taken `name` since its admission, which any node can do.
fn refuse_self_chosen_name(name: &str, status: &Status) -> CommandResult {
    let Some((peer, _)) = member_names(status).into_iter().find(|(_, present)| present == name) else {
        return Ok(());
    };
    Err(CommandError::usage(format!(
        "the node that calls itself {name} was admitted under another name: if it is the right one, select it by the label \
         {PEER_LABEL}: {}",
        label_value(peer)
    )))
}

/// Returns a peer's name without its colons, which Kubernetes forbids in labels.
fn label_value(peer: PeerName) -> String {
    peer.to_string().replace(':', "-")
}
