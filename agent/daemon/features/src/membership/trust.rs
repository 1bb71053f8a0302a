//! Finds or creates the cluster secret if the operator gives none.
//!
//! The first row that fits applies. *Peers* are given on the command line, or saved in the store.
//!
//! | `--token` | saved secret | peers | action |
//! |---|---|---|---|
//! | of another mesh than this node's | any | any | refuse |
//! | given | any | any | save the token's addresses and options and, if needed, its secret, and join |
//! | – | no | none | create a secret and found a mesh |
//! | – | no | some | refuse, because no peer would accept this node |
//! | – | yes | given | connect to them |
//! | – | yes | not given | continue as before; refuse if the store is new, because the secret is then from a copied disk |
//!
//! The third row also fits the only node of a mesh that has lost its secret. It keeps its ring, and no peer needs the old
//! secret: the store never forgets a peer that owns addresses.
//!
//! Only the node that creates the secret founds a mesh. All other nodes wait until they get addresses from it. Two
//! nodes with the same secret therefore never found two meshes, in whatever order they start.
//!
//! If the kernel still has the tunnel device of another peer, this node has lost its state, and its former mesh still
//! exists. Then it does not found a mesh, with any kind of secret: both meshes would give out the same addresses.
//!
//! The secret is saved in the same file as the copy of a Kubernetes cluster's Secret. The file has the form of
//! `--secret-file` and is watched for changes.

use std::path::Path;

use anyhow::{Result, bail};
use weave_base::data_dir::{OUTSIDE, SECRET};
use weave_peer::{JoinToken, Secrets};
use weave_proto::peer::UniverseId;
use weave_settings::{IpallocInit, Settings, mesh_options};
use weave_store::{Loaded, Store, StoreOp};

use crate::membership::secret_copy;

const NO_CLUSTER: &str =
    "--outside-cluster needs a cluster to join: run the command that `kubectl weave token` prints";
const NO_SECRET: &str = "this node has addresses of other nodes, but not their mesh secret: run `weave token` on one of \
                         them and use the command that it prints, or give every node the same --secret-file; use \
                         --open-to-anyone only if every host may join";

const NO_ADDRESS: &str = "this node has a mesh secret, but no address of another node (was its disk copied, or its store \
                          moved away?): run `weave token` on another node and use the command that it prints; if this was \
                          the only node, run `weave reset` here first, which disconnects this node's pods";

const STATE_LOST: &str = "this node was in a mesh, because it has a tunnel device, but its state is gone (was the data \
                          directory deleted?): run `weave token` on another node, or `weave invite` on the admin node of a \
                          locked mesh, and use the command that it prints; if this was the only node, run `weave reset` here \
                          first, which disconnects this node's pods";

const OTHER_MESH: &str = "the join token is for another mesh than the one that this node belongs to: to stay, start without \
                          the token; to change, run `weave reset` here first, which disconnects this node's pods";

const FOUNDS_TOGETHER: &str = "needs the same secret on all nodes that start the mesh together: give each the same \
                               --secret-file. Without --ipalloc-init, the first node starts the mesh alone, and the others \
                               join with the command that it prints";

/// What a node without a configured secret does.
enum Action {
    /// Saves the token's addresses and options and, if needed, its secret.
    Join(JoinToken),
    /// Creates a secret, and founds a mesh.
    Found,
    /// Uses the saved secret, and connects to the peers of the command line.
    ConnectToGiven,
    /// Uses the saved secret, and connects to the peers in the store.
    Resume,
}

/// Adds the secret and the peers to settings that have no secret. Returns true if this node founds a mesh. `has_lost_state` is
/// true if the kernel has the tunnel device of another peer.
pub fn complete(
    settings: &mut Settings,
    store: &Store,
    loaded: &Loaded,
    has_lost_state: bool,
) -> Result<bool> {
    if settings.has_secret_source() {
        if has_lost_state && universe(loaded).is_none() && founds_alone(settings) {
            bail!(STATE_LOST);
        }
        if settings.kubernetes.is_outside() && universe(loaded).is_none() && founds_alone(settings) {
            bail!(NO_CLUSTER);
        }
        remember_outside(settings)?;
        return Ok(false);
    }
    let file = SECRET.at(&settings.paths.data_dir);
    let path = file.path().to_owned();
    let token = settings.identity.join.take();
    settings.kubernetes.outside_cluster |= token.as_ref().is_some_and(|token| token.is_outside);
    let action = decide(token, settings, loaded, path.exists(), has_lost_state)?;
    if let Action::Join(token) = &action
        && universe(loaded).is_none()
        && !Secrets::from_file(&path).is_ok_and(|saved| saved.overlaps(&token.secrets))
    {
        // The machine joins another mesh, and has never reached the earlier one.
        OUTSIDE.at(&settings.paths.data_dir).remove()?;
    }
    remember_outside(settings)?;
    let founds = matches!(action, Action::Found);
    match action {
        Action::Join(token) => {
            // Save the secret last. After a crash in between, a node with only the secret could not find its mesh, or would
            // not encrypt.
            mesh_options::save(&settings.paths.data_dir, &token)?;
            store.commit(vec![StoreOp::Targets(token.peers.clone())])?;
            if universe(loaded).is_none() || !path.exists() {
                secret_copy::write(&file, &token.secrets.to_lines())?;
            } else if !Secrets::from_file(&path)?.overlaps(&token.secrets) {
                // An old token must not bring back an old secret, and the agent cannot tell which one is newer.
                let note = other_secret_warning(&path);
                tracing::warn!("{note}");
                settings.notes.push(note);
            }
            settings.mesh.peers.push(token.peers);
            settings.ipam.joins = Some(token.universe);
        }
        Action::Found => {
            // A stored list of targets, even an empty one, tells the next start that the secret belongs to this store.
            store.commit(vec![StoreOp::Targets(Vec::new())])?;
            secret_copy::write(&file, &weave_peer::random_secret())?;
        }
        Action::ConnectToGiven => {}
        Action::Resume => settings.mesh.resume = true,
    }
    settings.identity.secret_file = Some(path);
    // A node that knows of other peers waits for addresses from them, so that it never founds a second mesh.
    if !settings.mesh.peers.concat().is_empty() || has_saved_peers(loaded) {
        settings.ipam.init = IpallocInit::Observer;
    }
    Ok(founds)
}

/// Saves that this machine is outside a cluster, or adds that to the settings if an earlier start has saved it.
fn remember_outside(settings: &mut Settings) -> Result<()> {
    let file = OUTSIDE.at(&settings.paths.data_dir);
    if file.exists() {
        settings.kubernetes.outside_cluster = true;
    } else if settings.kubernetes.is_outside() {
        file.write("")?;
    }
    Ok(())
}

/// Applies the table above. Changes nothing.
fn decide(
    token: Option<JoinToken>,
    settings: &Settings,
    loaded: &Loaded,
    has_saved_secret: bool,
    has_lost_state: bool,
) -> Result<Action> {
    let universe = universe(loaded);
    let has_given_peers = !settings.mesh.peers.concat().is_empty();
    let founds = token.is_none() && !has_saved_secret && !has_given_peers && !has_saved_peers(loaded);
    if founds && has_lost_state {
        bail!(STATE_LOST);
    }
    if universe.is_none() {
        check_init(&settings.ipam.init, founds)?;
    }
    // Both joining and founding store a list of targets.
    let is_store_new = universe.is_none() && loaded.targets.is_none();
    Ok(match token {
        Some(token) if universe.is_some_and(|own| own != token.universe) => bail!(OTHER_MESH),
        Some(token) => Action::Join(token),
        None if founds && settings.kubernetes.is_outside() => bail!(NO_CLUSTER),
        None if founds => Action::Found,
        None if !has_saved_secret => bail!(NO_SECRET),
        None if has_given_peers => Action::ConnectToGiven,
        None if is_store_new => bail!(NO_ADDRESS),
        None => Action::Resume,
    })
}

pub(crate) fn has_saved_peers(loaded: &Loaded) -> bool {
    loaded.targets.as_ref().is_some_and(|targets| !targets.is_empty()) || !loaded.peers.is_empty()
}

/// Returns true if a new node with these settings founds a mesh at once. In Kubernetes the API server decides.
pub(crate) fn founds_alone(settings: &Settings) -> bool {
    let is_alone = match &settings.ipam.init {
        IpallocInit::Consensus(founders) => founders.is_none_or(|founders| founders.get() == 1),
        IpallocInit::Seed(_) | IpallocInit::Observer => false,
    };
    is_alone && settings.mesh.peers.concat().is_empty() && !settings.kubernetes.kubernetes
}

fn other_secret_warning(path: &Path) -> String {
    format!(
        "the join token has another secret than {path}, and the agent uses the file: if the token is old, remove it from \
         this node's configuration; if the secret was changed while this node was away, delete the file and start again \
         with a new token",
        path = path.display()
    )
}

/// Refuses modes of the first split that need a common secret on several nodes.
fn check_init(init: &IpallocInit, founds: bool) -> Result<()> {
    match init {
        IpallocInit::Consensus(None) => Ok(()),
        IpallocInit::Consensus(Some(founders)) if founders.get() == 1 => Ok(()),
        IpallocInit::Observer if !founds => Ok(()),
        IpallocInit::Observer => bail!(NO_SECRET),
        IpallocInit::Consensus(_) | IpallocInit::Seed(_) => bail!("--ipalloc-init {init} {FOUNDS_TOGETHER}"),
    }
}

/// Returns the mesh that this node belongs to.
fn universe(loaded: &Loaded) -> Option<UniverseId> {
    let state = loaded.ipam.state.as_ref()?;
    Some(weave_ipam::universe_id(state.universe, &state.founded()?.founding))
}

/// Returns the secrets in the file, or the password, or the public secret.
pub fn secrets(file: Option<&Path>, password: Option<&str>) -> Result<Secrets> {
    match (file, password) {
        (Some(path), _) => Ok(Secrets::from_file(path)?),
        (None, Some(password)) => Ok(Secrets::from_lines(password, "--password (or WEAVE_PASSWORD)")?),
        (None, None) => Ok(Secrets::public()),
    }
}

#[cfg(test)]
mod tests;
