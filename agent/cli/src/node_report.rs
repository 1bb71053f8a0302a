//! Lets `weave launch --kubernetes` report its end at the Node, also if the parser has refused its options.
//!
//! A killed agent cannot report. So each agent notes its start in the presence file, and empties that file at its end. The next
//! agent reports the starts that are left, before it needs much memory itself.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use clap::{Arg, FromArgMatches};
use weave_proto::local::control::SOCKET;
use weave_settings::Settings;

use crate::args::{self, Action, CommandLine};
use crate::client::{AgentClient, PRESENCE_FILE};
use crate::error::Exit;
use crate::last_failure;

/// Reports at the Node that the agent has stopped, or has failed with this error.
pub type ReportEnd = fn(&Settings, Option<&str>);

/// How many killed agents are reported. After a single one, the kubelet starts the next at once.
const MIN_KILLS: usize = 2;
/// For how long a start counts, in the kernel's ticks of 10 ms. The kubelet waits up to five minutes between two starts.
const START_LIFETIME: u64 = 15 * 60 * 100;
const KILLED: &str = "the agent was killed repeatedly, for example for its memory: `kubectl describe pod` shows how it has ended";

/// The options that the report needs. A mistake in any other option does not prevent it.
const NEEDED_OPTIONS: [&str; 10] = [
    "node-name",
    "hostname",
    "api-server",
    "kubernetes-service-host",
    "kubernetes-service-port",
    "service-account",
    "https-proxy",
    "lower-https-proxy",
    "no-proxy",
    "lower-no-proxy",
];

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
    // An agent that stands by has no socket. So each agent shows its presence by a shared lock.
    let file =
        File::options().read(true).append(true).create(true).mode(0o600).open(run_dir.join(PRESENCE_FILE));
    let is_first = file.as_ref().is_ok_and(|file| file.try_lock().is_ok() && file.unlock().is_ok());
    let presence = file.ok().filter(|file| file.lock_shared().is_ok());
    let kills = presence.as_ref().and_then(note_start).unwrap_or_default();
    if is_first
        && kills >= MIN_KILLS
        && UnixStream::connect(run_dir.join(SOCKET)).is_err()
        && let Some(settings) = needed_settings(words)
    {
        report(&settings, Some(KILLED));
    }
    let exit = launch();
    if let Some(file) = &presence {
        let _ = file.set_len(0);
    }
    let is_last = presence.is_none_or(|file| file.unlock().is_ok() && file.try_lock().is_ok());
    // An agent of 0.3.0 takes no lock. Only an answer shows it, because this agent's own socket may still be open.
    if is_last
        && AgentClient::at(run_dir).status().is_err()
        && let Some(settings) = needed_settings(words)
    {
        let saved = last_failure::read(&run_dir.join(SOCKET));
        let error = saved.as_deref().unwrap_or("the agent has failed: see its log");
        report(&settings, (exit != Exit::Done).then_some(error));
    }
    exit
}

/// Adds this process to the presence file. Returns the number of recent starts without an end, or `None` at a restart in place.
fn note_start(mut file: &File) -> Option<usize> {
    let own = start_time()?;
    let noted = io::read_to_string(file).ok()?;
    let starts: Vec<u64> = noted.lines().filter_map(|line| line.parse().ok()).collect();
    if starts.contains(&own) {
        return None;
    }
    writeln!(file, "{own}").ok()?;
    Some(starts.iter().filter(|&&start| own.abs_diff(start) < START_LIFETIME).count())
}

/// Returns the field `starttime` of proc_pid_stat(5), which stays when the process executes its program again.
fn start_time() -> Option<u64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(19)?.parse().ok()
}

/// Parses only [`NEEDED_OPTIONS`] and their variables. All other settings have their defaults.
fn needed_settings(words: &[OsString]) -> Option<Settings> {
    let mut kept = vec!["weave", "launch"];
    let mut words = words.iter().filter_map(|word| word.to_str()).peekable();
    while let Some(word) = words.next() {
        let name = word.strip_prefix("--").and_then(|option| option.split('=').next());
        if is_needed(name) {
            kept.push(word);
            kept.extend(words.next_if(|value| !word.contains('=') && !value.starts_with('-')));
        }
    }
    let drop_variable =
        |arg: Arg| if is_needed(arg.get_long()) { arg } else { arg.env(None::<&'static str>) };
    let parser = args::command().mut_subcommand("launch", |launch| launch.mut_args(drop_variable));
    let line = CommandLine::from_arg_matches(&parser.try_get_matches_from(kept).ok()?).ok()?;
    let Action::Launch(launch) = line.command else { return None };
    Some(launch.settings)
}

fn is_needed(option: Option<&str>) -> bool {
    option.is_some_and(|name| NEEDED_OPTIONS.contains(&name))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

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
