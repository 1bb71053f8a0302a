//! Decides what a node takes from its token. A token is for joining, but often stays in a unit's settings
//! afterwards.
//!
//! So the node remembers the tokens that it has used. Such a token only replaces files that are lost, and
//! never undoes `weave connect`, `weave forget` or a later token.

use std::collections::BTreeSet;

use anyhow::Result;
use weave_peer::JoinToken;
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
    USED_TOKENS.at(&settings.paths.data_dir).read(json).ok().flatten()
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
    let has_saved = matches!(token_options::load(&settings.paths.data_dir), Ok(Some(_)));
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
    let saved_options = token_options::load(data_dir).ok().map(Option::unwrap_or_default);
    if token_with_options(settings, loaded).is_some()
        && saved_options != token_options::parse(&token.options).ok()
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

    // After a crash in between, a node with only the secret could not find its mesh, or would not encrypt.
    let file = SECRET.at(data_dir);
    if takes_secret(&file, loaded) {
        secret_copy::write(&file, &token.secrets.to_lines())?;
    }

    let mut used = used_tokens(settings).unwrap_or_default();
    if used.insert(token.fingerprint()) {
        // The next start tries again, and the status names a disk that cannot be written.
        drop(USED_TOKENS.at(data_dir).write_json(&used));
    }
    Ok(())
}
