//! Keeps the flow log on the disk: one line with the version of the format, and then JSON.
//!
//! The log has a directory of its own, which agents without a flow log ignore. No failure here stops the agent.

use std::io::{self, ErrorKind, Read as _};

use serde::{Deserialize, Serialize};
use weave_flow_log::{Baseline, ClockShift, Clocks, FlowLog, SavedLog, Sighting};
use weave_state_files::data_dir::DataFile;

/// Limits what is read. The fullest log takes less than 20 MiB.
const MAX_FILE_BYTES: u64 = 32 << 20;
/// The space that a write must leave on the disk, so that it never keeps the agent from storing a new pod's address.
const RESERVED_BYTES: u64 = 1 << 20;

/// All that a restarted agent needs to count each connection once.
#[derive(Debug)]
pub(super) struct State {
    pub(super) log: FlowLog,
    pub(super) baseline: Baseline,
    /// The sightings that wait for the name of their source or destination.
    pub(super) pending: Vec<Sighting>,
    /// Whether the node has rebooted since the file was written. The log then has that gap.
    pub(super) has_rebooted: bool,
}

#[derive(Serialize, Deserialize)]
struct Content {
    log: SavedLog,
    baseline: Baseline,
    pending: Vec<Sighting>,
}

impl Content {
    /// Moves the times outside the log to another clock.
    fn shift(&mut self, shift: ClockShift) {
        self.baseline.shift(shift);
        for Sighting { observation, .. } in &mut self.pending {
            observation.time_ms = shift.apply_ms(observation.time_ms);
        }
    }
}

/// The file of the flow log.
#[derive(Debug)]
pub(super) struct LogFile(DataFile);

impl LogFile {
    pub(super) const fn new(file: DataFile) -> Self {
        Self(file)
    }

    pub(super) fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Returns the saved state, or `None` if there is no usable file. [`DataFile::load`] reports an
    /// unreadable one, and keeps it under another name.
    pub(super) fn load(&self, clocks: &Clocks) -> Option<State> {
        self.0.load(|reader| {
            let mut content: Content = serde_json::from_reader(reader.take(MAX_FILE_BYTES))?;
            let has_rebooted = content.log.is_from_earlier_boot(clocks);
            if has_rebooted {
                // The kernel's counters have started from zero again.
                content.baseline = Baseline::default();
            }
            let shift = content.log.move_to_steady_clock(clocks);
            content.shift(shift);
            let Content { log, baseline, pending } = content;
            let log = FlowLog::from_saved(log, clocks.steady).map_err(io::Error::other)?;
            Ok(State { log, baseline, pending, has_rebooted })
        })
    }

    /// Replaces the file, unless the disk is nearly full. Returns its length in bytes.
    pub(super) fn save(
        &self,
        log: &FlowLog,
        baseline: Baseline,
        pending: Vec<Sighting>,
        clocks: &Clocks,
    ) -> io::Result<u64> {
        let mut content = Content { log: log.to_saved(clocks.steady), baseline, pending };
        let shift = content.log.move_to_wall_clock(clocks);
        content.shift(shift);
        self.write(&content, log.bytes() as u64)
    }

    fn write(&self, content: &Content, expected_bytes: u64) -> io::Result<u64> {
        self.0.write_with(|writer| {
            let disk = rustix::fs::fstatvfs(writer.get_ref())?;
            if disk.f_bavail.saturating_mul(disk.f_frsize) < expected_bytes + RESERVED_BYTES {
                return Err(io::Error::new(ErrorKind::StorageFull, "the disk is full, or nearly so"));
            }
            Ok(serde_json::to_writer(writer, content)?)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use weave_flow_log::Uptime;
    use weave_lab::releases::{assert_contains, stored_texts};
    use weave_proto::peer::flows::FlowFilter;
    use weave_state_files::data_dir::FLOW_LOG;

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

    fn clocks(now: u64) -> Clocks {
        Clocks { steady: now, wall: now, uptime: Uptime { boot_id: "1".to_owned(), seconds: 60 } }
    }

    fn content(text: &str) -> serde_json::Value {
        text.split_once('\n').unwrap().1.parse().unwrap()
    }

    fn file_with(data_dir: &Path, content: &str) -> LogFile {
        fs::create_dir_all(data_dir.join("flow-log")).unwrap();
        fs::write(data_dir.join(FLOW_LOG.name), content).unwrap();
        LogFile(FLOW_LOG.at(data_dir))
    }

    #[test]
    fn file_of_format_1_keeps_its_values_across_clock_steps() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), SAMPLE);
        let State { log, baseline, pending, .. } = file.load(&clocks(NOW)).unwrap();
        let flows = serde_json::to_string(&log.select(&FlowFilter::default(), NOW)).unwrap();
        assert!(flows.contains(r#"[0,1,"TCP",443,null,[7,1799990000,1799999990]]"#), "{flows}");
        file.save(&log, baseline, pending, &clocks(NOW)).unwrap();
        // The wall clock is ten days ahead at the next start, and is corrected before the next write.
        let ahead = clocks(NOW + 864_000);
        let State { log, baseline, pending, .. } = file.load(&ahead).unwrap();
        let length = file.save(&log, baseline, pending, &Clocks { wall: NOW, ..ahead }).unwrap();
        let written = fs::read_to_string(file.0.path()).unwrap();
        assert_eq!((written.len() as u64, written.lines().next()), (length, SAMPLE.lines().next()));
        assert_contains(&content(&written), &content(SAMPLE));
    }

    #[test]
    fn write_that_would_fill_the_disk_leaves_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), SAMPLE);
        let content = Content {
            log: FlowLog::new(NOW).to_saved(NOW),
            baseline: Baseline::default(),
            pending: Vec::new(),
        };
        assert_eq!(file.write(&content, u64::MAX / 2).unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(fs::read_to_string(file.0.path()).unwrap(), SAMPLE);
    }

    #[test]
    fn unreadable_file_is_kept_under_another_name() {
        let dir = tempfile::tempdir().unwrap();
        let (later, dangling) = (SAMPLE.replace("format 1", "format 2"), SAMPLE.replace("[[0,1,", "[[0,7,"));
        for content in ["", &SAMPLE[..200], &later, &dangling] {
            let file = file_with(dir.path(), content);
            assert!(file.load(&clocks(NOW)).is_none());
            assert_eq!(fs::read_to_string(dir.path().join("flow-log/flows.unreadable")).unwrap(), content);
            assert!(!file.0.exists());
        }
    }

    #[test]
    fn released_logs_are_read_whole() {
        for text in stored_texts(FLOW_LOG.name) {
            let (dir, stored) = (tempfile::tempdir().unwrap(), content(&text));
            let (file, now) = (file_with(dir.path(), &text), stored["log"]["written"].as_u64().unwrap());
            // The node has not rebooted since it wrote the log.
            let mut then = clocks(now);
            if let Some(uptime) = stored["log"].get("uptime") {
                then.uptime = serde_json::from_value(uptime.clone()).unwrap();
            }
            let State { log, baseline, pending, .. } = file.load(&then).unwrap();
            file.save(&log, baseline, pending, &then).unwrap();
            assert_contains(&content(&fs::read_to_string(file.0.path()).unwrap()), &stored);
        }
    }
}
