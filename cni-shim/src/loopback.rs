//! The verbs of the plugin `loopback`, which sets a pod's interface `lo` up. They need no agent.
//!
//! containerd calls this plugin for each pod, in addition to the plugin of the pod's network.

use weave_proto::local::cni::{CniError, ErrorCode};

use crate::ShimOutput;
use crate::conf::Conf;
use crate::env::{Environment, Verb};
use crate::netns::{LOOPBACK, PodNetns};
use crate::result::{CniResult, Interface, Ip};
use crate::verbs::check_version;

/// Performs the verb. DEL leaves the interface up, because it ends with its namespace.
pub(crate) fn run(environment: &Environment, conf: &Conf) -> Result<ShimOutput, CniError> {
    check_version(environment.verb, conf.version)?;
    match environment.verb {
        Verb::Add => return add(&environment.netns, conf).map(Some),
        Verb::Check => check(&environment.netns)?,
        Verb::Del | Verb::Gc | Verb::Status | Verb::Version => {}
    }
    Ok(None)
}

/// Sets the interface up. Like the standard plugin, it passes the result of an earlier plugin on unchanged.
fn add(netns: &str, conf: &Conf) -> Result<serde_json::Value, CniError> {
    let pod = PodNetns::open(netns)?;
    pod.set_loopback_up().map_err(|error| failure(netns, &format!("cannot be set up: {error}")))?;
    let result = match &conf.prev_result {
        Some(earlier) => CniResult::read(earlier)?,
        None => loopback_result(netns),
    };
    Ok(result.to_json(conf.version))
}

fn check(netns: &str) -> Result<(), CniError> {
    match PodNetns::open(netns)?.has_carrier(LOOPBACK) {
        Ok(true) => Ok(()),
        Ok(false) => Err(failure(netns, "is down")),
        Err(error) => Err(failure(netns, &format!("cannot be read: {error}"))),
    }
}

fn failure(netns: &str, reason: &str) -> CniError {
    CniError::new(ErrorCode::Io, format!("the interface lo of {netns:?} {reason}"))
}

/// Returns the interface with its IPv4 address. `::1` is left out, because a pod without IPv6 lacks it.
fn loopback_result(netns: &str) -> CniResult {
    let loopback = Interface { name: LOOPBACK.to_owned(), sandbox: netns.to_owned(), ..Interface::default() };
    CniResult {
        interfaces: vec![loopback],
        ips: vec![Ip { address: "127.0.0.1/8".to_owned(), gateway: None, interface: Some(0) }],
        ..CniResult::default()
    }
}
