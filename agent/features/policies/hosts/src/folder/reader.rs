//! Reads the folder of policies again after its files have changed, as soon as they stay the same.
//!
//! A change shows in the [`Stamp`], a hash of the files' names, sizes and times.

use std::path::Path;

use crate::content::{Content, ContentError};
use crate::stamp::{Stamp, StampError, stamp};
use crate::writers::Writers;

/// The result of one poll.
pub(super) enum Reading {
    /// No file has changed since the last reading.
    Untouched,
    /// A file has changed since the last poll. A later poll reads the folder.
    Changing,
    /// The folder was read again, with the same result.
    SameContent,
    NewContent,
}

#[derive(PartialEq, Eq)]
enum StampState {
    Changed,
    Unchanged,
}

/// The last reading of the folder.
pub(super) struct FolderReader {
    writers: Writers,
    last_stamp: Result<Stamp, StampError>,
    content: Result<Content, ContentError>,
    /// Whether `content` belongs to `last_stamp`.
    is_current: bool,
}

impl FolderReader {
    pub(super) fn open(path: &Path) -> Self {
        let mut writers = Writers::default();
        let last_stamp = stamp(path, &mut writers);
        let content = read(path, &last_stamp);
        Self { writers, last_stamp, content, is_current: true }
    }

    /// Returns the content at the last reading, or the folder's errors for the operator.
    pub(super) const fn content(&self) -> Result<&Content, &ContentError> {
        self.content.as_ref()
    }

    /// Returns whether no change was seen since the last reading.
    pub(super) const fn is_current(&self) -> bool {
        self.is_current
    }

    pub(super) const fn writers(&self) -> &Writers {
        &self.writers
    }

    /// Reads the folder if it has changed earlier, and has stayed the same since the last poll.
    pub(super) fn poll(&mut self, path: &Path) -> Reading {
        let before_reading = self.renew_stamp(path);
        if before_reading == StampState::Changed {
            return Reading::Changing;
        }
        if self.is_current {
            return Reading::Untouched;
        }

        let content = read(path, &self.last_stamp);
        // A file may have changed while the folder was read.
        let after_reading = self.renew_stamp(path);
        if after_reading == StampState::Changed {
            return Reading::Changing;
        }
        let reading = if content == self.content { Reading::SameContent } else { Reading::NewContent };
        self.content = content;
        self.is_current = true;
        reading
    }

    /// Takes a new stamp, and compares it with the last one.
    fn renew_stamp(&mut self, path: &Path) -> StampState {
        let stamp = stamp(path, &mut self.writers);
        if stamp == self.last_stamp {
            return StampState::Unchanged;
        }
        self.last_stamp = stamp;
        self.is_current = false;
        StampState::Changed
    }
}

fn read(path: &Path, stamp: &Result<Stamp, StampError>) -> Result<Content, ContentError> {
    match stamp {
        Ok(stamp) => Content::read(path, &stamp.being_written),
        Err(error) => Err(ContentError::Refused(error.clone())),
    }
}
