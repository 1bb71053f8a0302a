//! Publishes the settings of the running agent, and their warnings. Saves the values that the next start keeps.

use tokio::sync::watch;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::Mtu;
use weave_settings::advice::Deployment;
use weave_settings::resolve::Resolved;
use weave_settings::table::{MTU, TCP_PORT, Values};
use weave_state_files::data_dir::{DataFile, EXPECTED_OPTIONS};

use super::saved;

/// The settings of the running agent. Their values stay until it restarts, but the member list can change
/// where each value comes from.
pub struct PublishedSettings {
    current: watch::Sender<Resolved>,
    file: DataFile,
    /// The content of the file. `None` if it is missing or damaged.
    saved: Option<Values>,
    read_error: Option<String>,
    /// What the file must have.
    kept: Values,
    last_warnings: Vec<String>,
    /// Whether the agent has started, and listens on its `--tcp-port`.
    is_tcp_port_confirmed: bool,
}

impl PublishedSettings {
    /// Changes nothing.
    pub fn open(resolved: &Resolved) -> Self {
        let (saved, read_error) = match saved::read(&resolved.settings) {
            Ok(saved) => (saved, None),
            Err(error) => {
                (None, Some(format!("{error}; check that this start lacks none, and restart the agent")))
            }
        };
        Self {
            current: watch::Sender::new(resolved.clone()),
            file: EXPECTED_OPTIONS.at(&resolved.settings.paths.data_dir),
            kept: saved.clone().unwrap_or_default(),
            saved,
            read_error,
            last_warnings: Vec::new(),
            is_tcp_port_confirmed: false,
        }
    }

    /// Logs the values that apply only because an earlier start had them.
    pub fn log_saved_values(&self) {
        for line in self.current.borrow().describe_saved(Deployment::of_this_node()) {
            tracing::info!("{line}");
        }
    }

    pub(super) fn current(&self) -> Resolved {
        self.current.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Resolved> {
        self.current.subscribe()
    }

    /// Returns the values that the next start keeps.
    pub(super) const fn kept(&self) -> &Values {
        &self.kept
    }

    /// Returns the warnings about these settings.
    pub fn warnings(&self, resolved: &Resolved) -> Vec<String> {
        let mut warnings = resolved.settings.notes.clone();
        warnings.extend(self.read_error.clone());
        warnings.extend(resolved.ignored_options());
        if resolved.settings.network.mtu.0.is_some_and(|mtu| mtu.get() > Mtu::MAX_JUMBO) {
            let remedy = MTU.advice(&Mtu::MAX_JUMBO.to_string(), resolved.settings.is_locked);
            warnings.push(format!("--mtu is too large for jumbo frames: {remedy}"));
        }
        warnings
    }

    fn update_kept(&mut self, resolved: &Resolved) {
        let mut kept = resolved.values_to_save();
        if !self.is_tcp_port_confirmed && kept.remove(TCP_PORT.name).is_some() {
            kept.extend(self.kept.remove_entry(TCP_PORT.name));
        }
        self.kept = kept;
    }

    /// Lets later starts keep the `--tcp-port`. They forget a port that has never worked.
    pub fn confirm_tcp_port(&mut self, resolved: &Resolved, notes: &Notes) {
        self.is_tcp_port_confirmed = true;
        self.publish(resolved, notes);
    }

    /// Returns whether the file has the values to keep. Otherwise, [`Self::publish`] tries to write it.
    pub(super) fn is_saved(&self) -> bool {
        self.saved.as_ref() == Some(&self.kept)
    }

    /// Publishes the settings and their warnings, and saves the values to keep if they have changed.
    pub fn publish(&mut self, resolved: &Resolved, notes: &Notes) {
        self.update_kept(resolved);
        let mut warnings = self.warnings(resolved);
        if !self.is_saved() {
            match self.file.write_json(&self.kept) {
                Ok(_) => self.saved = Some(self.kept.clone()),
                Err(error) => warnings.push(format!(
                    "the next start would not keep forgotten options: {error}; free or repair the disk"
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
