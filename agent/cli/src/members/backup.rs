//! `weave admin backup`: saves the admin key and the admin node's state in a file. Also reads such files.
//!
//! A backup has three lines: the key, the state as a JSON object, and a checksum.

use std::io;
use std::path::Path;

use weave_os::text::{self, trim};
use weave_proto::local::members::{MembersAnswer, MembersRequest, SecretText};
use weave_store::backup::MAX_BACKUP_MIB;

use super::outcome::Outcome;
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

/// Only the owner may read a backup, because it has the private admin key.
const BACKUP_MODE: u32 = 0o600;

/// What is at the path to which a backup is to be written.
enum Existing {
    Nothing,
    SameBackup,
    /// Another backup of the same admin key.
    EarlierBackup,
    OtherFile,
}

/// Returns the text of a backup, without what an editor may have added. `-` is standard input.
pub(super) fn read(file: &Path) -> CommandResult<String> {
    let content = if is_standard_stream(file) {
        text::read_bytes(io::stdin(), MAX_BACKUP_MIB).and_then(text::decode)
    } else {
        text::read_file(file, MAX_BACKUP_MIB)
    };
    // The error leaves out the argument, which may be the key itself instead of its file.
    let content =
        content.map_err(|error| CommandError::failed(format!("cannot read the backup file: {error}")))?;
    Ok(trim(&content).replace("\r\n", "\n"))
}

/// Requests a backup from the agent, and writes it to `file`. `-` is standard output.
pub(super) fn save(agent: &AgentClient, file: &Path, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    let MembersAnswer::Key(SecretText(backup)) = &agent.members(MembersRequest::Backup {})? else {
        return Err(agent.malformed("it sent no key").into());
    };
    if is_standard_stream(file) {
        terminal.out.write_all(backup.as_bytes())?;
        return Ok(Outcome::changed());
    }

    let shown = file.display();
    match compare(file, backup)? {
        Existing::Nothing | Existing::EarlierBackup => {}
        Existing::SameBackup => return Ok(Outcome::unchanged()),
        Existing::OtherFile => {
            return Err(CommandError::failed(format!(
                "{shown} exists, and a backup overwrites nothing but a backup of the same key: name a new file"
            )));
        }
    }

    weave_files::replace(file, backup.as_bytes(), BACKUP_MODE).map_err(|error| cannot_write(file, &error))?;
    terminal.print_line(&format!("Saved the admin key and this node's state in {shown}."))?;
    terminal.print_notes(["this file controls the mesh. Move it to a safe place on another machine"]);
    Ok(Outcome::changed())
}

/// Compares what is at `file` with a new backup.
fn compare(file: &Path, backup: &str) -> CommandResult<Existing> {
    let metadata = match file.symlink_metadata() {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Existing::Nothing),
        Err(error) => return Err(cannot_write(file, &error)),
    };
    if !metadata.is_file() {
        return Ok(Existing::OtherFile);
    }

    let existing = read(file)?;
    if existing == trim(backup) {
        Ok(Existing::SameBackup)
    } else if key_line(&existing) == key_line(backup) {
        Ok(Existing::EarlierBackup)
    } else {
        Ok(Existing::OtherFile)
    }
}

fn cannot_write(file: &Path, error: &io::Error) -> CommandError {
    CommandError::failed(format!("cannot write {}: {error}", file.display()))
}

pub(super) fn is_standard_stream(file: &Path) -> bool {
    file == Path::new("-")
}

/// Returns the part of a backup that precedes the JSON object.
pub(super) fn without_state(backup: &str) -> &str {
    backup.split_once("\n{").map_or(backup, |(key, _state)| key)
}

/// Returns the line of a backup that has the admin key.
fn key_line(backup: &str) -> Option<&str> {
    backup.lines().next()
}
