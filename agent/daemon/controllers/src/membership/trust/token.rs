//! Decides what a node takes from its token. A token is for joining, but often stays in a unit's settings
//! afterwards.
//!
//! So the node remembers the tokens that it has used. Such a token only replaces files that are lost, and
//! never undoes `weave connect`, `weave forget` or a later token.

use std::collections::BTreeSet;

use anyhow::Result;
use weave_links::JoinToken;
use weave_settings::table::Values;
use weave_settings::{Settings, Target, token_options};
use weave_state_files::data_dir::{DataFile, MESH_OPTIONS, SECRET, USED_TOKENS, json};
use weave_store::{Loaded, Store, StoreOp};

use super::universe;
use crate::membership::secret_copy;

#[derive(PartialEq)]
enum TokenUse {
    /// The node is in no mesh yet, or has never had this token.
    New,
    Used,
    /// The node has joined with a release that remembers no tokens.
    Unknown,
}

/// Returns the fingerprints of the used tokens. An unreadable file counts as missing, because
/// [`TokenUse::Unknown`] only adds targets, and [`save_token`] writes the file again.
fn used_tokens(settings: &Settings) -> Option<BTreeSet<String>> {
    USED_TOKENS.at(&settings.paths.data_dir).read(json).unwrap_or_else(|error| {
        tracing::debug!(%error, "ignoring the list of used tokens");
        None
    })
}

/// The file with the options of an earlier token.
enum SavedOptions {
    Missing,
    Unreadable,
    Present(Values),
}

impl SavedOptions {
    fn read(settings: &Settings) -> Self {
        match token_options::load(&settings.paths.data_dir) {
            Ok(Some(values)) => Self::Present(values),
            Ok(None) => Self::Missing,
            Err(error) => {
                tracing::debug!(%error, "replacing the saved options with those of the token");
                Self::Unreadable
            }
        }
    }

    fn differ_from(&self, wanted: &Values) -> bool {
        match self {
            Self::Missing => !wanted.is_empty(),
            Self::Unreadable => true,
            Self::Present(values) => values != wanted,
        }
    }
}

fn use_of(settings: &Settings, loaded: &Loaded, token: &JoinToken) -> TokenUse {
    if universe(loaded).is_none() || loaded.targets.is_none() {
        return TokenUse::New;
    }
    match used_tokens(settings) {
        Some(used) if used.contains(&token.fingerprint()) => TokenUse::Used,
        Some(_) => TokenUse::New,
        None => TokenUse::Unknown,
    }
}

/// Returns the token of this start if its options replace the saved ones.
pub(crate) fn token_with_options<'a>(settings: &'a Settings, loaded: &Loaded) -> Option<&'a JoinToken> {
    let token = settings.identity.join.as_ref()?;
    let has_saved = matches!(SavedOptions::read(settings), SavedOptions::Present(_));
    if has_saved && use_of(settings, loaded, token) == TokenUse::Used {
        return None;
    }
    Some(token)
}

/// Returns the targets that the store has after a start with a token.
pub(super) fn targets_with_token(settings: &Settings, loaded: &Loaded, token: &JoinToken) -> Vec<Target> {
    let saved = loaded.targets.clone().unwrap_or_default();
    match use_of(settings, loaded, token) {
        TokenUse::New => token.peers.clone(),
        TokenUse::Used => saved,
        TokenUse::Unknown => {
            let missing = token.peers.iter().filter(|peer| !saved.contains(peer));
            saved.iter().chain(missing).cloned().collect()
        }
    }
}

/// Returns whether the secret of a token replaces the content of the file.
pub(super) fn takes_secret(file: &DataFile, loaded: &Loaded) -> bool {
    universe(loaded).is_none() || !file.exists()
}

/// Saves what the node takes from a token. It writes only changes, so that a member can start on a full disk.
pub(super) fn save_token(
    settings: &Settings,
    store: &Store,
    loaded: &Loaded,
    token: &JoinToken,
) -> Result<()> {
    let data_dir = &settings.paths.data_dir;
    if token_with_options(settings, loaded).is_some()
        && SavedOptions::read(settings).differ_from(&token_options::parse(&token.options)?)
    {
        MESH_OPTIONS.at(data_dir).write(format!("{}\n", token.options))?;
    }

    let targets = targets_with_token(settings, loaded, token);
    if token.peers.iter().any(|peer| !targets.contains(peer)) {
        tracing::info!(
            "this node has used its token before, so it keeps its saved targets; `weave connect` changes them"
        );
    }
    if loaded.targets.as_ref() != Some(&targets) {
        store.commit(vec![StoreOp::Targets(targets)])?;
    }

    // The secret follows the options and the targets. After a crash, a node with only the secret could not
    // find its mesh, or would not encrypt.
    let file = SECRET.at(data_dir);
    if takes_secret(&file, loaded) {
        secret_copy::write(&file, &token.secrets.to_lines())?;
    }

    remember_token(settings, token);
    Ok(())
}

/// Adds a token to the used ones. A failed write does not fail the start, and the next start tries again.
fn remember_token(settings: &Settings, token: &JoinToken) {
    let mut used = used_tokens(settings).unwrap_or_default();
    let is_new = used.insert(token.fingerprint());
    if !is_new {
        return;
    }
    if let Err(error) = USED_TOKENS.at(&settings.paths.data_dir).write_json(&used) {
        tracing::warn!(%error, "cannot record the token as used");
    }
}
