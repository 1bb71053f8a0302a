//! Asks podman and Docker about a container, by their command `container inspect`.

#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::Container;
use crate::error::{CommandError, CommandResult};

/// The values that a runtime must print about a container. The labels have a line of their own.
const INSPECT_FORMAT: &str =
    "{{.Id}} {{.State.Pid}} {{.Name}} {{.Config.Hostname}}{{println}}{{json .Config.Labels}}";

/// Time limit for the answer of a runtime. Docker's client waits without end for a daemon that hangs.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two checks whether a runtime has answered.
const INSPECT_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn namespace_of_process(process_id: &str) -> PathBuf {
    Path::new("/proc").join(process_id).join("ns/net")
}

/// Asks the container runtimes for a container, until one knows it.
pub(super) fn inspect(name: &str, runtimes: &[&str]) -> CommandResult<Container> {
    let mut errors = String::new();
    let mut have_all_answered = true;
    for runtime in runtimes {
        let output = match output_within(inspect_command(runtime, name), INSPECT_TIMEOUT) {
            Ok(output) => output,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => {
                errors += &format!("; cannot run {runtime}: {error}");
                have_all_answered = false;
                continue;
            }
        };
        if output.status.success()
            && let Some(container) = parse_answer(name, &String::from_utf8_lossy(&output.stdout))?
        {
            return Ok(container);
        }
        let error = String::from_utf8_lossy(&output.stderr);
        errors += &format!("; {runtime}: {}", error.lines().last().unwrap_or("no answer"));
    }

    let message = format!("there is no network namespace, process or container {name:?}{errors}");
    Err(if have_all_answered {
        CommandError::NoSuchContainer(message)
    } else {
        CommandError::failed(message)
    })
}

/// Parses an answer in [`INSPECT_FORMAT`]. `None` if it is incomplete. Fails if the container is not running.
fn parse_answer(name: &str, answer: &str) -> CommandResult<Option<Container>> {
    let (first_line, labels) = answer.split_once('\n').unwrap_or((answer, ""));
    let words: Vec<_> = first_line.split_whitespace().collect();
    match words[..] {
        // A container that is not running has the process ID 0.
        [_, "0", ..] => Err(CommandError::failed(format!(
            "the container {name} is not running, so it has no address. `weave attach` needs a running container"
        ))),
        [id, process_id, container_name, ref host @ ..] => {
            let absolute_host_name = format!("{}.", host.concat().trim_end_matches('.'));
            Ok(Some(Container {
                id: id.to_owned(),
                netns: namespace_of_process(process_id),
                names: vec![container_name.trim_start_matches('/').to_owned(), absolute_host_name],
                // A container without labels has `null`.
                labels: serde_json::from_str(labels).unwrap_or_default(),
            }))
        }
        _ => Ok(None),
    }
}

fn inspect_command(runtime: &str, name: &str) -> Command {
    let mut command = Command::new(runtime);
    command.args(["container", "inspect", "--format", INSPECT_FORMAT, "--", name]);
    // Ask the runtime of this machine, because the process ID of a remote container would be useless.
    command.env_remove("DOCKER_HOST").env_remove("CONTAINER_HOST").env_remove("CONTAINER_CONNECTION");
    command.env("DOCKER_CONTEXT", "default");
    command
}

/// Runs a program and returns its output. Kills it after `limit`.
fn output_within(mut command: Command, limit: Duration) -> io::Result<Output> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // The labels of a container may not fit into a pipe, and the program cannot end until they are read.
    let stdout = read_in_thread(child.stdout.take());
    let stderr = read_in_thread(child.stderr.take());

    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            let message = format!("no answer within {limit:?}; name the container's process ID instead");
            return Err(io::Error::new(ErrorKind::TimedOut, message));
        }
        std::thread::sleep(INSPECT_POLL_INTERVAL);
    }
    Ok(Output { status: child.wait()?, stdout: join(stdout)?, stderr: join(stderr)? })
}

fn join(reader: JoinHandle<io::Result<Vec<u8>>>) -> io::Result<Vec<u8>> {
    reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Starts a thread that reads a pipe to its end.
fn read_in_thread(pipe: Option<impl Read + Send + 'static>) -> JoinHandle<io::Result<Vec<u8>>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            pipe.read_to_end(&mut bytes)?;
        }
        Ok(bytes)
    })
}
