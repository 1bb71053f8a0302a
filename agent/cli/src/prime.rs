//! `weave prime`: waits until pods of this node can get addresses.

use std::time::{Duration, Instant};

use clap::{ArgAction, Args};
use weave_proto::local::status::{ProblemCategory, Status};
use weave_settings::values::{parse_lenient_switch, parse_seconds};
use weave_state_files::run_dir;

use super::client::{AgentClient, ClientError};
use super::error::{CommandError, CommandResult};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub(super) struct PrimeArgs {
    /// Give up after this many seconds, or after a duration such as 5m
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    pub timeout: Option<u64>,

    /// Also wait until the agent of this container has taken the node over. The DaemonSet sets this
    #[arg(long, env = "WEAVE_HANDOVER", action = ArgAction::SetTrue, value_parser = parse_lenient_switch)]
    pub handover: bool,
}

pub(super) const LONG_ABOUT: &str = "\
Wait until the initial allocation is done and pods of this node can get addresses. This is for scripts that start one peer after the \
other. If no agent runs yet, the command waits for it too: as long as --timeout allows, or else 10 seconds. If the agent \
keeps failing, the command then prints the reason.";

/// Time between two requests while `weave prime` waits.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long `weave prime` without `--timeout` waits for an agent that is not running. A start takes a second,
/// or a few if the previous agent has not ended yet.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(agent: &AgentClient, args: PrimeArgs) -> CommandResult {
    let timeout = args.timeout.map(Duration::from_secs);
    let started = Instant::now();
    let mut outage = Outage::new(started);
    loop {
        let answer = agent.status();
        let is_late = timeout.is_some_and(|timeout| started.elapsed() >= timeout);
        match answer {
            Ok(status) => {
                let Some(awaited) =
                    awaited_addresses(&status, args).or_else(|| awaited_handover(agent, args))
                else {
                    return Ok(());
                };
                if is_late {
                    return Err(CommandError::not_ready(format!("no addresses yet: {awaited}")));
                }
                outage.note_answer();
            }
            Err(error @ (ClientError::NotRunning { .. } | ClientError::Broken { .. })) => {
                outage.note_absence(agent);
                let has_failed_to_start = timeout.is_none() && outage.began.elapsed() >= START_TIMEOUT;
                if is_late || has_failed_to_start {
                    return Err(error.into());
                }
            }
            Err(error) => return Err(error.into()),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Measures for how long no agent has worked.
///
/// A service manager starts a failed agent again and again, and each may answer for a moment. Such answers do
/// not end the outage.
struct Outage {
    began: Instant,
    last_answer: Instant,
    /// The last answer before an agent has ended with an error. `None` until one has.
    first_failure: Option<Instant>,
}

impl Outage {
    const fn new(now: Instant) -> Self {
        Self { began: now, last_answer: now, first_failure: None }
    }

    fn note_answer(&mut self) {
        self.last_answer = Instant::now();
    }

    /// Updates the beginning of the outage. After an orderly stop, that is the last answer. While agents end
    /// with errors, it stays at the first of these failures.
    fn note_absence(&mut self, agent: &AgentClient) {
        self.began = if agent.last_failure().is_some() {
            *self.first_failure.get_or_insert(self.last_answer)
        } else {
            self.last_answer
        };
    }
}

/// Returns what `--handover` waits for. `None` without that option, or if the handover is done.
fn awaited_handover(agent: &AgentClient, args: PrimeArgs) -> Option<&'static str> {
    if args.handover && !run_dir::is_serving(agent.run_dir()) {
        return Some("the agent of this container has not taken the node over");
    }
    None
}

/// Returns what the node waits for. `None` if it can give out addresses, has tried to apply its settings
/// to the kernel, and holds no containers.
fn awaited_addresses(status: &Status, args: PrimeArgs) -> Option<&str> {
    if let Some(ipam) = &status.ipam
        && !ipam.ready
    {
        return Some(&ipam.state);
    }

    // The agent's first attempt to configure the kernel results in an MTU or in a problem.
    let has_tried_kernel = status.node.mtu.is_some() || !status.node.problems.is_empty();
    if status.ipam.is_none() || !has_tried_kernel {
        return Some(status.waiting_for.first().map_or("the agent is still starting", String::as_str));
    }

    // The DaemonSet's probe must not restart an agent that only waits for its cluster.
    if args.handover {
        return None;
    }
    // Containers also wait for the node's admission, and for its settings and policies.
    let problem = status.problems.iter().find(|problem| problem.category == ProblemCategory::NotReady)?;
    Some(problem.detail.as_ref().unwrap_or(&problem.summary))
}
