//! Lets `weave launch --kubernetes` report its end at the Node, also if the parser has refused its options.
//!
//! A killed agent cannot report. The next agent reports for it, before it needs much memory itself.

mod options;

use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::Path;

use weave_proto::local::control::SOCKET;
use weave_settings::Settings;
use weave_state_files::presence::Presence;

use self::options::needed_settings;
use crate::client::AgentClient;
use crate::error::Exit;
use crate::last_failure;

/// Reports at the Node that the agent has stopped, or has failed with this error.
pub type ReportEnd = fn(&Settings, Option<&str>);

/// How many killed agents are reported. After a single one, the kubelet starts the next at once.
const MIN_KILLS: usize = 2;

const KILLED: &str = "the agent was killed repeatedly, for example for its memory: `kubectl describe pod` shows how it has ended";

/// Calls `launch`. On a Node, reports how the agent has ended, unless another one runs or stands by.
pub(super) fn around_launch(
    words: &[OsString],
    run_dir: &Path,
    report: ReportEnd,
    launch: impl FnOnce() -> Exit,
) -> Exit {
    if !words.iter().any(|word| word == "--kubernetes") {
        return launch();
    }

    let socket = run_dir.join(SOCKET);
    let presence = Presence::enter(run_dir);
    if presence.killed_agents() >= MIN_KILLS
        && UnixStream::connect(&socket).is_err()
        && let Some(settings) = needed_settings(words)
    {
        report(&settings, Some(KILLED));
    }

    let exit = launch();

    let is_last = presence.leave();
    // An agent of 0.3.0 takes no lock. Only an answer shows it, because this agent's own socket may still be
    // open.
    if is_last
        && AgentClient::at(run_dir).status().is_err()
        && let Some(settings) = needed_settings(words)
    {
        if exit == Exit::Done {
            report(&settings, None);
        } else {
            let saved = last_failure::read(&socket);
            report(&settings, Some(saved.as_deref().unwrap_or("the agent has failed: see its log")));
        }
    }
    exit
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use weave_state_files::presence::{PRESENCE_FILE, start_time};

    use super::*;

    #[test]
    fn failure_is_reported_only_by_the_last_agent() {
        static REPORTS: AtomicUsize = AtomicUsize::new(0);
        let count: ReportEnd = |_, _| {
            REPORTS.fetch_add(1, Ordering::Relaxed);
        };
        let dir = tempfile::tempdir().unwrap();
        let words = ["weave", "launch", "--kubernetes"].map(OsString::from);
        around_launch(&words, dir.path(), count, || {
            let exit = around_launch(&words, dir.path(), count, || Exit::Failed);
            assert_eq!(REPORTS.load(Ordering::Relaxed), 0);
            exit
        });
        assert_eq!(REPORTS.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn only_repeated_kills_are_reported_before_a_start() {
        static REPORTS: AtomicUsize = AtomicUsize::new(0);
        let count: ReportEnd = |_, error| {
            REPORTS.fetch_add(usize::from(error == Some(KILLED)), Ordering::Relaxed);
        };
        let words = ["weave", "launch", "--kubernetes"].map(OsString::from);
        let own = start_time().unwrap();
        for (ages, expected) in [(vec![1], 0), (vec![2, 1], 1), (vec![2, 1, 0], 0)] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join(PRESENCE_FILE);
            let starts = Vec::from_iter(ages.iter().map(|age: &u64| format!("{}\n", own - age)));
            fs::write(&file, starts.concat()).unwrap();
            around_launch(&words, dir.path(), count, || {
                assert_eq!(REPORTS.swap(0, Ordering::Relaxed), expected, "{ages:?}");
                Exit::Done
            });
            assert_eq!(fs::read_to_string(&file).unwrap(), "");
        }
    }

    #[test]
    fn needed_options_are_found_among_wrong_ones() {
        let line = "weave launch --kubernetes --mtu big --node-name n1 --typo --second-names --api-server=https://a:1";
        let settings = needed_settings(&Vec::from_iter(line.split(' ').map(OsString::from))).unwrap();
        assert_eq!(settings.kubernetes.node_name(), Some("n1"));
        assert_eq!(settings.kubernetes.api_server().as_deref(), Some("https://a:1"));
    }
}
