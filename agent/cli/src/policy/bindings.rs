//! Binds the host names in policies to members, so that no later node gets their access by taking a name.

use std::collections::BTreeMap;

use serde::Serialize;
use weave_manifests::Manifests;
use weave_policy::{BINDINGS_NAMESPACE, HOST_NAME_LABEL, PEER_LABEL, Policy};
use weave_proto::PeerName;
use weave_proto::local::status::Status;
use weave_proto::peer::members::PolicyBundle;
use weave_status::peers::member_names;

use crate::error::{CommandError, CommandResult};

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

/// Adds a file with the bindings, unless the operator's files have them. A name stays with the member that
/// has it in `applied`.
pub(super) fn add(
    bundle: &mut PolicyBundle,
    applied: Option<&PolicyBundle>,
    status: &Status,
) -> CommandResult {
    let manifests = Manifests::parse_all(&bundle.files).cluster;
    if manifests.namespaces.contains_key(BINDINGS_NAMESPACE) {
        return Ok(());
    }

    let earlier = applied
        .and_then(|applied| {
            Manifests::parse_all(&applied.files).cluster.namespaces.remove(BINDINGS_NAMESPACE)
        })
        .unwrap_or_default();
    let mut members = BTreeMap::new();
    for member in status.membership.iter().flat_map(|membership| &membership.members) {
        members.insert(label_value(member.name), member.nickname.to_string());
    }

    let mut bindings = BTreeMap::new();
    let labels = manifests.policies.values().flat_map(Policy::node_labels);
    for (_, name) in labels.filter(|&(key, _)| key == HOST_NAME_LABEL) {
        // A name stays with the member to which it was bound. Otherwise it goes to the member that has it.
        let mut peers =
            Vec::from_iter(members.keys().filter(|peer| earlier.get(peer) == Some(name)).cloned());
        if peers.is_empty() {
            peers.extend(members.keys().filter(|&peer| members[peer] == name).cloned());
        }

        match peers.as_slice() {
            [] => refuse_self_chosen_name(name, status)?,
            [peer] => {
                bindings.insert(peer.clone(), name);
            }
            several => {
                return Err(CommandError::usage(format!(
                    "several nodes are called {name}: select one by the label {PEER_LABEL}, which is {}",
                    several.join(" or ")
                )));
            }
        }
    }

    if !bindings.is_empty() {
        let metadata = Metadata { labels: bindings, name: BINDINGS_NAMESPACE };
        let namespace = Namespace { api_version: "v1", kind: "Namespace", metadata };
        bundle.files.insert(FILE.to_owned(), serde_json::to_string(&namespace)?);
    }
    Ok(())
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

fn label_value(peer: PeerName) -> String {
    peer.to_string().replace(':', "-")
}
