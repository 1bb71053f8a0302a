//! Checks the host ports that a runtime requests.

use weave_proto::local::cni::{CniError, ErrorCode, PortMapping, PortProtocol};

/// Consecutive ports of the node, as a runtime has described them.
pub(crate) struct PortRequest<'a> {
    pub(crate) protocol: &'a str,
    /// Empty for all addresses.
    pub(crate) host_address: &'a str,
    pub(crate) host_port: i64,
    pub(crate) container_port: i64,
    pub(crate) count: u16,
}

impl PortRequest<'_> {
    pub(crate) fn check(&self) -> Result<PortMapping, CniError> {
        let invalid = |reason: String| {
            let msg = format!("cannot map the host port {}: {reason}", self.host_port);
            CniError::new(ErrorCode::InvalidConfig, msg)
        };
        let port = |number: i64| {
            let port = u16::try_from(number).ok().filter(|&port| port > 0);
            port.ok_or_else(|| invalid(format!("{number} is not a port from 1 to 65535")))
        };
        let protocol = PortProtocol::from_name(self.protocol)
            .ok_or_else(|| invalid(format!("the protocol {:?} is not tcp, udp or sctp", self.protocol)))?;
        let host_address = match self.host_address {
            "" => None,
            text => Some(text.parse().map_err(|_| invalid(format!("{text:?} is not an IP address")))?),
        };
        Ok(PortMapping {
            protocol,
            host_address,
            host_port: port(self.host_port)?,
            container_port: port(self.container_port)?,
            count: self.count,
        })
    }
}
