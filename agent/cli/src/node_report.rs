//! Lets `weave launch --kubernetes` report its end at the Node, also if the parser has refused its options.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use clap::{Arg, FromArgMatches};
use weave_proto::local::control::SOCKET;
use weave_proto::names;
use weave_settings::Settings;

use crate::args::{self, Action, CommandLine};
use crate::client::{AgentClient, PRESENCE_FILE};
use crate::error::Exit;
use crate::last_failure;

/// Reports at the Node that the agent has stopped, or has failed with this error.
pub type ReportEnd = fn(&Settings, Option<&str>);

/// The options that the report needs. A mistake in any other option does not prevent it.
const NEEDED_OPTIONS: [&str; 12] = [
    "second-names",
    "cni-conf-dir",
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
    let file = File::options().append(true).create(true).mode(0o600).open(run_dir.join(PRESENCE_FILE));
    let presence = file.ok().filter(|file| file.lock_shared().is_ok());
    let exit = launch();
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
    let mut settings = launch.settings;
    settings.use_names(if line.second_names == Some(true) { &names::SECOND } else { &names::USUAL });
    Some(settings)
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
    fn needed_options_are_found_among_wrong_ones() {
        let line = "weave launch --kubernetes --mtu big --node-name n1 --typo --second-names --api-server=https://a:1";
        let settings = needed_settings(&Vec::from_iter(line.split(' ').map(OsString::from))).unwrap();
        assert_eq!(settings.kubernetes.node_name(), Some("n1"));
        assert_eq!(settings.kubernetes.api_server().as_deref(), Some("https://a:1"));
        assert!(settings.names.are_second());
    }
}
