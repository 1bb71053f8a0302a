//! Publishes the settings of the running agent, and their warnings. Saves the values that the next start
//! expects.
//!
//! The *expected values* are options of earlier starts that protect the node, such as `--encrypt`. A start that
//! lacks one of them gets a warning, because the operator may have forgotten it.

use std::collections::BTreeSet;

use tokio::sync::watch;
use weave_paths::{Method, Path as PeerPath};
use weave_proto::peer::Features;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::Mtu;
use weave_settings::advice::Deployment;
use weave_settings::resolve::Resolved;
use weave_settings::table::{ENCRYPT, MTU, POLICY_DIR, TCP_PORT};
use weave_settings::warnings::{ExpectedValue, ExpectedValues};
use weave_state_files::data_dir::{DataFile, EXPECTED_OPTIONS, FOLDER_POLICIES, json};
use weave_store::Loaded;

/// The settings of the running agent. Their values stay until it restarts, but the member list can change
/// where each value comes from.
pub struct PublishedSettings {
    current: watch::Sender<Resolved>,
    file: DataFile,
    /// The content of the file. `None` if it is missing or damaged.
    saved: Option<ExpectedValues>,
    read_error: Option<String>,
    expected: ExpectedValues,
    last_warnings: Vec<String>,
    /// Whether the agent has started, and listens on its `--tcp-port`.
    is_tcp_port_confirmed: bool,
}

impl PublishedSettings {
    /// Reads the expected values. Changes nothing.
    pub fn open(resolved: &Resolved, loaded: &Loaded) -> Self {
        let settings = &resolved.settings;
        let file = EXPECTED_OPTIONS.at(&settings.paths.data_dir);
        let (saved, read_error) = match file.read(json::<ExpectedValues>) {
            Ok(saved) => (saved, None),
            Err(error) => {
                (None, Some(format!("{error}; check that this start lacks none, and restart the agent")))
            }
        };

        let mut expected = saved.clone().unwrap_or_default();
        if settings.kubernetes.kubernetes {
            // The policies of a cluster come from its API server.
            expected.remove(POLICY_DIR.name);
        } else {
            if saved.is_none() && settings.tunnels.allows(Method::FastDp) && was_encrypted(loaded) {
                expected.insert(ENCRYPT.name.to_owned(), ExpectedValue::ProbablyOn);
            }
            if FOLDER_POLICIES.at(&settings.paths.data_dir).exists() {
                // An agent of 0.2.0 has saved its policies, but not the name of their folder.
                expected.entry(POLICY_DIR.name.to_owned()).or_insert(ExpectedValue::UnknownFolder);
            }
        }

        let current = watch::Sender::new(resolved.clone());
        Self {
            current,
            file,
            saved,
            read_error,
            expected,
            last_warnings: Vec::new(),
            is_tcp_port_confirmed: false,
        }
    }

    pub(super) fn current(&self) -> Resolved {
        self.current.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Resolved> {
        self.current.subscribe()
    }

    /// Returns whether this node has encrypted, and the operator has not switched that off. A value that was
    /// only guessed from the saved paths does not count.
    pub fn expects_encryption(&self) -> bool {
        self.expected.get(ENCRYPT.name).is_some_and(|value| *value != ExpectedValue::ProbablyOn)
    }

    /// Updates the expected values in memory, and returns the warnings about these settings. Changes no file.
    pub fn update(&mut self, resolved: &Resolved) -> Vec<String> {
        let mut warnings = resolved.settings.notes.clone();
        warnings.extend(self.read_error.clone());

        warnings.extend(self.update_expected(resolved));
        warnings.extend(resolved.ignored_options());
        if resolved.settings.network.mtu.0.is_some_and(|mtu| mtu.get() > Mtu::MAX_JUMBO) {
            let remedy = MTU.advice(&Mtu::MAX_JUMBO.to_string(), resolved.settings.is_locked);
            warnings.push(format!("--mtu is too large for jumbo frames: {remedy}"));
        }
        warnings
    }

    /// Makes these settings the expected ones. Returns a warning for each expected value that they lack.
    fn update_expected(&mut self, resolved: &Resolved) -> Vec<String> {
        // A new port is expected only after `confirm_tcp_port`.
        let tries_port = resolved.settings.network.tcp_port.is_some() && !self.is_tcp_port_confirmed;
        let on_trial = if tries_port { Some(&TCP_PORT) } else { None };
        resolved.track_losses_on_trial(&mut self.expected, on_trial, Deployment::of_this_node())
    }

    /// Lets later starts expect the `--tcp-port`. A port that has never worked is no loss.
    pub fn confirm_tcp_port(&mut self, resolved: &Resolved, notes: &Notes) {
        self.is_tcp_port_confirmed = true;
        self.publish(resolved, notes);
    }

    /// Returns whether the file has the expected values. Otherwise, [`Self::publish`] tries to write it.
    pub(super) fn is_saved(&self) -> bool {
        self.saved.as_ref() == Some(&self.expected)
    }

    /// Publishes the settings and their warnings, and saves the expected values if they have changed.
    pub fn publish(&mut self, resolved: &Resolved, notes: &Notes) {
        let mut warnings = self.update(resolved);
        if !self.is_saved() {
            match self.file.write_json(&self.expected) {
                Ok(_) => self.saved = Some(self.expected.clone()),
                Err(error) => warnings.push(format!(
                    "the next start cannot warn of forgotten options: {error}; free or repair the disk"
                )),
            }
        }

        // The command line has logged its own notes.
        for warning in warnings.iter().filter(|warning| !resolved.settings.notes.contains(warning)) {
            if !self.last_warnings.contains(warning) {
                tracing::warn!("{warning}");
            }
        }

        let text = if warnings.is_empty() { None } else { Some(warnings.join("\n")) };
        notes.show(ProblemKind::Options, text);
        self.last_warnings = warnings;
        self.current.send_replace(resolved.clone());
    }
}

/// Returns whether the last run encrypted its packets to all peers that have VXLAN. An agent of 0.2.0 saves
/// no options, so this is the only sign of its `--encrypt`.
fn was_encrypted(loaded: &Loaded) -> bool {
    let has_vxlan =
        |features: Features| features.has(Features::FASTDP) && !features.has(Features::BEHIND_NAT);
    let peers: BTreeSet<_> =
        loaded.peers.iter().filter(|peer| has_vxlan(peer.features)).map(|peer| peer.name).collect();
    let to_peers = loaded.paths.iter().filter(|saved| peers.contains(&saved.peer));
    let paths: Vec<_> = to_peers.filter_map(|saved| saved.path).collect();
    !paths.is_empty() && paths.into_iter().all(PeerPath::is_encrypted)
}
