//! Holds new containers on a node that has no policies while its peers enforce some.
//!
//! Each node enforces the policies only for its own containers. So these would be unprotected on a node that
//! has joined without `--policy-dir`, or whose directory is still empty.
//!
//! A node that has been in the mesh before any peer had policies only warns, until it gets a source of policies itself.
//! Otherwise a trial on one node would stop all others.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;
use tokio::time::sleep;
use weave_control_plane::ControlPlane;
use weave_event_loop::EventLoopHandle;
use weave_node::net::NodeNetwork;
use weave_proto::text::abridged;
use weave_proto::{Nickname, PeerName};
use weave_reporting::holds::{Hold, Holds};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::Settings;
use weave_settings::resolve::Resolved;
use weave_settings::table::POLICY_DIR;
use weave_state_files::data_dir::{DataFile, json};

use super::content::FolderPolicies;
use super::folder::FolderContent;

/// The time between two checks while a new node waits for the listings that its neighbours have announced.
const LISTINGS_INTERVAL: Duration = Duration::from_millis(50);
/// The time until a failed change of the mark is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The most peers that the problem names.
const MAX_NAMED: usize = 5;

/// The task that compares this node with its peers.
pub struct PeerPolicies {
    pub settings: watch::Receiver<Resolved>,
    /// `None` without `--policy-dir`.
    pub folder: Option<FolderContent>,
    pub event_loop: EventLoopHandle,
    pub label_changes: watch::Receiver<()>,
    pub node: NodeNetwork,
    /// Becomes true when the node has its address, and has been compared with the peers that it knew of by
    /// then. New containers wait for that.
    pub is_compared: watch::Sender<bool>,
    /// Keeps whether the node has been in the mesh before any policies. The first comparison decides that, because
    /// a later one may lack the listing of a peer that is off.
    pub mark: DataFile,
    pub holds: Holds,
    pub notes: Notes,
}

impl PeerPolicies {
    /// Runs until the agent stops.
    pub async fn run(mut self) -> Result<()> {
        let mut bridge = self.node.watch_bridge();
        let empty_hash = FolderPolicies::default().hash();
        let has_folder = self.folder.is_some();
        let mut predates_policies: Option<bool> = self.mark.load(json);
        let mut saved = predates_policies;
        let mut folder = self.folder.take().map_or_else(|| watch::channel(None).1, |content| content.0);
        let mut first_listings = FirstListings::default();
        loop {
            // The address comes first, because the announcements of listings have arrived before it.
            let has_address =
                bridge.borrow_and_update().as_ref().is_some_and(|state| state.address.is_some());
            self.label_changes.mark_unchanged();
            let read = |control_plane: &ControlPlane| {
                (control_plane.peers_with_policies(), control_plane.awaited_labels())
            };
            let (peers, awaited) = self.event_loop.read(read).await?;

            let enforcing = peers.into_iter().filter(|(_, hash)| *hash != empty_hash).map(|(peer, _)| peer);
            let settings = self.settings.borrow_and_update().settings.clone();
            let has_chosen = folder.borrow_and_update().is_some()
                || settings.has_mesh_policies
                || settings.policies.no_policies;
            let lack = if has_chosen { None } else { describe_lack(&settings, enforcing.collect()) };
            if has_folder || settings.has_mesh_policies {
                predates_policies = Some(false);
            }
            self.report(lack.as_deref(), predates_policies == Some(true));
            if has_address && (has_chosen || first_listings.have_arrived(awaited)) {
                self.is_compared.send_replace(true);
            }

            let is_compared = *self.is_compared.borrow();
            if is_compared && !has_chosen {
                predates_policies.get_or_insert_with(|| lack.is_none());
            }
            // The status shows a failed write.
            if saved != predates_policies && self.mark.write_json_async(&predates_policies).await.is_ok() {
                saved = predates_policies;
            }
            tokio::select! {
                changed = self.label_changes.changed() => changed?,
                Ok(()) = self.settings.changed() => {}
                Ok(()) = folder.changed() => {}
                Ok(()) = bridge.changed(), if !is_compared => {}
                () = sleep(LISTINGS_INTERVAL), if has_address && !is_compared => {}
                () = sleep(RETRY_INTERVAL), if saved != predates_policies => {}
            }
        }
    }

    /// Holds new containers because of a `lack` of policies, or only warns of it.
    fn report(&self, lack: Option<&str>, predates_policies: bool) {
        let (warning, hold) = if predates_policies { (lack, None) } else { (None, lack) };
        self.holds
            .set(Hold::PeerPolicies, hold.map(|lack| format!("no container can start, because {lack}")));
        let warning = warning.map(|lack| format!("containers run without restrictions, because {lack}"));
        self.notes.set(ProblemKind::PeerPolicies, warning);
    }
}

/// The listings that were on their way when the node got its address. Later ones do not count, because they keep coming for as
/// long as nodes join.
#[derive(Default)]
struct FirstListings(Option<BTreeSet<PeerName>>);

impl FirstListings {
    /// `awaited` are the owners of all listings that are on their way now.
    fn have_arrived(&mut self, mut awaited: BTreeSet<PeerName>) -> bool {
        if let Some(first) = &self.0 {
            awaited.retain(|owner| first.contains(owner));
        }
        self.0.insert(awaited).is_empty()
    }
}

/// Says what the node lacks, and how to fix that. `enforcing` are the peers that have policies.
fn describe_lack(settings: &Settings, enforcing: Vec<Nickname>) -> Option<String> {
    if enforcing.is_empty() {
        return None;
    }
    let remedy = match &settings.network.policy_dir {
        Some(folder) => format!("copy them to {}", folder.display()),
        None => POLICY_DIR.advice("DIR", settings.is_locked),
    };
    Some(format!(
        "this node lacks the network policies of {}: to enforce them here, {remedy}; to run \
         without them, start the agent with --no-policies (or WEAVE_NO_POLICIES=true)",
        abridged(enforcing, MAX_NAMED)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_waits_only_for_the_listings_that_were_announced_first() {
        let owners =
            |numbers: &[u8]| numbers.iter().map(|&number| PeerName::from_bits([number; 6])).collect();
        let mut listings = FirstListings::default();
        assert!(!listings.have_arrived(owners(&[2, 4])));
        assert!(!listings.have_arrived(owners(&[4, 6])));
        assert!(listings.have_arrived(owners(&[6, 8])));
    }
}
