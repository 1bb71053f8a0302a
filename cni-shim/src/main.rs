//! `weave-net`, the CNI plugin. Under the name `weave-ipam` it is an IPAM plugin for other CNI plugins. It is
//! also the network driver `weave` for podman 5, which no longer uses CNI ([`netavark`]). Under the name
//! `loopback` it stands in for the standard plugin ([`loopback`]).
//!
//! The container runtime starts this program for each pod, with the verb in the environment and the network's
//! configuration on standard input. The program is a shim: the agent does the work.
//!
//! 1. It checks the environment ([`mod@env`]) and the configuration ([`conf`]).
//! 2. It opens the pod's network namespace, and a netlink socket inside it ([`netns`]). With these two
//!    descriptors the agent can configure the pod without the capability SYS_ADMIN, which it would need to
//!    enter the namespace.
//! 3. It sends the request and the descriptors to the agent's unix socket ([`agent`]).
//! 4. It prints the agent's answer in the format of the configured CNI version ([`result`]).
//!
//! A pod can be deleted while the agent is down. Then the shim removes the pod's veth pair and leaves a file
//! for the agent ([`pending_del`]).
//!
//! The shim has few dependencies, so that it starts in about a millisecond.

mod conf;
mod delegate;
mod env;
mod host_ports;
mod ipam;
mod loopback;
mod netavark;
mod pending_del;
mod prev_result;
mod result;
mod verbs;
mod version;

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde::Serialize;
use serde_json::{Value, json};
use weave_cni::log::warn;
use weave_cni::{agent, netns};
use weave_proto::local::cni::CniError;

use crate::env::{Environment, Verb};
use crate::netavark::Subcommand;
use crate::version::{VERSIONS, Version};

/// The JSON document that the shim prints on standard output. `None` for verbs without output.
type ShimOutput = Option<Value>;

/// A CNI plugin that this program implements itself.
#[derive(Debug, Clone, Copy)]
enum Plugin {
    WeaveNet,
    WeaveIpam,
    Loopback,
}

/// What the program's name and arguments ask for.
enum Invocation {
    Cni(Plugin),
    Netavark { subcommand: Subcommand, netns: String },
    Version,
}

impl Invocation {
    fn parse(mut arguments: impl Iterator<Item = OsString>) -> Self {
        let program = arguments.next().map(PathBuf::from);
        let plugin = match program.as_deref().and_then(Path::file_name).and_then(OsStr::to_str) {
            Some("weave-ipam") => Plugin::WeaveIpam,
            Some("loopback") => Plugin::Loopback,
            // The main plugin is installed under several names.
            Some(_) | None => Plugin::WeaveNet,
        };

        // CNI runtimes pass no arguments.
        let mut arguments = arguments.map(|argument| argument.to_string_lossy().into_owned());
        let Some(first) = arguments.next() else { return Self::Cni(plugin) };
        if matches!(first.as_str(), "--version" | "-V") {
            return Self::Version;
        }
        match Subcommand::parse(&first) {
            // As with CNI_NETNS, a missing path is an empty one.
            Some(subcommand) => Self::Netavark { subcommand, netns: arguments.next().unwrap_or_default() },
            None => Self::Cni(plugin),
        }
    }
}

fn main() -> ExitCode {
    match Invocation::parse(std::env::args_os()) {
        Invocation::Cni(plugin) => serve_runtime(plugin),
        Invocation::Netavark { subcommand, netns } => netavark::run(subcommand, netns),
        Invocation::Version => print_line(concat!("weave-net ", env!("CARGO_PKG_VERSION"))),
    }
}

/// Performs the verb in the environment, and prints its result or its error.
fn serve_runtime(plugin: Plugin) -> ExitCode {
    let variables: Vec<_> = std::env::vars_os().collect();
    if !env::has_command(&variables) {
        return print_usage();
    }
    match run(plugin, &variables) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(document)) => print(&document),
        Err(failure) => failure.report(),
    }
}

fn run(plugin: Plugin, variables: &[(OsString, OsString)]) -> Result<ShimOutput, Failure> {
    let environment = Environment::parse(variables)?;
    // The reference library does not read standard input for this verb either.
    if environment.verb == Verb::Version {
        let document = VersionDocument { cni_version: Version::NEWEST.text(), supported_versions: &VERSIONS };
        return Ok(Some(json!(document)));
    }

    let input = conf::read_input()?;
    let conf = conf::parse(&input)?;
    for warning in conf::warnings(&input) {
        warn(warning);
    }

    let version = conf.version.text();
    let output = match plugin {
        Plugin::WeaveNet => verbs::run(&environment, &conf, &input),
        Plugin::WeaveIpam => ipam::run(&environment, &conf),
        Plugin::Loopback => loopback::run(&environment, &conf),
    };
    output.map_err(|error| Failure { version, error })
}

/// An error, and the CNI version of the document that reports it.
struct Failure {
    version: &'static str,
    error: CniError,
}

/// For errors that occur before the configuration's version is known.
impl From<CniError> for Failure {
    fn from(error: CniError) -> Self {
        Self { version: Version::NEWEST.text(), error }
    }
}

impl Failure {
    /// Prints the error for the runtime.
    fn report(&self) -> ExitCode {
        let CniError { code, msg, details } = &self.error;
        print(&ErrorDocument { cni_version: self.version, code: u32::from(*code), details, msg });
        ExitCode::FAILURE
    }
}

/// The output of the verb VERSION.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct VersionDocument {
    cni_version: &'static str,
    supported_versions: &'static [&'static str],
}

/// The output of a verb that has failed.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ErrorDocument<'a> {
    cni_version: &'static str,
    code: u32,
    #[serde(skip_serializing_if = "str::is_empty")]
    details: &'a str,
    msg: &'a str,
}

/// Prints a JSON document on one line. Returns the exit code for a program that ends with this output.
fn print(document: &impl Serialize) -> ExitCode {
    match serde_json::to_string(document) {
        Ok(text) => print_line(&text),
        Err(error) => {
            warn(format_args!("cannot encode the output: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn print_line(text: &str) -> ExitCode {
    match writeln!(std::io::stdout().lock(), "{text}") {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            warn(format_args!("cannot write to standard output: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Explains the program to an operator who starts it by hand.
fn print_usage() -> ExitCode {
    let text = format!(
        "weave-net {}: the CNI plugin of the weave network. Container runtimes start it.\n\
         CNI versions: {}. Under the name weave-ipam it assigns addresses for other CNI plugins.\n\
         Under the name loopback it sets a container's interface lo up.\n\
         podman 5 uses it as the network driver weave.\n",
        env!("CARGO_PKG_VERSION"),
        VERSIONS.join(", ")
    );
    let written = std::io::stderr().lock().write_all(text.as_bytes());
    if written.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
