//! The verbs of the plugin `loopback`, which sets a pod's interface `lo` up. They need no agent.
//!
//! containerd calls this plugin for each pod, in addition to the plugin of the pod's network.

use weave_proto::local::cni::{CniError, ErrorCode};

use crate::ShimOutput;
use crate::conf::Conf;
use crate::env::{Environment, Verb};
use crate::netns::PodNetns;
use crate::result::{CniResult, Interface, Ip};
use crate::verbs::check_version;

/// Performs the verb. DEL leaves the interface up, because it ends with its namespace.
pub(crate) fn run(environment: &Environment, conf: &Conf) -> Result<ShimOutput, CniError> {
    check_version(environment.verb, conf.version)?;
    let netns = &environment.netns;
    match environment.verb {
        Verb::Add => {
            let started = PodNetns::open(netns)?.set_loopback_up();
            started.map_err(|error| failure(netns, &format!("cannot be set up: {error}")))?;
            let result = match &conf.prev_result {
                Some(earlier) => CniResult::read(earlier)?,
                None => result(netns),
            };
            Ok(Some(result.to_json(conf.version)))
        }
        Verb::Check => match PodNetns::open(netns)?.is_up("lo") {
            Ok(true) => Ok(None),
            Ok(false) => Err(failure(netns, "is down")),
            Err(error) => Err(failure(netns, &format!("cannot be read: {error}"))),
        },
        Verb::Del | Verb::Gc | Verb::Status | Verb::Version => Ok(None),
    }
}

fn failure(netns: &str, reason: &str) -> CniError {
    CniError::new(ErrorCode::Io, format!("the interface lo of {netns:?} {reason}"))
}

/// Returns the interface with its IPv4 address. The kernel adds `::1` only if the pod has IPv6.
fn result(netns: &str) -> CniResult {
    let loopback = Interface { name: "lo".to_owned(), sandbox: netns.to_owned(), ..Interface::default() };
    CniResult {
        interfaces: vec![loopback],
        ips: vec![Ip { address: "127.0.0.1/8".to_owned(), gateway: None, interface: Some(0) }],
        ..CniResult::default()
    }
}
