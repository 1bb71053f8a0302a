//! Predicts whether a join token gives the agent `--second-names`.
//!
//! With that option, the agent uses a second set of device names and ports, so that it can run next to Weave
//! Net. Commands that work without an agent must look for the same names.

use std::path::Path;

use weave_links::JoinToken;

use crate::sources::TOKEN;
use crate::table::{SECOND_NAMES, Values};
use crate::token_options;

/// Returns whether the token in this process's environment has the option, or else the token of an earlier
/// start.
pub fn are_inherited(data_dir: &Path) -> bool {
    let Some(values) = token_values(data_dir) else { return false };
    let Some(switch) = values.get(SECOND_NAMES.name) else { return false };
    switch.parse::<bool>() == Ok(true)
}

/// Returns the settings of the token that the agent would use.
///
/// An invalid token and an unreadable file count as missing. Commands must work for users who cannot read the
/// data directory, and the agent reports these errors when it starts.
fn token_values(data_dir: &Path) -> Option<Values> {
    match token_in_environment() {
        Some(token) => token_options::parse(&token.options).ok(),
        None => token_options::load(data_dir).ok()?,
    }
}

fn token_in_environment() -> Option<JoinToken> {
    std::env::var_os(TOKEN)?.to_str()?.parse().ok()
}
