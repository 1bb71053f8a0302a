//! Revokes temporary nodes after their absence.
//!
//! An admin node that is cut off misses all nodes. So an absence counts only while it has *witnesses* of its
//! own connection: it reaches another member, and most of those that should always be on. For a node that was
//! outside the private networks, it also needs a link that leaves them. Time is counted in rounds, so a
//! suspended agent and a wrong clock add nothing.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use weave_control_plane::ControlPlane;
use weave_proto::PeerName;
use weave_proto::local::members::{AbsenceMark, MembersRequest};
use weave_proto::local::status::{ConnectionState, Status};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::table::TEMPORARY;
use weave_status::absence::{MIN_ABSENCE_SECS, marks};

use super::commands::MemberCommands;

/// The time between two rounds.
const ROUND_SECS: u32 = 5;

impl MemberCommands {
    /// Revokes temporary nodes while this is the admin node. Runs until the agent stops.
    pub async fn revoke_absent_nodes(mut self, notes: Notes) -> Result<()> {
        let mut absences = Absences::default();
        loop {
            let view = self.members.borrow_and_update().clone();
            let has_temporary_nodes =
                view.list.is_some_and(|list| list.settings.value.contains_key(TEMPORARY.name));
            if !view.is_admin || !has_temporary_nodes {
                absences = Absences::default();
                notes.set(ProblemKind::TemporaryNodes, None);
                self.members.changed().await?;
                continue;
            }

            tokio::time::sleep(Duration::from_secs(ROUND_SECS.into())).await;
            let reachable = self.event_loop.read(reachable_peers).await?;
            let peers = absences.count_round(&self.inviter.status.borrow(), &reachable);
            let mut error = None;
            if !peers.is_empty() {
                tracing::info!(count = peers.len(), "revoking temporary nodes after their absence");
                error = self.run(MembersRequest::Revoke { peers, keep_invitations: true }).await.err();
            }
            notes.set(
                ProblemKind::TemporaryNodes,
                error.map(|error| format!("cannot revoke temporary nodes: {error}")),
            );
        }
    }
}

fn reachable_peers(control_plane: &ControlPlane) -> BTreeSet<PeerName> {
    control_plane
        .topology()
        .peers()
        .filter(|peer| peer.reachable)
        .map(|peer| peer.advertisement.name)
        .collect()
}

/// The seconds for which each absent temporary node may still stay away.
#[derive(Default)]
struct Absences(BTreeMap<PeerName, u32>);

impl Absences {
    /// Counts one round against each absent temporary node. Returns the nodes whose time is over.
    fn count_round(&mut self, status: &Status, reachable: &BTreeSet<PeerName>) -> Vec<PeerName> {
        let earlier = std::mem::take(&mut self.0);
        let Some(mesh) = &status.membership else { return Vec::new() };
        let marks = marks(mesh);
        let steady = mesh
            .members
            .iter()
            .filter(|member| member.name == status.name || !marks.contains_key(&member.name));
        let has_witnesses = has_witnesses(steady.map(|member| member.name), reachable);
        let has_outside_link = has_outside_link(status);

        let mut expired = BTreeSet::new();
        for member in &mesh.members {
            // The revocation of a former admin node also needs a new admin key.
            if reachable.contains(&member.name) || member.has_admin_key {
                continue;
            }
            let Some(&AbsenceMark::Temporary(limit)) = marks.get(&member.name) else { continue };
            let counts_round = has_witnesses && (has_outside_link || !was_outside(status, member.name));

            let left = match earlier.get(&member.name) {
                Some(left) if counts_round => left.saturating_sub(ROUND_SECS),
                // This node may be cut off. Once it is connected again, the other needs time to find it.
                Some(&left) => left.max(MIN_ABSENCE_SECS),
                None => limit.max(MIN_ABSENCE_SECS),
            };
            self.0.insert(member.name, left);
            if left == 0 {
                expired.insert(member.name);
            }
        }
        expired.into_iter().collect()
    }
}

/// Returns whether the status lists a peer as absent, without a last address in a private network.
fn was_outside(status: &Status, peer: PeerName) -> bool {
    let absent = status.router.absent_peers.iter().find(|absent| absent.name == peer);
    absent.is_some_and(|absent| !absent.underlay.is_some_and(is_private))
}

/// Returns whether this node reaches another member, and most of the `steady` ones, which should always be
/// on.
fn has_witnesses(steady: impl Iterator<Item = PeerName>, reachable: &BTreeSet<PeerName>) -> bool {
    let (present, missing): (Vec<_>, Vec<_>) = steady.partition(|peer| reachable.contains(peer));
    // `reachable` includes this node.
    reachable.len() > 1 && present.len() > missing.len()
}

/// Returns whether an established link leaves the private networks. Each link over TCP counts as such.
fn has_outside_link(status: &Status) -> bool {
    let mut links =
        status.router.connections.iter().filter(|link| link.state == ConnectionState::Established);
    links.any(|link| link.tcp || !is_private(link.address.ip()))
}

const fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}
