//! Keeps the flow log on the disk: one line with the version of the format, and then JSON.
//!
//! The log has a directory of its own, which agents without a flow log ignore. No failure here stops the agent.

use std::borrow::Cow;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_flow_log::{Baseline, FlowLog, SavedLog, Sighting};

/// The name of the directory in the data directory.
pub(crate) const DIRECTORY: &str = "flow-log";
const FILE: &str = "flows";
/// Where a file that cannot be read is kept.
const UNREADABLE_FILE: &str = "flows.unreadable";
const FORMAT: &str = "weave flow log, format 1\n";
/// Limits what is read. The fullest log takes less than 20 MiB.
const MAX_FILE_BYTES: u64 = 32 << 20;
/// The space that a write must leave on the disk, so that it never keeps the agent from storing a new pod's address.
const RESERVED_BYTES: u64 = 1 << 20;

/// All that a restarted agent needs to count each connection once.
#[derive(Debug)]
pub(super) struct State {
    pub(super) log: FlowLog,
    pub(super) baseline: Baseline,
    /// The sightings that wait for the name of an end.
    pub(super) pending: Vec<Sighting>,
}

#[derive(Serialize, Deserialize)]
struct Content<'a> {
    log: SavedLog,
    baseline: Cow<'a, Baseline>,
    pending: Cow<'a, [Sighting]>,
}

/// The file of the flow log.
#[derive(Debug)]
pub(super) struct LogFile {
    directory: PathBuf,
}

impl LogFile {
    /// Prepares access to the file. Removes what a write has left that a crash interrupted.
    pub(super) fn open(data_dir: &Path) -> Self {
        let directory = data_dir.join(DIRECTORY);
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        for temporary in entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b".")) {
            // If the disk cannot be written, the next write reports that.
            let _ = fs::remove_file(temporary.path());
        }
        Self { directory }
    }

    /// Returns the saved state, or `None` if there is no file.
    ///
    /// # Errors
    /// Returns a warning if the file cannot be read. The file gets another name then, so that the next write does not replace it.
    pub(super) fn load(&self, now: u64) -> Result<Option<State>, String> {
        let path = self.directory.join(FILE);
        match read(&path, now) {
            Ok(state) => Ok(Some(state)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => {
                let moved = self.directory.join(UNREADABLE_FILE);
                let kept = if weave_files::rename(&path, &moved).is_ok() { moved } else { path };
                Err(format!(
                    "the flow log has begun again, because {} cannot be read: {error}",
                    kept.display()
                ))
            }
        }
    }

    /// Replaces the file. Returns its length in bytes.
    ///
    /// # Errors
    /// Returns a warning if the disk is nearly full or cannot be written. The old file is unchanged then.
    pub(super) fn save(
        &self,
        log: &FlowLog,
        baseline: &Baseline,
        pending: &[Sighting],
        now: u64,
    ) -> Result<u64, String> {
        let content =
            Content { log: log.to_saved(now), baseline: Cow::Borrowed(baseline), pending: pending.into() };
        self.write(&content, log.bytes() as u64).map_err(|error| {
            let directory = self.directory.display();
            format!(
                "cannot save the flow log in {directory}: {error}; a restart loses its newest connections"
            )
        })
    }

    fn write(&self, content: &Content<'_>, expected_bytes: u64) -> io::Result<u64> {
        if !self.directory.is_dir() {
            DirBuilder::new().mode(0o700).create(&self.directory)?;
        }
        let disk = rustix::fs::statvfs(&self.directory)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < expected_bytes + RESERVED_BYTES {
            return Err(io::Error::new(ErrorKind::StorageFull, "the disk is full, or nearly so"));
        }
        let mut length = 0;
        weave_files::replace_with(&self.directory.join(FILE), 0o600, |file| {
            let mut writer = BufWriter::new(file);
            writer.write_all(FORMAT.as_bytes())?;
            serde_json::to_writer(&mut writer, content)?;
            length = writer.into_inner()?.stream_position()?;
            Ok(())
        })?;
        Ok(length)
    }
}

fn read(path: &Path, now: u64) -> io::Result<State> {
    let mut reader = BufReader::new(File::open(path)?.take(MAX_FILE_BYTES));
    let mut format = Vec::new();
    reader.by_ref().take(FORMAT.len() as u64).read_until(b'\n', &mut format)?;
    if format != FORMAT.as_bytes() {
        return Err(io::Error::other("it is damaged, or has the format of another version"));
    }
    let Content { log, baseline, pending } = serde_json::from_reader(reader)?;
    let log = FlowLog::from_saved(log, now).ok_or_else(|| io::Error::other("it is damaged"))?;
    Ok(State { log, baseline: baseline.into_owned(), pending: pending.into_owned() })
}

/// Removes the flow log from the disk, if there is one.
pub(crate) fn remove_files(data_dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(data_dir.join(DIRECTORY)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use weave_lab::releases::{assert_contains, stored_texts};
    use weave_proto::peer::flows::FlowFilter;

    use super::*;

    const NOW: u64 = 1_800_000_000;
    /// A file of format 1. Later versions must read it.
    const SAMPLE: &str = concat!(
        "weave flow log, format 1\n",
        r#"{"log":{"started":1799990000,"written":1800000000,"#,
        r#""flows":{"ends":[{"type":"workload","namespace":"shop","name":"web","#,
        r#""kind":"Deployment","labels":{"app":"web"}},{"type":"outside","address":"192.0.2.1"}],"#,
        r#""rows":[[0,1,"TCP",443,null,{"first":1799990000,"buckets":[[1799990000,2],[1799999990,5]]}]]}},"#,
        r#""baseline":[[{"source":"10.32.0.2","destination":"192.0.2.1","protocol":"TCP","port":443,"is_denied":false},"#,
        r#"{"connections":5,"time_ms":1799999990000,"missed":0}]],"pending":[]}"#,
    );

    fn file_with(data_dir: &Path, content: &str) -> LogFile {
        fs::create_dir_all(data_dir.join(DIRECTORY)).unwrap();
        fs::write(data_dir.join(DIRECTORY).join(FILE), content).unwrap();
        LogFile::open(data_dir)
    }

    #[test]
    fn file_of_format_1_is_read_and_written_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), SAMPLE);
        let State { log, baseline, pending } = file.load(NOW).unwrap().unwrap();
        let flows = serde_json::to_string(&log.select(&FlowFilter::default(), NOW)).unwrap();
        assert!(flows.contains(r#"[0,1,"TCP",443,null,[7,1799990000,1799999990]]"#), "{flows}");
        assert_eq!(file.save(&log, &baseline, &pending, NOW), Ok(SAMPLE.len() as u64));
        assert_eq!(fs::read_to_string(file.directory.join(FILE)).unwrap(), SAMPLE);
    }

    #[test]
    fn write_that_would_fill_the_disk_leaves_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), SAMPLE);
        let content = Content {
            log: FlowLog::new(NOW).to_saved(NOW),
            baseline: Cow::default(),
            pending: Cow::default(),
        };
        assert_eq!(file.write(&content, u64::MAX / 2).unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(fs::read_to_string(file.directory.join(FILE)).unwrap(), SAMPLE);
    }

    #[test]
    fn unreadable_file_is_reported_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (later, dangling) = (SAMPLE.replace("format 1", "format 2"), SAMPLE.replace("[[0,1,", "[[0,7,"));
        for content in ["", &SAMPLE[..200], &later, &dangling] {
            let file = file_with(dir.path(), content);
            assert!(file.load(NOW).unwrap_err().contains("flows.unreadable cannot be read"));
            assert_eq!(fs::read_to_string(file.directory.join(UNREADABLE_FILE)).unwrap(), content);
            assert!(file.load(NOW).unwrap().is_none());
        }
    }

    #[test]
    fn released_logs_are_read_whole() {
        let content = |text: &str| text.split_once('\n').unwrap().1.parse::<serde_json::Value>().unwrap();
        for text in stored_texts(&format!("{DIRECTORY}/{FILE}")) {
            let (dir, stored) = (tempfile::tempdir().unwrap(), content(&text));
            let (file, now) = (file_with(dir.path(), &text), stored["log"]["written"].as_u64().unwrap());
            let State { log, baseline, pending } = file.load(now).unwrap().unwrap();
            file.save(&log, &baseline, &pending, now).unwrap();
            assert_contains(&content(&fs::read_to_string(file.directory.join(FILE)).unwrap()), &stored);
        }
    }
}
