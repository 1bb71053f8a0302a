//! Finds the address and the port at which `weave trace` tests a Service of Kubernetes.

use std::fmt;
use std::net::IpAddr;

use weave_proto::local::control::ServiceAddress;
use weave_proto::peer::trace::PacketContent;
use weave_settings::values::plain_name;

use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult};
use crate::family::Family;

pub(super) struct ServiceName {
    name: String,
    namespace: String,
}

impl ServiceName {
    /// Parses `NAME.NAMESPACE.svc`. The cluster's domain may follow.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let plain = plain_name(text);
        let labels: Vec<_> = plain.split('.').take_while(|part| is_dns_label(part)).collect();
        let [name, namespace, "svc", ..] = labels[..] else { return None };
        Some(Self { name: name.to_owned(), namespace: namespace.to_owned() })
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

pub(super) struct Service {
    name: ServiceName,
    listed: ServiceAddress,
}

impl Service {
    /// Asks the agent for the addresses and ports of a Service.
    pub(super) fn request(name: ServiceName, agent: &AgentClient) -> Result<Self, ClientError> {
        let listed = agent.service(&name.namespace, &name.name)?;
        Ok(Self { name, listed })
    }

    /// Returns the cluster IP of the `preferred` family, or else the only one.
    pub(super) fn address(&self, preferred: Family) -> IpAddr {
        match (preferred, self.listed.ipv6) {
            (Family::Ipv6, Some(ipv6)) => ipv6,
            (Family::Ipv6, None) | (Family::Ipv4, _) => self.listed.address,
        }
    }

    /// Returns the packet to send in place of the `requested` one. Fails if the Service lacks its port.
    ///
    /// Services answer no pings, so a ping becomes a packet to one of the ports. TCP is preferred, because
    /// many programs ignore an empty datagram.
    pub(super) fn packet(&self, requested: PacketContent) -> CommandResult<PacketContent> {
        let ports = &self.listed.ports;
        let port = if requested == PacketContent::Ping {
            ports.iter().find(|port| matches!(port, PacketContent::Tcp(_))).or_else(|| ports.first())
        } else {
            ports.iter().find(|port| **port == requested)
        };
        port.copied().ok_or_else(|| self.missing_port_error())
    }

    fn missing_port_error(&self) -> CommandError {
        let ports: Vec<_> = self.listed.ports.iter().map(ToString::to_string).collect();
        // The agent lists only TCP and UDP ports, and Kubernetes has just one other protocol.
        let list =
            if ports.is_empty() { "SCTP, which cannot be traced".to_owned() } else { ports.join(", ") };
        CommandError::usage(format!("the Service {} has only these ports: {list}", self.name))
    }
}

fn is_dns_label(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}
