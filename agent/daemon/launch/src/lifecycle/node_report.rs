//! Reports at the Kubernetes Node that its last agent has ended.
//!
//! The report encloses all of `weave launch`, so it also covers options that the parser refuses. A killed agent
//! cannot report. The next agent reports for it, before it needs much memory itself.

use std::io;
use std::path::Path;

use weave_settings::Settings;
use weave_state_files::presence::{OtherAgents, Presence};

/// The number of killed agents from which on they are reported. After a single one, the kubelet starts the next
/// at once.
const MIN_KILLS: usize = 2;

const KILLED: &str = "the agent was killed repeatedly, for example for its memory: `kubectl describe pod` shows how it has ended";

/// Reports the end of this agent. The argument is its error, or `None` if it was stopped.
pub type ReportEnd = Box<dyn FnOnce(Option<&str>)>;

/// Registers this agent on the node, and reports predecessors that were killed. Returns the function to call
/// at the agent's end.
///
/// `settings` lead to the API server. Without them, nothing is reported.
///
/// This runs before logging is set up. So errors of the presence file are kept, and logged at the end.
pub fn begin_node_report(run_dir: &Path, settings: Option<Settings>) -> ReportEnd {
    let report = NodeReport::begin(run_dir, move |error| {
        if let Some(settings) = &settings {
            weave_kube::report_end(settings, error);
        }
    });
    Box::new(|error| report.end(error))
}

/// Decides whether the end of an agent leaves the node without one. `publish` then writes that to the Node.
struct NodeReport<P> {
    /// The lock that shows other agents that this one runs. The agent also runs without it.
    presence: io::Result<Presence>,
    /// Why this start is missing from the presence file, although the file is locked.
    record_error: Option<io::Error>,
    publish: P,
}

impl<P: Fn(Option<&str>)> NodeReport<P> {
    fn begin(run_dir: &Path, publish: P) -> Self {
        let mut presence = Presence::enter(run_dir);
        let mut record_error = None;
        if let Ok(presence) = &mut presence {
            match presence.record_start() {
                Ok(killed) if killed >= MIN_KILLS => publish(Some(KILLED)),
                Ok(_) => {}
                Err(error) => record_error = Some(error),
            }
        }
        Self { presence, record_error, publish }
    }

    /// Publishes the end, unless another agent runs or stands by.
    fn end(self, error: Option<&str>) {
        if let Some(error) = self.record_error {
            tracing::warn!(%error, "start was not recorded in the presence file");
        }
        let others = match self.presence {
            Ok(presence) => leave(presence),
            Err(error) => {
                // At a first start, the run directory may not have existed, so this is no warning.
                tracing::debug!(%error, "agent has run without the presence file");
                OtherAgents::Absent
            }
        };
        if others == OtherAgents::Absent {
            (self.publish)(error);
        }
    }
}

/// Ends this agent's presence. If it is unknown whether others run, they count as running.
fn leave(mut presence: Presence) -> OtherAgents {
    if let Err(error) = presence.clear_starts() {
        // The next agent counts this one as killed.
        tracing::warn!(%error, "cannot empty the presence file");
    }
    presence.leave().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot check the presence file for other agents");
        OtherAgents::Running
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::fs;

    use weave_state_files::presence::{PRESENCE_FILE, start_time};

    use super::*;

    #[derive(Default)]
    struct Published(RefCell<Vec<Option<String>>>);

    impl Published {
        fn begin(&self, run_dir: &Path) -> NodeReport<impl Fn(Option<&str>) + use<'_>> {
            NodeReport::begin(run_dir, |error| self.0.borrow_mut().push(error.map(str::to_owned)))
        }
    }

    #[test]
    fn failure_is_reported_only_by_the_last_agent() {
        let dir = tempfile::tempdir().unwrap();
        let published = Published::default();
        let first = published.begin(dir.path());
        let second = published.begin(dir.path());

        second.end(Some("second"));
        assert_eq!(published.0.take(), []);
        first.end(Some("first"));
        assert_eq!(published.0.take(), [Some("first".to_owned())]);
    }

    #[test]
    fn end_is_reported_without_a_presence_file() {
        let dir = tempfile::tempdir().unwrap();
        let published = Published::default();
        published.begin(&dir.path().join("missing")).end(None);
        assert_eq!(published.0.take(), [None]);
    }

    #[test]
    fn only_repeated_kills_are_reported_before_a_start() {
        let own = start_time().unwrap();
        // The ages of earlier starts are in clock ticks. Age 0 is this process, after a restart in place.
        for (ages, expected) in [(vec![1], 0), (vec![2, 1], 1), (vec![2, 1, 0], 0)] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join(PRESENCE_FILE);
            let starts = Vec::from_iter(ages.iter().map(|age: &u64| format!("{}\n", own - age)));
            fs::write(&file, starts.concat()).unwrap();

            let published = Published::default();
            let report = published.begin(dir.path());
            assert_eq!(published.0.take(), vec![Some(KILLED.to_owned()); expected], "{ages:?}");
            report.end(None);
            assert_eq!(published.0.take(), [None]);
            assert_eq!(fs::read_to_string(&file).unwrap(), "");
        }
    }
}
