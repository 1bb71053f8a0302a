//! `weave-net`, the CNI plugin. Under the name `weave-ipam` it is an IPAM plugin for other CNI plugins. It is
//! also the network driver `weave` for podman 5, which no longer uses CNI ([`netavark`]). Under the name
//! `loopback` it stands in for the standard plugin ([`loopback`]), and under the name `portmap` it starts
//! that plugin ([`portmap`]).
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
mod ipam;
mod loopback;
mod netavark;
mod pending_del;
mod portmap;
mod prev_result;
mod result;
mod verbs;
mod version;

use std::ffi::OsStr;
use std::io::Write;
use std::process::ExitCode;

use serde::Serialize;
use serde_json::Value;
use weave_cni::{agent, netns};
use weave_proto::local::cni::CniError;

use crate::env::{Environment, Verb};
use crate::version::{VERSIONS, Version};

/// The JSON document that the shim prints on standard output. `None` for verbs without output.
type ShimOutput = Option<Value>;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os();
    let program = arguments.next().unwrap_or_default();
    let name = std::path::Path::new(&program).file_name().and_then(OsStr::to_str).unwrap_or_default();
    if name == "portmap" {
        print(&Failure::from(portmap::execute()).document());
        return ExitCode::FAILURE;
    }

    let first = arguments.next().unwrap_or_default();
    if first == "--version" || first == "-V" {
        return print_line(concat!("weave-net ", env!("CARGO_PKG_VERSION")));
    }
    let netns = arguments.next().unwrap_or_default();
    if let Some(exit) = netavark::run(&first.to_string_lossy(), netns.to_string_lossy().into_owned()) {
        return exit;
    }

    let Some(environment) = Environment::read() else { return print_usage() };
    match environment.and_then(|environment| run(&environment, name)) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(document)) => print(&document),
        Err(failure) => {
            print(&failure.document());
            ExitCode::FAILURE
        }
    }
}

/// Performs the verb as the plugin with this name.
fn run(environment: &Environment, name: &str) -> Result<ShimOutput, Failure> {
    // The reference library does not read standard input for this verb either.
    if environment.verb == Verb::Version {
        let document = VersionDocument { cni_version: Version::NEWEST.text(), supported_versions: &VERSIONS };
        return Ok(serde_json::to_value(document).ok());
    }

    let input = conf::read_input()?;
    let conf = conf::parse(&input)?;
    for warning in conf::warnings(&input) {
        // Runtimes log the standard error of plugins. Some close it, which is not an error.
        let _ = writeln!(std::io::stderr().lock(), "weave-net: {warning}");
    }

    let version = conf.version.text();
    let output = match name {
        "weave-ipam" => ipam::run(environment, &conf),
        "loopback" => loopback::run(environment, &conf),
        _ => verbs::run(environment, &conf, &input),
    };
    output.map_err(|error| Failure { version, error })
}

/// An error, and the CNI version of the document that reports it.
struct Failure {
    version: &'static str,
    error: CniError,
}

impl From<CniError> for Failure {
    fn from(error: CniError) -> Self {
        Self { version: Version::NEWEST.text(), error }
    }
}

impl Failure {
    fn document(&self) -> ErrorDocument<'_> {
        let CniError { code, msg, details } = &self.error;
        ErrorDocument { cni_version: self.version, code: u32::from(*code), details, msg }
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

/// Prints a JSON document on one line.
fn print(document: &impl Serialize) -> ExitCode {
    match serde_json::to_string(document) {
        Ok(text) => print_line(&text),
        Err(_) => ExitCode::FAILURE,
    }
}

fn print_line(text: &str) -> ExitCode {
    let written = writeln!(std::io::stdout().lock(), "{text}");
    if written.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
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
