//! Reads the folder of policies, and reads it again when a file changes.
//!
//! While any manifest has an error, the *last good* policies of the whole folder stay in force. They are
//! saved, so that this also holds after a restart. A node without last good policies attaches no containers
//! while the folder is missing or has an error.

mod filling;
mod reader;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use weave_reporting::holds::{Hold, Holds};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::{DataFile, FOLDER_POLICIES, json};

use self::filling::Filling;
use self::reader::{FolderReader, Reading};
use super::content::{FiledPolicies, FolderPolicies, Keep};
use super::summary::first_of;

/// The time between two *stamps*, which are hashes of the files' names and times. A change is read when two
/// stamps in a row are equal, so that files that are copied together apply together.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The most polls per call of `spawn_blocking`. That call causes more wake-ups than a poll, so polls share it.
const MAX_POLLS: u32 = 5;
/// How long the content must stay the same before an absent policy is removed. Editors and scripts remove a
/// file before they write the new one, or write it in several steps.
const REMOVAL_DELAY: Duration = Duration::from_secs(5);

/// The folder, and its last good policies.
pub struct Folder {
    path: PathBuf,
    saved_file: DataFile,
    /// Why that file could not be read, until the status shows it.
    read_error: Option<io::Error>,
    reader: FolderReader,
    filling: Filling,
    /// When the objects that the folder lacks are removed. `None` if that is done.
    removal_due: Option<Instant>,
    /// `None` until the whole folder has been read, in this run or an earlier one.
    in_force: Option<FiledPolicies>,
    /// Whether `saved_file` has `in_force`.
    is_saved: bool,
    /// Whether an earlier run may have had policies that are lost. A blank folder does not replace them.
    has_lost_policies: bool,
    policies: watch::Sender<Option<FolderPolicies>>,
}

/// Tells whether a [`Folder`] has ever had content.
pub struct FolderContent(pub(super) watch::Receiver<Option<FolderPolicies>>);

impl Folder {
    /// Reads the folder. The policies that the last run has saved stand in for what cannot be read.
    pub fn open(path: &Path, data_dir: &Path) -> Self {
        let saved_file = FOLDER_POLICIES.at(data_dir);
        let (saved, read_error) = match saved_file.read(json::<FiledPolicies>) {
            Ok(saved) => (saved, None),
            Err(error) => (None, Some(error)),
        };
        let mut folder = Self {
            path: path.to_owned(),
            saved_file,
            has_lost_policies: read_error.is_some(),
            read_error,
            reader: FolderReader::open(path),
            removal_due: Some(Instant::now() + REMOVAL_DELAY),
            filling: Filling::default(),
            policies: watch::Sender::default(),
            in_force: saved.filter(|saved| saved.is_emptied || !saved.objects.is_empty()),
            is_saved: false,
        };
        folder.apply_content();
        folder.policies.send_replace(folder.objects().cloned());
        folder
    }

    /// Notes that the kernel has rules whose policies are lost.
    pub(super) const fn on_unknown_rules(&mut self) {
        self.has_lost_policies = true;
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<FolderPolicies>> {
        self.policies.subscribe()
    }

    /// Returns a handle that says whether the folder has had policies or namespaces, and so is not blank.
    pub fn watch_content(&self) -> FolderContent {
        FolderContent(self.subscribe())
    }

    fn objects(&self) -> Option<&FolderPolicies> {
        self.in_force.as_ref().map(|in_force| &in_force.objects)
    }

    /// Saves and publishes the policies after each change, and reports the folder's errors. Runs until the
    /// agent stops.
    pub(super) async fn watch(
        mut self,
        mesh: watch::Receiver<Option<FolderPolicies>>,
        holds: &Holds,
        notes: &Notes,
    ) -> Result<()> {
        self.saved_file = self.saved_file.reporting_to(notes);
        if let Some(error) = self.read_error.take() {
            self.saved_file.handle_damage(&error);
        }
        loop {
            // Each change of `in_force` clears the flag. The policies apply even if they cannot be saved.
            if !self.is_saved
                && let Some(in_force) = &self.in_force
            {
                // The file shows a failure in the status, and the next pass retries.
                self.is_saved = self.saved_file.write_json_async(in_force).await.is_ok();
                self.publish();
            }

            self.report(&mesh, holds, notes);

            // The end of this task closes the channel, so that the thread does not delay a restart.
            let (_running, stopped) = mpsc::channel();
            self = spawn_blocking(move || {
                self.poll_while_unchanged(&stopped);
                self
            })
            .await?;
        }
    }

    fn publish(&self) {
        let Some(objects) = self.objects() else { return };
        if self.policies.borrow().as_ref() != Some(objects) {
            tracing::info!(policies = objects.policies.len(), "read changed network policies");
            self.policies.send_replace(Some(objects.clone()));
        }
    }

    /// Shows the problems of the folder, unless the policies of the `mesh` replace it.
    pub(super) fn report(
        &self,
        mesh: &watch::Receiver<Option<FolderPolicies>>,
        holds: &Holds,
        notes: &Notes,
    ) {
        let (hold_reason, warning) =
            if mesh.borrow().is_none() { (self.hold_reason(), self.warning()) } else { (None, None) };
        holds.set(Hold::PolicyFiles, hold_reason);
        notes.set(ProblemKind::PolicyFiles, warning);
    }

    /// Updates the policies in force if the folder has changed, or if a removal is due.
    fn poll(&mut self, now: Instant) {
        let is_removal_due = self.removal_due.is_some_and(|due| due <= now);
        match self.reader.poll(&self.path) {
            Reading::NewContent => self.removal_due = Some(now + REMOVAL_DELAY),
            Reading::SameContent => {}
            Reading::Untouched if is_removal_due => self.removal_due = None,
            Reading::Untouched | Reading::Changing => return,
        }
        self.apply_content();
    }

    /// Merges the last reading into the policies in force.
    fn apply_content(&mut self) {
        let content = self.reader.content().ok();
        let has_policies = content.is_some_and(|content| !content.found.objects.policies.is_empty());
        self.filling.update(&self.path, has_policies);
        // With an error, the last good policies stay.
        let Some(content) = content else { return };
        let may_get_files = self.removal_due.is_some() || self.filling.awaits_policies();
        let keep = if may_get_files { Keep::All } else { Keep::InGaps };
        let merged = match &self.in_force {
            Some(last) => content.merge(last, keep),
            None if content.shortfall().is_none() => content.found.clone(),
            None => return,
        };
        if self.in_force.as_ref() != Some(&merged) {
            self.in_force = Some(merged);
            self.is_saved = false;
        }
    }

    /// Polls up to [`MAX_POLLS`] times. Returns after a poll that may have changed the policies. Blocks.
    fn poll_while_unchanged(&mut self, stopped: &mpsc::Receiver<()>) {
        for _ in 0..MAX_POLLS {
            // A poll that first sees a change does not read it yet. So the policies can change only if a
            // reading or a removal was outstanding before the poll.
            let was_settled = self.reader.is_current() && self.removal_due.is_none();
            if stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            self.poll(Instant::now());
            if !was_settled {
                return;
            }
        }
    }

    /// Returns why the node attaches no containers. `None` if it has policies, or if the folder has always been blank: an
    /// operator may write the first policy later. [`super::PeerPolicies`] decides that case.
    pub fn hold_reason(&self) -> Option<String> {
        if self.in_force.is_some() {
            return None;
        }
        let cause = match self.reader.content() {
            Ok(content) if content.is_blank() && !self.has_lost_policies => return None,
            Ok(content) => content.shortfall(),
            Err(error) => first_of(&error.messages()),
        };
        Some(format!(
            "no container can start until the network policies of --policy-dir are read: {}; put correct policies there, or \
             replace that option with --no-policies (or WEAVE_NO_POLICIES=true)",
            cause.unwrap_or_default()
        ))
    }

    fn warning(&self) -> Option<String> {
        let in_force = self.in_force.as_ref()?;
        let of_content = match self.reader.content() {
            Ok(_) if self.filling.awaits_policies() && !in_force.objects.policies.is_empty() => {
                Some(format!(
                    "the folder {} of --policy-dir has no policy, so the last good network policies stay in force: copy your \
                     policies into it, or replace that option with --no-policies (or WEAVE_NO_POLICIES=true)",
                    self.path.display()
                ))
            }
            Ok(content) => content.warning(in_force),
            Err(error) => first_of(&error.messages()).map(|errors| {
                format!(
                    "--policy-dir has an error, so the last good network policies stay in force: {errors}"
                )
            }),
        };
        let unwatched = self.reader.writers().error.as_ref().map(|error| {
            format!("cannot watch --policy-dir, so a half-written file may apply: {error}; raise the limits in /proc/sys/fs/inotify")
        });
        first_of(&Vec::from_iter(of_content.into_iter().chain(unwatched)))
    }
}

#[cfg(test)]
mod tests;
