//! Has the agent map ports of the node to a pod. The runtime passes them to the shim only if the network has no
//! plugin `portmap`.

use weave_cni::log::warn;
use weave_proto::local::cni::{Call, CniError, ErrorCode, HostPorts, MapPorts, PORTMAP_BUNDLE};

use crate::agent::perform;
use crate::conf::Conf;
use crate::delegate::Delegate;
use crate::env::{Environment, Verb};

/// Sends the host ports of an attached pod to the agent, if there are any.
pub(crate) fn map(environment: &Environment, conf: &Conf, host_ports: HostPorts) -> Result<(), CniError> {
    if host_ports.mappings.is_empty() {
        return Ok(());
    }
    let call = Call::MapPorts(MapPorts { key: environment.key.clone(), host_ports });
    perform(&conf.run_dir, call, &[]).map_err(|error| {
        // An agent cannot decode a call that it does not know.
        if error.code == ErrorCode::Decode {
            return CniError::new(ErrorCode::TryAgain, "the running agent cannot map host ports")
                .with_details(format!("restart it with the release of this plugin; it says: {}", error.msg));
        }
        CniError { msg: format!("cannot map the host ports: {}", error.msg), ..error }
    })
}

/// Removes the rules of a pod that may have got its host ports from the `portmap` that the image of 0.5.0 installed.
/// That plugin is no longer in the network, so the runtime does not call it.
///
/// A failure is only a warning. The plugin always fails on a node without `iptables`, where it has made no rules.
pub(crate) fn unmap_with_bundled_plugin(environment: &Environment, conf: &Conf, input: &[u8]) {
    let has_host_ports = conf.host_ports.as_ref().is_ok_and(|mappings| !mappings.is_empty());
    if !has_host_ports || !environment.path.iter().any(|dir| dir.join(PORTMAP_BUNDLE).is_dir()) {
        return;
    }
    let removed = Delegate::find("portmap", environment, input).and_then(|plugin| plugin.forward(Verb::Del));
    if let Err(error) = removed {
        warn(format_args!("rules of the plugin portmap may be left: {error}"));
    }
}
