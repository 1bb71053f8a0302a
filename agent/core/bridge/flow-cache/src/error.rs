//! The errors of the flow cache. `weave status` shows their texts.

use std::io;

use aya::EbpfError;
use aya::maps::MapError;
use aya::programs::ProgramError;
use weave_kernel::KernelError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why the cache cannot start, or cannot forward some packets.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the agent lacks the capability BPF")]
    NotPermitted,
    #[error("the kernel lacks TCX, which Linux has since 6.6")]
    NoTcx,
    #[error("the kernel or a seccomp profile refuses BPF maps")]
    MapsRefused(#[source] EbpfError),
    #[error("the kernel refuses the program {name}")]
    ProgramRefused { name: &'static str, source: LoadError },
    #[error("the map {0} is missing")]
    MissingMap(&'static str),
    #[error("the program {0} is missing")]
    MissingProgram(&'static str),

    #[error("cannot attach a program to {device}")]
    Attach { device: String, source: ProgramError },
    #[error("cannot count the programs of {device}")]
    CountPrograms { device: String, source: io::Error },
    #[error("cannot configure the programs")]
    Configure(#[source] MapError),

    #[error("there are too many busy flows, and some take the ordinary way")]
    TooManyFlows,
    #[error("cannot add a flow")]
    AddFlow(#[source] MapError),
    #[error("cannot remove a flow")]
    RemoveFlow(#[source] MapError),
    #[error("cannot count a flow")]
    CountFlow(#[source] MapError),

    #[error("there are too many busy peers, and some have no shortcut")]
    TooManyPeers,
    #[error("cannot add a peer")]
    AddPeer(#[source] MapError),
    #[error("cannot remove a peer")]
    RemovePeer(#[source] MapError),

    #[error("cannot list the devices")]
    ListDevices(#[source] io::Error),
    #[error("cannot look up a device")]
    FindDevice(#[source] io::Error),
    #[error("cannot look up a route")]
    FindRoute(#[source] io::Error),
    #[error("cannot look up the FDB entry of a peer")]
    FindFdbEntry(#[source] io::Error),

    #[error("cannot list the tracked connections")]
    ListConnections(#[source] io::Error),
    #[error("cannot read a tracked connection")]
    ReadConnection(#[source] io::Error),
    #[error("cannot change a tracked connection")]
    ChangeConnection(#[source] io::Error),

    #[error(transparent)]
    Poll(io::Error),
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error(transparent)]
    Map(#[from] MapError),
    #[error(transparent)]
    Program(#[from] ProgramError),
}

/// Why a program could not be loaded. Unlike [`ProgramError`], it has at most one line of the verifier's log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error("{error}: {verdict}")]
    Rejected { error: io::Error, verdict: String },
    /// The system call has failed without a verdict of the verifier.
    #[error(transparent)]
    Syscall(io::Error),
    #[error(transparent)]
    Other(ProgramError),
}

impl From<ProgramError> for LoadError {
    fn from(error: ProgramError) -> Self {
        let ProgramError::LoadError { io_error, verifier_log } = error else { return Self::Other(error) };
        match verdict(&verifier_log.to_string()) {
            Some(verdict) => Self::Rejected { error: io_error, verdict: verdict.to_owned() },
            None => Self::Syscall(io_error),
        }
    }
}

/// Returns the verdict in a log of the verifier: the line between the instructions and the statistics.
fn verdict(log: &str) -> Option<&str> {
    const STATISTICS: [&str; 3] = ["processed ", "verification time", "stack depth"];
    log.lines().rfind(|line| !STATISTICS.iter().any(|prefix| line.starts_with(prefix)))
}

/// Returns the texts of an error and of its sources, separated by colons.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", describe(source)),
        None => error.to_string(),
    }
}

/// Consumes all results, and returns the first error. The status has room for one, so the others are logged.
pub(crate) fn first_error(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let mut errors = results.into_iter().filter_map(Result::err);
    let Some(first) = errors.next() else { return Ok(()) };
    for error in errors {
        tracing::debug!(error = describe(&error), "another step of the flow cache has failed");
    }
    Err(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_has_each_cause_once() {
        let source =
            LoadError::Rejected { error: io::Error::other("denied"), verdict: "R0 !read_ok".to_owned() };
        let error = Error::ProgramRefused { name: "weave_repeat", source };
        assert_eq!(describe(&error), "the kernel refuses the program weave_repeat: denied: R0 !read_ok");
    }

    #[test]
    fn verdict_is_the_last_line_before_the_statistics() {
        assert_eq!(
            verdict("0: (95) exit\nR0 !read_ok\nstack depth 0\nprocessed 1 insns\n"),
            Some("R0 !read_ok")
        );
        assert_eq!(verdict("processed 0 insns\n"), None);
    }
}
