//! Asks podman and Docker about a container, by their command `container inspect`.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use weave_proto::labels::ContainerLabels;

use super::Container;
use crate::error::{CommandError, CommandResult};

/// The values that a runtime must print about a container. The labels and the image have lines of their own.
const INSPECT_FORMAT: &str = "{{.Id}} {{.State.Pid}} {{.Name}} {{.Config.Hostname}}{{println}}{{json .Config.Labels}}{{println}}{{.Image}}";

/// Time limit for the answer of a runtime. Docker's client waits without end for a daemon that hangs.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two checks whether a runtime has answered.
const INSPECT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a runtime has not described a container.
#[derive(Debug, thiserror::Error)]
enum Miss {
    /// The command has ended without a description. Its exit status does not tell an unknown container from
    /// other failures, so `reason` quotes its last message.
    #[error("{runtime}: {reason}")]
    NoDescription { runtime: String, reason: String },
    #[error("cannot run {runtime}: {error}; name the container's process ID instead")]
    TimedOut { runtime: String, error: io::Error },
    #[error("cannot run {runtime}: {error}")]
    CannotRun { runtime: String, error: io::Error },
}

pub(super) fn namespace_of_process(process_id: u32) -> PathBuf {
    Path::new("/proc").join(process_id.to_string()).join("ns/net")
}

/// Asks the container runtimes for a container, until one knows it.
pub(super) fn inspect(name: &str, runtimes: &[&str]) -> CommandResult<Container> {
    let mut misses = Vec::new();
    for &runtime in runtimes {
        let command = inspect_command(runtime, name);
        let runtime = runtime.to_owned();
        let miss = match output_within(command, INSPECT_TIMEOUT) {
            Ok(output) => {
                let answer = String::from_utf8_lossy(&output.stdout);
                if output.status.success()
                    && let Some(mut container) = parse_answer(name, &answer)?
                {
                    // A container of podman may have no image.
                    if let Some(image) = answer.lines().nth(2).filter(|image| !image.is_empty()) {
                        container.labels_of_image = inherited_keys(&runtime, image, &container.labels)?;
                    }
                    return Ok(container);
                }
                let stderr = String::from_utf8_lossy(&output.stderr);
                let reason = stderr.lines().last().unwrap_or("no answer").to_owned();
                Miss::NoDescription { runtime, reason }
            }
            // This runtime is not installed.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) if error.kind() == ErrorKind::TimedOut => Miss::TimedOut { runtime, error },
            Err(error) => Miss::CannotRun { runtime, error },
        };
        misses.push(miss);
    }
    Err(not_found(name, &misses))
}

/// Returns the keys of the labels that a container has from its image. They must not choose its namespace.
fn inherited_keys(runtime: &str, image: &str, labels: &ContainerLabels) -> CommandResult<BTreeSet<String>> {
    if labels.is_empty() {
        return Ok(BTreeSet::new());
    }
    let failed = |reason: &dyn std::fmt::Display| {
        CommandError::failed(format!("cannot read the labels of the image {image} from {runtime}: {reason}"))
    };
    let mut command = local_command(runtime);
    command.args(["image", "inspect", "--format", "{{json .Config}}", "--", image]);
    let output = output_within(command, INSPECT_TIMEOUT).map_err(|error| failed(&error))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr).trim()));
    }
    let config: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|error| failed(&error))?;
    let inherited = labels.iter().filter(|&(key, value)| config["Labels"][key] == **value);
    Ok(inherited.map(|(key, _)| key.clone()).collect())
}

/// Returns the error for a container that no runtime has described. Its message has each runtime's reason.
///
/// If all commands have ended by themselves, it is [`CommandError::NoSuchContainer`], after which callers try the
/// agent's names. That includes a client whose daemon is stopped: an unused installation of Docker must not hide
/// the containers of other runtimes.
fn not_found(name: &str, misses: &[Miss]) -> CommandError {
    let mut parts = vec![format!("there is no network namespace, process or container {name:?}")];
    parts.extend(misses.iter().map(Miss::to_string));
    let message = parts.join("; ");
    if misses.iter().all(|miss| matches!(miss, Miss::NoDescription { .. })) {
        CommandError::NoSuchContainer(message)
    } else {
        CommandError::failed(message)
    }
}

/// Parses an answer in [`INSPECT_FORMAT`]. `None` if its first line is incomplete.
///
/// # Errors
/// Returns an error if the container is not running, or if its process ID or its labels are malformed.
fn parse_answer(name: &str, answer: &str) -> CommandResult<Option<Container>> {
    let mut lines = answer.lines();
    let (first_line, labels) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let mut words = first_line.split_whitespace();
    let (Some(id), Some(process_id)) = (words.next(), words.next()) else { return Ok(None) };
    let process_id = parse_running_process(name, process_id)?;
    let Some(container_name) = words.next() else { return Ok(None) };
    let host_name = words.next();

    Ok(Some(Container {
        id: id.to_owned(),
        netns: namespace_of_process(process_id),
        names: dns_names(container_name, host_name),
        labels: parse_labels(name, labels)?,
        labels_of_image: BTreeSet::new(),
    }))
}

/// Parses the process ID of the container `name`. Runtimes report 0 for a container that is not running.
fn parse_running_process(name: &str, process_id: &str) -> CommandResult<u32> {
    match process_id.parse() {
        Ok(0) => Err(CommandError::NoOwnNamespace(format!(
            "the container {name} is not running, so it has no address. `weave attach` needs a running container"
        ))),
        Ok(process_id) => Ok(process_id),
        Err(error) => Err(CommandError::failed(format!(
            "cannot read the process ID {process_id:?} of the container {name}: {error}"
        ))),
    }
}

/// Parses the labels of the container `name`. Runtimes report `null` for a container without labels.
fn parse_labels(name: &str, json: &str) -> CommandResult<ContainerLabels> {
    let labels: Option<ContainerLabels> = serde_json::from_str(json).map_err(|error| {
        CommandError::failed(format!("cannot read the labels of the container {name}: {error}"))
    })?;
    Ok(labels.unwrap_or_default())
}

/// Returns the container's name without Docker's leading slash and, if it has one, its absolute host name.
fn dns_names(container_name: &str, host_name: Option<&str>) -> Vec<String> {
    let mut names = vec![container_name.trim_start_matches('/').to_owned()];
    if let Some(host_name) = host_name.map(|name| name.trim_end_matches('.'))
        && !host_name.is_empty()
    {
        names.push(format!("{host_name}."));
    }
    names
}

fn inspect_command(runtime: &str, name: &str) -> Command {
    let mut command = local_command(runtime);
    command.args(["container", "inspect", "--format", INSPECT_FORMAT, "--", name]);
    command
}

fn local_command(runtime: &str) -> Command {
    let mut command = Command::new(runtime);
    // Ask the runtime of this machine, because the process ID of a remote container would be useless.
    command.env_remove("DOCKER_HOST").env_remove("CONTAINER_HOST").env_remove("CONTAINER_CONNECTION");
    command.env("DOCKER_CONTEXT", "default");
    command
}

/// Runs a program and returns its output. Kills it after `limit`.
fn output_within(mut command: Command, limit: Duration) -> io::Result<Output> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // The output may not fit into a pipe, and the program cannot end until it is read.
    let stdout = read_in_thread(child.stdout.take());
    let stderr = read_in_thread(child.stderr.take());

    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::new(ErrorKind::TimedOut, format!("no answer within {limit:?}")));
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
