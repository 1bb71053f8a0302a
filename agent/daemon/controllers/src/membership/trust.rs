//! Finds or creates the cluster secret if the operator gives none.
//!
//! The first row that fits applies. *Peers* are given on the command line, or saved in the store.
//!
//! | `--token` | saved secret | peers | action |
//! |---|---|---|---|
//! | of another mesh than this node's | any | any | refuse |
//! | given | any | any | join, with what the node still lacks of the token |
//! | – | no | none | create a secret and found a mesh |
//! | – | no | some | refuse, because no peer would accept this node |
//! | – | yes | given | connect to them |
//! | – | yes | not given | continue as before; refuse if the store is new, because the secret is then from a copied disk |
//!
//! The third row also fits the only node of a mesh that has lost its secret. It keeps its ring, and no peer
//! needs the old secret: the store never forgets a peer that owns addresses.
//!
//! Only the node that creates the secret founds a mesh. All other nodes wait until they get addresses from
//! it. Two nodes with the same secret therefore never found two meshes, in whatever order they start.
//!
//! If the kernel still has the tunnel device of another peer, this node has lost its state, and its former
//! mesh still exists. Then it does not found a mesh, with any kind of secret: both meshes would give out the
//! same addresses.
//!
//! The secret is saved in the same file as the copy of a Kubernetes cluster's Secret. The file has the form
//! of `--secret-file` and is watched for changes.

mod token;

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use weave_links::{JoinToken, Secrets};
use weave_proto::peer::UniverseId;
use weave_settings::{IpallocInit, Settings, Target};
use weave_state_files::data_dir::{DataFile, OUTSIDE, SECRET};
use weave_store::{Loaded, Store, StoreOp};

pub(crate) use self::token::token_with_options;
use self::token::{save_token, takes_secret, targets_with_token};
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

const EMPTY_TOKEN: &str = "WEAVE_TOKEN is empty, so this node would start a mesh of its own: set it to the token that `weave invite` \
                           or `weave token` prints; on the first node of a mesh, remove the variable";

/// How a start gets its secret.
enum Action {
    /// Takes it from an option, or from Kubernetes.
    UseConfigured,
    /// Saves what the node still lacks of the token.
    Join(JoinToken),
    /// Creates a secret, and founds a mesh.
    Found,
    /// Uses the saved secret, and connects to the peers of the command line.
    ConnectToGiven,
    /// Uses the saved secret, and connects to the peers in the store.
    Resume,
}

/// How this start enters its mesh.
pub struct TrustPlan {
    action: Action,
    /// `None` with a password, and without any secret.
    pub secret_file: Option<PathBuf>,
    /// The addresses to dial.
    pub targets: Vec<Target>,
    pub init: IpallocInit,
    /// The mesh of the token. A new node joins no other.
    pub joins: Option<UniverseId>,
    pub warning: Option<String>,
}

/// Decides on the secret and the peers. Changes nothing. `has_lost_state` is true if the kernel has the
/// tunnel device of another peer.
pub fn plan(settings: &Settings, loaded: &Loaded, has_lost_state: bool) -> Result<TrustPlan> {
    let mut plan = TrustPlan {
        action: Action::UseConfigured,
        secret_file: settings.identity.secret_file.clone(),
        targets: targets(settings, loaded, Vec::new()),
        init: settings.ipam.init.clone(),
        joins: None,
        warning: None,
    };
    if settings.has_secret_source() || settings.kubernetes.kubernetes {
        let founds = universe(loaded).is_none() && founds_alone(settings);
        if founds {
            ensure!(!has_lost_state, STATE_LOST);
            ensure!(!settings.kubernetes.is_outside(), NO_CLUSTER);
        }
        return Ok(plan);
    }

    let file = SECRET.at(&settings.paths.data_dir);
    plan.action = decide(settings, loaded, &file, has_lost_state)?;
    plan.secret_file = Some(file.path().to_owned());
    match &plan.action {
        Action::Join(token) => {
            // An old token must not bring back an old secret, and the agent cannot tell which one is newer.
            if !takes_secret(&file, loaded) && !Secrets::from_file(file.path())?.overlaps(&token.secrets) {
                plan.warning = Some(other_secret_warning(file.path()));
            }
            plan.targets = targets(settings, loaded, targets_with_token(settings, loaded, token));
            plan.joins = Some(token.universe);
        }
        Action::Resume => plan.targets = loaded.targets.clone().unwrap_or_default(),
        Action::UseConfigured | Action::Found | Action::ConnectToGiven => {}
    }

    // A node that knows of other peers waits for addresses from them, so that it never founds a second mesh.
    let knows_peers = !plan.targets.is_empty() || !settings.mesh.peers.is_empty() || has_saved_peers(loaded);
    if knows_peers {
        plan.init = IpallocInit::Observer;
    }
    Ok(plan)
}

impl TrustPlan {
    pub const fn founds(&self) -> bool {
        matches!(self.action, Action::Found)
    }

    /// Returns the secrets in the file, or the password, or the public secret.
    pub fn secrets(&self, settings: &Settings) -> Result<Secrets> {
        match (&self.secret_file, settings.tunnels.password()) {
            (Some(path), _) => Ok(Secrets::from_file(path)?),
            (None, Some(password)) => Ok(Secrets::from_lines(password, "--password (or WEAVE_PASSWORD)")?),
            (None, None) => Ok(Secrets::public()),
        }
    }

    /// Fails if [`Self::secrets`] would fail after [`Self::save`].
    pub fn check_secrets(&self, settings: &Settings) -> Result<()> {
        if matches!(self.action, Action::Join(_) | Action::Found) {
            return Ok(());
        }
        self.secrets(settings).map(drop)
    }

    /// Saves what later starts need.
    pub fn save(&self, settings: &Settings, store: &Store, loaded: &Loaded) -> Result<()> {
        // A Node of Kubernetes is never outside its cluster, so the option does not create the mark there.
        let mark = OUTSIDE.at(&settings.paths.data_dir);
        if !settings.kubernetes.outside_cluster {
            mark.remove()?;
        } else if settings.kubernetes.is_outside() && !mark.exists() {
            mark.write("")?;
        }

        match &self.action {
            Action::Join(token) => save_token(settings, store, loaded, token)?,
            Action::Found => {
                // A stored list of targets, even an empty one, tells the next start that the secret belongs
                // to this store.
                store.commit(vec![StoreOp::Targets(Vec::new())])?;
                let secret = weave_links::random_secret();
                secret_copy::write(&SECRET.at(&settings.paths.data_dir), &secret)?;
            }
            Action::UseConfigured | Action::ConnectToGiven | Action::Resume => {}
        }
        Ok(())
    }
}

/// Returns the addresses to dial: the operator's and the `further` ones, or else those of the last run.
pub fn targets(settings: &Settings, loaded: &Loaded, further: Vec<Target>) -> Vec<Target> {
    let given = [settings.mesh.peers.concat(), further].concat();
    // In a cluster, the saved peers are used until the API server sends the Nodes.
    let resumes = settings.mesh.resume || (settings.kubernetes.kubernetes && given.is_empty());
    match &loaded.targets {
        Some(saved) if resumes => saved.clone(),
        Some(_) | None => given,
    }
}

/// Returns whether a token has made this machine one outside a cluster, at this start or an earlier one.
pub(crate) fn is_outside(own: &Settings, loaded: &Loaded) -> bool {
    let was_outside = OUTSIDE.at(&own.paths.data_dir).exists();
    let Some(token) = &own.identity.join else { return was_outside };
    // A missing or unreadable file shows no earlier mesh. `plan` reports a file that the start needs.
    let saved = Secrets::from_file(SECRET.at(&own.paths.data_dir).path());
    let is_same_mesh = universe(loaded).is_some() || saved.is_ok_and(|saved| saved.overlaps(&token.secrets));
    token.is_outside || (was_outside && is_same_mesh)
}

/// Applies the table above. Changes nothing.
fn decide(
    settings: &Settings,
    loaded: &Loaded,
    secret_file: &DataFile,
    has_lost_state: bool,
) -> Result<Action> {
    let has_saved_secret = secret_file.exists();
    let has_given_peers = !settings.mesh.peers.concat().is_empty();
    let token = settings.identity.join.as_ref();
    let knows_no_mesh = token.is_none() && !has_saved_secret && !has_given_peers && !has_saved_peers(loaded);
    if knows_no_mesh {
        ensure!(!has_lost_state, STATE_LOST);
        check_founding(settings, loaded)?;
        return Ok(Action::Found);
    }

    let universe = universe(loaded);
    if universe.is_none() {
        check_init(&settings.ipam.init)?;
    }
    if let Some(token) = token {
        ensure!(universe.is_none_or(|own| own == token.universe), OTHER_MESH);
        return Ok(Action::Join(token.clone()));
    }

    if !has_saved_secret {
        ensure!(universe.is_some(), NO_SECRET);
        bail!(
            "{} is missing: copy it from another node, or start with the command of `weave token` or `weave invite`, \
             or with the --secret-file, --password or --open-to-anyone of the last start",
            secret_file.path().display()
        );
    }
    if has_given_peers {
        return Ok(Action::ConnectToGiven);
    }
    ensure!(!is_store_new(loaded), NO_ADDRESS);
    Ok(Action::Resume)
}

/// Refuses to found a mesh if the settings show that the operator wants to join one.
fn check_founding(settings: &Settings, loaded: &Loaded) -> Result<()> {
    if universe(loaded).is_none() {
        ensure!(!matches!(settings.ipam.init, IpallocInit::Observer), NO_SECRET);
        check_init(&settings.ipam.init)?;
    }
    ensure!(!settings.kubernetes.is_outside(), NO_CLUSTER);

    // With `--locked`, the operator asks for a new mesh.
    let expects_token = settings.identity.has_empty_token && !settings.identity.locked;
    if expects_token && is_store_new(loaded) {
        bail!(EMPTY_TOKEN);
    }
    Ok(())
}

/// Returns whether no start has joined or founded a mesh with this store. Both store a list of targets.
fn is_store_new(loaded: &Loaded) -> bool {
    universe(loaded).is_none() && loaded.targets.is_none()
}

pub(crate) fn has_saved_peers(loaded: &Loaded) -> bool {
    loaded.targets.as_ref().is_some_and(|targets| !targets.is_empty()) || !loaded.peers.is_empty()
}

/// Returns true if a new node with these settings founds a mesh at once. In Kubernetes the API server
/// decides.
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

/// Refuses modes of the initial allocation that need a common secret on several nodes.
fn check_init(init: &IpallocInit) -> Result<()> {
    match init {
        IpallocInit::Consensus(None) | IpallocInit::Observer => Ok(()),
        IpallocInit::Consensus(Some(founders)) if founders.get() == 1 => Ok(()),
        IpallocInit::Consensus(_) | IpallocInit::Seed(_) => bail!("--ipalloc-init {init} {FOUNDS_TOGETHER}"),
    }
}

/// Returns the mesh that this node belongs to.
fn universe(loaded: &Loaded) -> Option<UniverseId> {
    let state = loaded.ipam.state.as_ref()?;
    Some(weave_ipam::universe_id(state.range, &state.universe_state()?.founding))
}

#[cfg(test)]
mod tests;
