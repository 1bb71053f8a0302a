//! `weave stop`: stops the agent, and leaves the pods' network in the kernel.

use std::path::Path;
use std::time::{Duration, Instant};

use weave_proto::local::control::Request;
use weave_proto::local::status::Status;
use weave_state_files::run_dir::HANDOVER;

use super::client::{AgentClient, ClientError};
use super::error::{CommandError, CommandResult};
use super::terminal::Terminal;

pub(super) const LONG_ABOUT: &str = "\
Stop the agent of this node, as SIGTERM does. Pods keep their network, but encrypted packets do not pass until the agent runs again. \
It is no error if no agent runs.

With systemd, use `systemctl stop weave`, because the unit starts the agent again.";

/// Time limit for the agent to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the command waits to see whether the agent is restarted. The systemd unit restarts it after a
/// second.
const RESTART_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn run(agent: &AgentClient, terminal: &mut Terminal<'_>) -> CommandResult {
    // An agent that sends no status must still be stopped, so that error only becomes a note.
    let note = match agent.status() {
        Ok(status) if requires_encryption(&status) => {
            Some("encrypted packets need the agent, so they do not pass until it runs again".to_owned())
        }
        Ok(_) => None,
        Err(error) => Some(format!("cannot find out whether encrypted packets need the agent: {error}")),
    };
    match shut_down_and_wait(agent) {
        Ok(()) => {
            terminal.print_notes(note);
            Ok(())
        }
        Err(CommandError::Client(ClientError::NotRunning { .. })) => {
            Ok(writeln!(terminal.err, "note: no agent is running")?)
        }
        Err(error) => Err(error),
    }
}

fn requires_encryption(status: &Status) -> bool {
    status.router.peers.iter().filter_map(|peer| peer.method.as_ref()).any(|path| path.encryption_required)
}

/// Stops the agent, and waits for its end. Returns an error if a service manager starts it again.
pub(super) fn shut_down_and_wait(agent: &AgentClient) -> CommandResult {
    agent.execute(&Request::Shutdown {})?;
    let started = Instant::now();
    while agent.is_running()? {
        if started.elapsed() > STOP_TIMEOUT {
            let message = format!(
                "an agent still runs {} s after it was stopped: {}",
                STOP_TIMEOUT.as_secs(),
                advice(agent.run_dir())
            );
            return Err(CommandError::failed(message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    std::thread::sleep(RESTART_TIME);
    if agent.is_running()? {
        let message = format!("the agent has stopped, and was started again: {}", advice(agent.run_dir()));
        return Err(CommandError::failed(message));
    }
    Ok(())
}

/// Says how to stop an agent that returns.
fn advice(run_dir: &Path) -> &'static str {
    if run_dir.join(HANDOVER).exists() {
        "with --handover, a replaced agent stands by and takes the node back; repeat the command to stop that one too, or stop \
         the service or the DaemonSet that starts them"
    } else {
        "stop the service that starts it; with systemd, use `systemctl stop weave`"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_the_standby_only_with_handover() {
        let dir = tempfile::tempdir().unwrap();
        assert!(advice(dir.path()).contains("systemctl stop weave"));
        weave_state_files::run_dir::open_handover(dir.path()).unwrap();
        assert!(advice(dir.path()).contains("stands by"));
    }
}
