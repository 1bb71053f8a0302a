//! Chooses the node's ports for a container of Docker, and reserves each with a socket.
//!
//! Docker reserves no port for a driver, and the rules for host ports would silently take a port from its owner. So the
//! agent binds a socket to each port, as Docker does for its bridges. The socket never listens: the rules translate
//! all packets for it.

mod sockets;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;

use weave_proto::local::cni::{HostPorts, PortMapping, PortProtocol};

/// How often the kernel is asked for a free port. One may be taken in the other IP family, or by a host port.
const MAX_OPEN_PORT_ATTEMPTS: usize = 32;

/// A request to publish one port of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortBinding {
    /// The protocol.
    pub protocol: PortProtocol,
    /// The node's address, as in [`PortMapping`].
    pub host_address: Option<IpAddr>,
    /// The node's ports, of which the first free one is used. `None` means any port.
    pub host_ports: Option<RangeInclusive<u16>>,
    /// The container's port.
    pub container_port: u16,
}

/// Why a port cannot be published.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReserveError {
    #[error("cannot publish {port}: it is already allocated to {holder}")]
    Taken { port: String, holder: String },
    #[error("cannot publish {port}: it is already allocated to another program of the node")]
    InUse { port: String },
    #[error("cannot publish {port}: {error}")]
    Socket { port: String, error: io::Error },
    #[error("cannot publish port {container_port}: {ports} of the node are all in use")]
    NoFreePort { container_port: u16, ports: String },
    #[error(
        "cannot publish port {container_port} at {address}: the container needs an IPv6 address for that, and ::1 never \
         works; use an IPv4 address of the node"
    )]
    NoIpv6 { container_port: u16, address: IpAddr },
}

/// The ports that lead to containers.
#[derive(Debug, Default)]
pub(crate) struct MappedPorts(BTreeMap<(PortProtocol, u16), Vec<Holder>>);

/// The node's address in a mapping, and the name of its container.
type Holder = (Option<IpAddr>, String);

impl MappedPorts {
    /// Adds the ports of a mapping. `holder` names their container in errors.
    pub(crate) fn add(&mut self, mapping: &PortMapping, holder: &str) {
        for (port, _) in mapping.port_pairs() {
            self.0
                .entry((mapping.protocol, port))
                .or_default()
                .push((mapping.host_address, holder.to_owned()));
        }
    }

    /// Returns who has the first port of a mapping at any of its addresses.
    fn holder(&self, mapping: &PortMapping) -> Option<&str> {
        let mut holders = self.0.get(&(mapping.protocol, mapping.host_port))?.iter();
        holders
            .find(|(address, _)| overlap(*address, mapping.host_address))
            .map(|(_, holder)| holder.as_str())
    }
}

fn overlap(one: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return true };
    one.is_ipv4() == other.is_ipv4() && (one == other || one.is_unspecified() || other.is_unspecified())
}

/// The sockets that hold the ports of one container. Dropping it frees the ports.
#[derive(Debug, Default)]
pub(crate) struct Reservation(BTreeMap<(PortProtocol, SocketAddr), OwnedFd>);

impl Reservation {
    /// Chooses and reserves a port for each of the `bindings` of a container with these `addresses`.
    pub(crate) fn choose(
        bindings: Vec<PortBinding>,
        addresses: Vec<IpAddr>,
        mut mapped: MappedPorts,
    ) -> Result<(Self, HostPorts), ReserveError> {
        let mut bindings = without_unusable_ipv6(bindings, &addresses)?;
        // A choice must not take the port that another binding names. Docker sends them in random order.
        bindings.sort_by_key(|binding| {
            (binding.host_ports.as_ref().map_or(usize::MAX, ExactSizeIterator::len), binding.container_port)
        });

        let mut reservation = Self::default();
        let mut mappings = Vec::new();
        for binding in &bindings {
            let mapping = reservation.reserve_any(binding, &addresses, &mapped)?;
            mapped.add(&mapping, "this container");
            mappings.push(mapping);
        }
        Ok((reservation, HostPorts { addresses, mappings: merge_ranges(mappings) }))
    }

    /// Reserves those of the stored ports that have no socket yet. Continues after an error, and returns the first.
    pub(crate) fn complete(&mut self, ports: &HostPorts) -> Result<(), ReserveError> {
        let mut outcome = Ok(());
        for mapping in &ports.mappings {
            for (host_port, container_port) in mapping.port_pairs() {
                let single = PortMapping { host_port, container_port, count: 1, ..*mapping };
                let reserved = self.reserve(single, &ports.addresses, &MappedPorts::default()).map(drop);
                outcome = outcome.and(reserved);
            }
        }
        outcome
    }

    /// Reserves the first free port of a binding.
    fn reserve_any(
        &mut self,
        binding: &PortBinding,
        addresses: &[IpAddr],
        mapped: &MappedPorts,
    ) -> Result<PortMapping, ReserveError> {
        let &PortBinding { protocol, host_address, container_port, .. } = binding;
        let at = |host_port| PortMapping { protocol, host_address, host_port, container_port, count: 1 };
        let (candidates, ports) = match &binding.host_ports {
            Some(range) if range.len() == 1 => return self.reserve(at(*range.start()), addresses, mapped),
            Some(range) => {
                (Vec::from_iter(range.clone()), format!("the ports {}-{}", range.start(), range.end()))
            }
            None => (vec![0; MAX_OPEN_PORT_ATTEMPTS], "the ephemeral ports".to_owned()),
        };
        for port in candidates {
            match self.reserve(at(port), addresses, mapped) {
                Err(ReserveError::Taken { .. } | ReserveError::InUse { .. }) => {}
                other => return other,
            }
        }
        Err(ReserveError::NoFreePort { container_port, ports })
    }

    /// Reserves one port in all its IP families, or in none. The kernel chooses the port if it is 0.
    fn reserve(
        &mut self,
        mut mapping: PortMapping,
        addresses: &[IpAddr],
        mapped: &MappedPorts,
    ) -> Result<PortMapping, ReserveError> {
        let check = |mapping: &PortMapping| match mapped.holder(mapping) {
            Some(holder) => Err(ReserveError::Taken { port: mapping.to_string(), holder: holder.to_owned() }),
            None => Ok(()),
        };
        check(&mapping)?;

        let mut bound = Vec::new();
        for address in node_addresses(mapping.host_address, addresses) {
            let wanted = SocketAddr::new(address, mapping.host_port);
            if self.0.contains_key(&(mapping.protocol, wanted)) {
                continue;
            }
            let (socket, local) = sockets::bind(mapping.protocol, wanted).map_err(|error| {
                let port = mapping.to_string();
                if error.kind() == ErrorKind::AddrInUse {
                    ReserveError::InUse { port }
                } else {
                    ReserveError::Socket { port, error }
                }
            })?;
            mapping.host_port = local.port();
            bound.push(((mapping.protocol, local), socket));
        }
        // The kernel does not know the host ports of CNI runtimes, which have no socket.
        check(&mapping)?;
        self.0.extend(bound);
        Ok(mapping)
    }
}

/// Returns the addresses to bind for a container with these `addresses`.
fn node_addresses(host_address: Option<IpAddr>, addresses: &[IpAddr]) -> Vec<IpAddr> {
    let unspecified = |address: &IpAddr| match address {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    host_address.map_or_else(|| addresses.iter().map(unspecified).collect(), |address| vec![address])
}

/// Leaves out the bindings for IPv6 that cannot work. Many Compose files name both families, so that is an error only if
/// it leaves a port of the container unpublished.
fn without_unusable_ipv6(
    bindings: Vec<PortBinding>,
    addresses: &[IpAddr],
) -> Result<Vec<PortBinding>, ReserveError> {
    let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);
    let is_usable = |address: IpAddr| address.is_ipv4() || (has_ipv6 && !address.is_loopback());
    let (usable, unusable): (Vec<_>, Vec<_>) =
        bindings.into_iter().partition(|binding| binding.host_address.is_none_or(is_usable));
    for PortBinding { protocol, host_address, container_port, .. } in unusable {
        let is_published =
            usable.iter().any(|other| (other.protocol, other.container_port) == (protocol, container_port));
        if let Some(address) = host_address.filter(|_| !is_published) {
            return Err(ReserveError::NoIpv6 { container_port, address });
        }
    }
    Ok(usable)
}

/// Joins mappings of consecutive ports, because Docker sends a range port by port.
fn merge_ranges(mut mappings: Vec<PortMapping>) -> Vec<PortMapping> {
    mappings.sort_unstable();
    mappings.dedup_by(|next, range| {
        let continues = (next.protocol, next.host_address) == (range.protocol, range.host_address)
            && range.host_port.checked_add(range.count) == Some(next.host_port)
            && range.container_port.checked_add(range.count) == Some(next.container_port);
        range.count += u16::from(continues);
        continues
    });
    mappings
}

#[cfg(test)]
mod tests;
