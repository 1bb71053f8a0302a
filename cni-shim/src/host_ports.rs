//! Has the agent map ports of the node to a pod. A CNI runtime passes them to the shim only if the network has no
//! plugin `portmap`.

use weave_proto::local::cni::{Call, CniError, HostPorts, MapPorts};

use crate::agent::perform;
use crate::conf::Conf;
use crate::env::Environment;

/// Sends the host ports of an attached pod to the agent, if there are any.
pub(crate) fn map(environment: &Environment, conf: &Conf, host_ports: HostPorts) -> Result<(), CniError> {
    if host_ports.mappings.is_empty() {
        return Ok(());
    }
    let call = Call::MapPorts(MapPorts { key: environment.key.clone(), host_ports });
    perform(&conf.run_dir, call, &[])
        .map_err(|error| CniError { msg: format!("cannot map the host ports: {}", error.msg), ..error })
}
