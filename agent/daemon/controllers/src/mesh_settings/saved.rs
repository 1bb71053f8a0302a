//! Reads the values that the last start has saved, such as `encrypt=true`.

use std::collections::BTreeSet;
use std::io;

use weave_paths::{Method, Path as PeerPath};
use weave_proto::peer::Features;
use weave_settings::Settings;
use weave_settings::table::{ENCRYPT, POLICY_DIR, Values};
use weave_state_files::data_dir::{EXPECTED_OPTIONS, FOLDER_POLICIES, json};
use weave_store::Loaded;

/// What 0.3.0 to 0.6.0 have stored for `encrypt` and `policy-dir` if they only found traces of these options.
const PROBABLY_ON: &str = "guessed";
const UNKNOWN_FOLDER: &str = "FOLDER";

/// Returns the content of the file. `None` if it is missing.
pub(super) fn read(own: &Settings) -> io::Result<Option<Values>> {
    EXPECTED_OPTIONS.at(&own.paths.data_dir).read(json)
}

/// Returns the saved values. If their file is missing or damaged, the traces of the last run stand in for it.
pub(super) fn values(own: &Settings, loaded: &Loaded) -> Values {
    // `PublishedSettings` reports a damaged file.
    let mut values = read(own).ok().flatten().unwrap_or_else(|| traces(own, loaded));
    if values.get(ENCRYPT.name).is_some_and(|value| value == PROBABLY_ON) {
        values.remove(ENCRYPT.name);
        // A guess must not contradict an option, because the agent would refuse to start.
        if own.tunnels.allows_user_space() && !own.identity.open_to_anyone {
            values.insert(ENCRYPT.name.to_owned(), true.to_string());
        }
    }
    if let Some(folder) = values.get_mut(POLICY_DIR.name).filter(|folder| *folder == UNKNOWN_FOLDER) {
        // No such folder exists. So the saved policies stay in force, and the status asks for the files.
        *folder = own.paths.data_dir.join("policies").display().to_string();
    }
    values
}

fn traces(own: &Settings, loaded: &Loaded) -> Values {
    let mut values = Values::new();
    if own.tunnels.allows(Method::FastDp) && was_encrypted(loaded) {
        values.insert(ENCRYPT.name.to_owned(), PROBABLY_ON.to_owned());
    }
    // The same file has the policies of a member list.
    if loaded.members.policies.is_none() && FOLDER_POLICIES.at(&own.paths.data_dir).exists() {
        values.insert(POLICY_DIR.name.to_owned(), UNKNOWN_FOLDER.to_owned());
    }
    values
}

/// Returns whether the last run encrypted its packets to all peers that have VXLAN.
fn was_encrypted(loaded: &Loaded) -> bool {
    let has_vxlan =
        |features: Features| features.has(Features::FASTDP) && !features.has(Features::BEHIND_NAT);
    let peers: BTreeSet<_> =
        loaded.peers.iter().filter(|peer| has_vxlan(peer.features)).map(|peer| peer.name).collect();
    let to_peers = loaded.paths.iter().filter(|saved| peers.contains(&saved.peer));
    let paths: Vec<_> = to_peers.filter_map(|saved| saved.path).collect();
    !paths.is_empty() && paths.into_iter().all(PeerPath::is_encrypted)
}
