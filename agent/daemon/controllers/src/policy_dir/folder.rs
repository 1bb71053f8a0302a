//! Reads the folder of policies, and reads it again when a file changes.
//!
//! While any manifest has an error, the *last good* policies of the whole folder stay in force. They are
//! saved, so that this also holds after a restart.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::{DataFile, FOLDER_POLICIES, json};

use super::content::{Content, FiledPolicies, FolderPolicies};
use super::stamp::{Stamp, StampError, stamp};
use super::summary::first_of;
use super::writers::Writers;

/// The time between two stamps. A change is read when two stamps in a row are equal, so that files that are
/// copied together apply together.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The most stamps in a row on the blocking thread. Each change of threads causes more wake-ups than a stamp.
const MAX_POLLS: u32 = 5;
/// How long the content must stay the same before an absent policy is removed. Editors and scripts remove a
/// file before they write the new one, or write it in several steps.
const REMOVAL_DELAY: Duration = Duration::from_secs(5);

/// Identifies a folder.
#[derive(PartialEq, Eq)]
struct FolderId {
    device: u64,
    inode: u64,
    /// A new folder can get the inode of a deleted one.
    created: Option<SystemTime>,
}

impl FolderId {
    fn read(path: &Path) -> Option<Self> {
        let metadata = path.metadata().ok()?;
        Some(Self { device: metadata.dev(), inode: metadata.ino(), created: metadata.created().ok() })
    }
}

#[derive(PartialEq, Eq)]
enum StampState {
    Changed,
    Unchanged,
}

/// The folder, and its last good policies.
pub struct Folder {
    path: PathBuf,
    saved_file: DataFile,
    /// Why that file could not be read, until the status shows it.
    read_error: Option<io::Error>,
    writers: Writers,
    last_stamp: Result<Stamp, StampError>,
    /// Whether `content` belongs to `last_stamp`.
    is_read: bool,
    content: Result<Content, Vec<String>>,
    /// When the objects that `content` lacks are removed. `None` if that is done.
    removal_due: Option<Instant>,
    in_force: FiledPolicies,
    /// The last folder at `path` in which this run has seen a file.
    last_filled: Option<FolderId>,
    /// Whether the folder is empty and another one than `last_filled`, such as a mount point. Its files are
    /// still to come.
    awaits_files: bool,
    is_saved: bool,
    policies: watch::Sender<FolderPolicies>,
}

impl Folder {
    /// Reads the folder. The policies that the last run has saved stand in for what cannot be read.
    ///
    /// # Errors
    /// Returns the folder's errors if there are no saved policies. A missing folder is no error if the node
    /// never had policies.
    pub fn open(path: &Path, data_dir: &Path) -> Result<Self> {
        let saved_file = FOLDER_POLICIES.at(data_dir);
        let mut writers = Writers::default();
        let last_stamp = stamp(path, &mut writers);
        let content = read(path, &last_stamp);

        let (saved, read_error) = match saved_file.read(json::<FiledPolicies>) {
            Ok(saved) => (saved, None),
            Err(error) => (None, Some(error)),
        };
        if saved.is_none() {
            let is_first_start = read_error.is_none();
            let errors =
                content.as_ref().map_or_else(Vec::clone, |content| content.unreadable(is_first_start));
            ensure!(
                errors.is_empty(),
                "cannot read the network policies of --policy-dir: {}",
                errors.join("\n")
            );
        }

        let saved = saved.unwrap_or_default();
        let in_force = match &content {
            Ok(content) => content.merge(&saved, true),
            Err(_) => saved,
        };
        let mut folder = Self {
            path: path.to_owned(),
            saved_file,
            read_error,
            writers,
            last_stamp,
            is_read: true,
            content,
            removal_due: Some(Instant::now() + REMOVAL_DELAY),
            policies: watch::Sender::new(in_force.objects.clone()),
            in_force,
            last_filled: None,
            awaits_files: false,
            is_saved: false,
        };
        folder.check_for_files();
        Ok(folder)
    }

    fn check_for_files(&mut self) {
        let id = FolderId::read(&self.path);
        let is_empty = is_empty(&self.path);
        self.awaits_files = is_empty && id != self.last_filled;
        if !is_empty {
            self.last_filled = id;
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<FolderPolicies> {
        self.policies.subscribe()
    }

    /// Saves and publishes the policies after each change, and reports the folder's errors. Runs until the
    /// agent stops.
    pub(super) async fn watch(
        mut self,
        mesh: watch::Receiver<Option<FolderPolicies>>,
        notes: &Notes,
    ) -> Result<()> {
        self.saved_file = self.saved_file.reporting_to(notes);
        if let Some(error) = self.read_error.take() {
            self.saved_file.handle_damage(&error);
        }
        loop {
            if !self.is_saved {
                self.is_saved = self.saved_file.write_json_async(&self.in_force).await.is_ok();
                let objects = &self.in_force.objects;
                if *objects != *self.policies.borrow() {
                    tracing::info!(policies = objects.policies.len(), "read changed network policies");
                    self.policies.send_replace(objects.clone());
                }
            }

            // While the mesh has policies, another warning advises removing the option.
            let warning = if mesh.borrow().is_none() { self.warning() } else { None };
            notes.set(ProblemKind::PolicyFiles, warning);

            // The end of this task closes the channel, so that the thread does not delay a restart.
            let (_running, stopped) = mpsc::channel();
            self = spawn_blocking(move || {
                self.poll_while_unchanged(&stopped);
                self
            })
            .await?;
        }
    }

    /// Updates the policies in force if the folder has changed, or if a removal is due.
    fn poll(&mut self, now: Instant) {
        if self.renew_stamp() == StampState::Changed {
            return;
        }

        if !self.is_read {
            let content = read(&self.path, &self.last_stamp);
            // A file has changed while the folder was read.
            if self.renew_stamp() == StampState::Changed {
                return;
            }
            if content != self.content {
                self.removal_due = Some(now + REMOVAL_DELAY);
            }
            self.content = content;
            self.is_read = true;
        } else if self.removal_due.is_some_and(|due| due <= now) {
            self.removal_due = None;
        } else {
            return;
        }
        self.apply_content();
    }

    /// Merges the last reading into the policies in force.
    fn apply_content(&mut self) {
        self.check_for_files();
        if let Ok(content) = &self.content {
            let merged = content.merge(&self.in_force, self.removal_due.is_some() || self.awaits_files);
            self.is_saved &= merged == self.in_force;
            self.in_force = merged;
        }
    }

    fn poll_while_unchanged(&mut self, stopped: &mpsc::Receiver<()>) {
        for _ in 0..MAX_POLLS {
            let was_settled = self.is_read && self.removal_due.is_none();
            if stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            self.poll(Instant::now());
            if !was_settled {
                return;
            }
        }
    }

    /// Takes a new stamp, and compares it with the last one.
    fn renew_stamp(&mut self) -> StampState {
        let stamp = stamp(&self.path, &mut self.writers);
        if stamp == self.last_stamp {
            return StampState::Unchanged;
        }
        self.last_stamp = stamp;
        self.is_read = false;
        StampState::Changed
    }

    fn warning(&self) -> Option<String> {
        let of_content = match &self.content {
            Ok(_) if self.awaits_files && !self.in_force.objects.policies.is_empty() => Some(format!(
                "the folder {} of --policy-dir is empty, so the last good network policies stay in force: copy your policies \
                 into it, or replace that option with --no-policies (or WEAVE_NO_POLICIES=true)",
                self.path.display()
            )),
            Ok(content) => content.warning(&self.in_force),
            Err(errors) => first_of(errors).map(|errors| {
                format!(
                    "--policy-dir has an error, so the last good network policies stay in force: {errors}"
                )
            }),
        };
        let unwatched = self.writers.error.as_ref().map(|error| {
            format!("cannot watch --policy-dir, so a half-written file may apply: {error}; raise the limits in /proc/sys/fs/inotify")
        });
        first_of(&Vec::from_iter(of_content.into_iter().chain(unwatched)))
    }
}

fn read(path: &Path, stamp: &Result<Stamp, StampError>) -> Result<Content, Vec<String>> {
    match stamp {
        Ok(stamp) => Content::read(path, &stamp.being_written),
        Err(error) => Err(vec![error.to_string()]),
    }
}

/// Returns whether a folder has none of the operator's files. A new volume has `lost+found`, and a clone
/// begins with `.git`.
fn is_empty(folder: &Path) -> bool {
    let Ok(entries) = folder.read_dir() else { return false };
    let mut names = entries.flatten().map(|entry| entry.file_name());
    names.all(|name| name.as_encoded_bytes().starts_with(b".") || name == "lost+found")
}

#[cfg(test)]
mod tests;
