//! Collects the control plane's warnings for `weave status`.

use std::collections::BTreeSet;

use weave_proto::PeerName;
use weave_proto::peer::Features;
use weave_proto::text::abridged;

use super::ControlPlane;
use super::keys::MAX_NAMED;

impl ControlPlane {
    /// Returns the warnings about other agents' keys, releases and secrets, about the owners of addresses,
    /// and about the list of founders.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.rival_warnings();
        warnings.extend(self.release_warning());
        warnings.extend(self.lockout_warning());
        warnings.extend(self.revoked_owners_warning());
        warnings.extend(self.unlisted_owners_warning());
        warnings.extend(self.seed_warnings());
        if let Some(conflict) = self.ipam.conflict() {
            warnings.push(format!(
                "{conflict}: if `weave rmpeer` has removed peers that were only cut off, stop all their agents and start them \
                 again, and they join as new peers; otherwise see docs/tasks/recover.md, because a new node has taken the range alone or a \
                 member is malicious (SECURITY.md)"
            ));
        }
        warnings
    }

    /// Returns the warnings about [rivals](super::keys), which are second keys with the name of a peer: those
    /// that were refused, those in this peer's ring, and those in its neighbours' rings.
    fn rival_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(names) = self.describe_peers(&self.topology.contested_names()) {
            warnings.push(format!(
                "a second key has claimed the name of {names}, and is refused: a member may try to pose as another peer"
            ));
        }
        if let Some(names) = self.describe_peers(&self.ring_rivals.accepted) {
            warnings.push(format!(
                "this agent's ring has accepted the signature of a second key in the name of {names}: a member may have taken \
                 that peer's addresses, so reset that peer before it returns"
            ));
        }

        let mut neighbours = BTreeSet::new();
        let mut signers = BTreeSet::new();
        for (&neighbour, &signer) in &self.ring_rivals.ignored {
            if self.topology.link_to(neighbour).is_some() {
                neighbours.insert(neighbour);
                signers.insert(signer);
            }
        }
        if let Some(neighbours) = self.describe_peers(&neighbours)
            && let Some(signers) = self.describe_peers(&signers)
        {
            warnings.push(format!(
                "this agent ignores the ring of {neighbours}, because a second key has signed it in the name of {signers}: both \
                 sides may give out the same addresses"
            ));
        }

        warnings
            .into_iter()
            .map(|warning| format!("{warning}; see \"Names and keys\" in docs/reference/threat-model.md"))
            .collect()
    }

    /// Warns if the list of founders lacks this peer, or names an owner that has never appeared.
    fn seed_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.seeds.is_empty() {
            return warnings;
        }

        if !self.seeds.contains(&self.me) {
            warnings.push(format!(
                "the list --ipalloc-init seed=… does not contain this peer, {}, so it only has the addresses that others \
                 give it: if it belongs there, run `weave reset` on every peer and start all with the complete list; if \
                 not, start it with --ipalloc-init observer",
                self.me
            ));
        }

        let ranges = self.ipam.ranges();
        for peer in &self.seeds {
            // A nickname is known only for a peer that has appeared in the mesh.
            let has_appeared = self.nickname(*peer).is_some();
            if has_appeared || !ranges.contains_key(peer) {
                continue;
            }
            warnings.push(format!(
                "the list --ipalloc-init seed=… contains {peer}, which owns a share of the range, but this peer has never \
                 seen it: start it, or if the name is wrong, run `weave rmpeer {peer}` to take over its share"
            ));
        }
        warnings
    }

    fn revoked_owners_warning(&self) -> Option<String> {
        let revoked = self.describe_peers(&self.ipam.revoked_owners())?;
        let awaited = self.describe_peers(&self.ipam.awaited_for_freeing())?;
        Some(format!(
            "the addresses of the revoked {revoked} are not freed yet, because this node cannot reach {awaited}: reconnect \
             these nodes, or run `weave revoke` on the admin node for those that are gone for good"
        ))
    }

    fn unlisted_owners_warning(&self) -> Option<String> {
        let owners = self.describe_peers(&self.ipam.unlisted_owners())?;
        Some(format!(
            "the member list lacks these owners of addresses: {owners}; if they are not your nodes or are gone for good, run \
             `weave revoke` with their names on the admin node, which frees the addresses"
        ))
    }

    /// Warns of agents that are too old. One that this agent refuses can stay in the mesh through a neighbour.
    /// One that only lacks [`Features::NETWORKS`] is not refused, because the Nodes of a cluster lack that too.
    fn release_warning(&self) -> Option<String> {
        let separates = self.topology.own_advertisement().features.has(Features::NETWORKS);
        let is_old = |features: Features| {
            !features.has(Features::REQUIRED)
                || (separates && !features.has(Features::NETWORKS) && self.shares_policies_with(features))
        };
        let old = self.reachable_peers().find(|peer| is_old(peer.features))?;
        Some(format!(
            "{} runs a release of weave before 0.7.0, which this one does not support, and whose containers are in all \
             networks: upgrade it, one minor version at a time",
            old.nickname
        ))
    }

    /// Lists up to [`MAX_NAMED`] peers with their nicknames. `None` if `names` is empty.
    pub(super) fn describe_peers(&self, names: &BTreeSet<PeerName>) -> Option<String> {
        if names.is_empty() {
            return None;
        }
        let described = names.iter().map(|&name| match self.nickname(name) {
            Some(nickname) => format!("{name}({nickname})"),
            None => name.to_string(),
        });
        Some(abridged(described, MAX_NAMED))
    }
}
