//! Calls the IPAM plugin that the configuration names in `ipam.type`.
//!
//! As the CNI specification demands, the plugin is found in CNI_PATH, and gets the shim's environment.

use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde::Deserialize;
use serde_json::Value;
use weave_proto::local::cni::{CniError, DelegatedAddress, ErrorCode};

use crate::conf::{Dns, split_prefix};
use crate::env::{Environment, Verb};
use crate::result::{CniResult, ResultRoute};

/// The bits of a file's mode that let its owner, its group or others execute it.
const EXECUTE_BITS: u32 = 0o111;

/// An installed plugin, and what it is called with.
pub(crate) struct Delegate<'a> {
    name: &'a str,
    program: PathBuf,
    input: &'a [u8],
}

/// The address, routes and DNS settings that an IPAM plugin returned for ADD.
pub(crate) struct Lease {
    pub(crate) given: DelegatedAddress,
    pub(crate) routes: Vec<ResultRoute>,
    pub(crate) dns: Dns,
}

/// The document that a plugin prints if it fails.
#[derive(Deserialize)]
struct PluginError {
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

impl<'a> Delegate<'a> {
    /// Finds the plugin in CNI_PATH. `input` is the configuration that it gets on standard input.
    pub(crate) fn find(name: &'a str, environment: &Environment, input: &'a [u8]) -> Result<Self, CniError> {
        if name.contains('/') {
            let msg = format!("ipam.type: {name:?} is not the name of a plugin");
            return Err(CniError::new(ErrorCode::InvalidConfig, msg));
        }
        if environment.path.is_empty() {
            let msg =
                format!("required environment variable missing: CNI_PATH, to find the CNI plugin {name:?}");
            return Err(CniError::new(ErrorCode::InvalidEnvironment, msg));
        }

        let mut candidates = environment.path.iter().map(|dir| dir.join(name));
        let Some(program) = candidates.find(|path| is_executable(path)) else {
            let dirs: Vec<_> = environment.path.iter().map(|dir| dir.display().to_string()).collect();
            let msg = format!("there is no CNI plugin {name:?} in CNI_PATH {}", dirs.join(":"));
            return Err(CniError::new(ErrorCode::Io, msg));
        };
        Ok(Self { name, program, input })
    }

    /// Calls ADD and returns the address. Unless the result has exactly one valid address, calls DEL and
    /// returns an error.
    pub(crate) fn add(&self) -> Result<Lease, CniError> {
        let output = self.run(Verb::Add)?;
        self.parse_lease(&output).map_err(|error| self.release_after_failure(error))
    }

    /// Calls a verb whose output the shim does not need.
    pub(crate) fn forward(&self, verb: Verb) -> Result<(), CniError> {
        self.run(verb).map(drop)
    }

    /// Calls DEL because ADD failed, so that the plugin releases the address. Returns the error of ADD. If
    /// DEL fails too, its error is in the details.
    pub(crate) fn release_after_failure(&self, error: CniError) -> CniError {
        match self.forward(Verb::Del) {
            Ok(()) => error,
            Err(release_error) => {
                let details = format!("{} its address was not released: {release_error}", error.details);
                error.with_details(details.trim_start())
            }
        }
    }

    /// Parses the plugin's output for ADD.
    fn parse_lease(&self, output: &[u8]) -> Result<Lease, CniError> {
        let document: Value = serde_json::from_slice(output).map_err(|error| self.invalid_answer(&error))?;
        let result = CniResult::read(&document)?;

        let [ip] = result.ips.as_slice() else {
            let count = result.ips.len();
            let msg = format!(
                "the IPAM plugin {} returned {count} addresses, and a pod can have only one",
                self.name
            );
            return Err(CniError::new(ErrorCode::InvalidConfig, msg));
        };
        let Some((address, prefix)) = split_prefix(&ip.address) else {
            return Err(
                self.invalid_answer(&format!("{:?} is not an address with a prefix length", ip.address))
            );
        };
        let given = DelegatedAddress { address, prefix, gateway: ip.gateway };
        Ok(Lease { given, routes: result.routes, dns: result.dns })
    }

    /// Runs the plugin, and returns its standard output.
    fn run(&self, verb: Verb) -> Result<Vec<u8>, CniError> {
        let verb = verb.name();
        let output = self.spawn_and_wait(verb).map_err(|error| {
            let msg = format!("cannot run the CNI plugin {}: {error}", self.program.display());
            CniError::new(ErrorCode::Io, msg)
        })?;
        if output.status.success() {
            return Ok(output.stdout);
        }

        Err(self.failure(verb, &output))
    }

    /// Returns the error that a failed plugin has printed. If its output is anything else, as after a crash,
    /// the error has the exit status and that output.
    fn failure(&self, verb: &str, output: &Output) -> CniError {
        if let Ok(PluginError { code, msg, details }) = serde_json::from_slice(&output.stdout) {
            return CniError { code: code.into(), msg: format!("CNI plugin {}: {msg}", self.name), details };
        }
        let msg = format!("the CNI plugin {} failed on {verb}: {}", self.name, output.status);
        CniError::new(ErrorCode::Internal, msg).with_details(String::from_utf8_lossy(&output.stdout).trim())
    }

    fn spawn_and_wait(&self, command: &str) -> io::Result<Output> {
        let mut child = Command::new(&self.program)
            .env("CNI_COMMAND", command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        // A plugin reads its configuration before it prints a result, so the two pipes cannot block each other.
        let written = match child.stdin.take() {
            Some(mut stdin) => stdin.write_all(self.input),
            None => Ok(()),
        };
        // Reap the child even if the write has failed.
        let output = child.wait_with_output()?;
        match written {
            Ok(()) => Ok(output),
            // A plugin may exit without reading all of its input.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(output),
            Err(error) => Err(error),
        }
    }

    fn invalid_answer(&self, reason: &dyn std::fmt::Display) -> CniError {
        let msg = format!("cannot read the answer of the CNI plugin {}: {reason}", self.name);
        CniError::new(ErrorCode::Decode, msg)
    }
}

/// Returns false also if the path cannot be examined, so that the search goes on in the next directory.
fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & EXECUTE_BITS != 0)
}
