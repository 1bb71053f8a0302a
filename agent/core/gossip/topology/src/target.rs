//! The address or name of a peer that the operator wants to connect to.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The longest name that DNS can hold (RFC 1035 section 2.3.4).
const MAX_NAME: usize = 253;

/// The longest label of a name (RFC 1035 section 2.3.4).
const MAX_LABEL: usize = 63;

/// The beginning of a target that is dialled by TCP.
const TCP_SCHEME: &str = "tcp://";

/// The address or name of a peer, written as `host`, `host:port` or `[IPv6]:port`. Names are resolved again
/// at intervals. A *TCP target*, written as `tcp://host:port`, is dialled only if UDP does not reach its
/// peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Target {
    host: Host,
    port: Option<u16>,
    is_tcp: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Host {
    Ip(IpAddr),
    Name(String),
}

/// Why a text is no valid target.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum TargetError {
    #[error("the peer is empty: write host, host:port or [IPv6]:port")]
    Empty,
    #[error("{0:?}: the port must be a number from 1 to 65535")]
    Port(String),
    #[error("{0:?} is neither an IP address nor a host name: write host, host:port or [IPv6]:port")]
    Host(String),
    #[error("{0:?}: a peer cannot have an unspecified or multicast address")]
    Nowhere(String),
    #[error("{0:?} lacks the port: write tcp://host:port, with the --tcp-port of that node")]
    NoTcpPort(String),
}

impl Target {
    /// Returns the address of a target that is an IP literal. Returns `None` if the target is a name.
    pub fn literal(&self, default_port: u16) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.ip()?, self.port.unwrap_or(default_port)))
    }

    /// Returns the IP address. `None` if the target is a name.
    pub const fn ip(&self) -> Option<IpAddr> {
        match self.host {
            Host::Ip(ip) => Some(ip),
            Host::Name(_) => None,
        }
    }

    /// Returns the IP address and the port. `None` if the target is a name, or has no port.
    pub(crate) fn socket_addr(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.ip()?, self.port?))
    }

    /// Returns the name to resolve. `None` if the target is an address.
    pub fn name(&self) -> Option<&str> {
        match &self.host {
            Host::Ip(_) => None,
            Host::Name(name) => Some(name),
        }
    }

    /// Returns the port, if the target has one.
    pub const fn port(&self) -> Option<u16> {
        self.port
    }

    /// Returns whether this is a TCP target. It then has a port.
    pub const fn is_tcp(&self) -> bool {
        self.is_tcp
    }

    /// Returns the TCP target with the same host.
    #[must_use]
    pub fn with_tcp_port(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port: Some(port), is_tcp: true }
    }

    /// Returns the host and the port, without `tcp://`.
    pub fn authority(&self) -> String {
        match (&self.host, self.port) {
            (Host::Ip(ip), Some(port)) => SocketAddr::new(*ip, port).to_string(),
            (Host::Ip(ip), None) => ip.to_string(),
            (Host::Name(name), Some(port)) => format!("{name}:{port}"),
            (Host::Name(name), None) => name.clone(),
        }
    }

    pub(crate) fn has_host_of(&self, other: &Self) -> bool {
        self.host == other.host
    }

    fn from_authority(text: &str) -> Result<Self, TargetError> {
        let invalid_port = || TargetError::Port(text.to_owned());
        if text.is_empty() {
            return Err(TargetError::Empty);
        }
        // This comes first, because the last group of a bare IPv6 address would be taken for a port.
        if let Ok(ip) = text.parse::<Ipv6Addr>() {
            return ip_target(text, IpAddr::V6(ip), None);
        }

        if let Some(bracketed) = text.strip_prefix('[') {
            let (ip, rest) = bracketed.split_once(']').ok_or_else(|| TargetError::Host(text.to_owned()))?;
            let ip: Ipv6Addr = ip.parse().map_err(|_| TargetError::Host(text.to_owned()))?;
            let port = match rest.strip_prefix(':') {
                Some(port) => Some(parse_port(port).ok_or_else(invalid_port)?),
                None if rest.is_empty() => None,
                None => return Err(invalid_port()),
            };
            return ip_target(text, IpAddr::V6(ip), port);
        }

        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, Some(parse_port(port).ok_or_else(invalid_port)?)),
            None => (text, None),
        };
        match host.parse::<IpAddr>() {
            Ok(ip) => ip_target(text, ip, port),
            Err(_) if is_name(host) => {
                Ok(Self { host: Host::Name(host.to_ascii_lowercase()), port, is_tcp: false })
            }
            Err(_) => Err(TargetError::Host(text.to_owned())),
        }
    }
}

impl FromStr for Target {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        match text.split_at_checked(TCP_SCHEME.len()) {
            Some((scheme, authority)) if scheme.eq_ignore_ascii_case(TCP_SCHEME) => {
                let target = Self::from_authority(authority.trim_end_matches('/'))?;
                let port = target.port.ok_or_else(|| TargetError::NoTcpPort(text.to_owned()))?;
                Ok(target.with_tcp_port(port))
            }
            Some(_) | None => Self::from_authority(text),
        }
    }
}

/// Returns the UDP target at an address. `text` is what the operator has written, for the error.
fn ip_target(text: &str, ip: IpAddr, port: Option<u16>) -> Result<Target, TargetError> {
    if ip.is_unspecified() || ip.is_multicast() {
        return Err(TargetError::Nowhere(text.to_owned()));
    }
    Ok(Target { host: Host::Ip(ip), port, is_tcp: false })
}

/// Returns `None` unless `digits` is a number from 1 to 65535.
fn parse_port(digits: &str) -> Option<u16> {
    digits.parse().ok().filter(|&port| port != 0)
}

/// Returns whether `host` can be a DNS name. A text of digits and dots is a mistyped address.
fn is_name(host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let looks_like_address = host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    !looks_like_address && host.len() <= MAX_NAME && host.split('.').all(is_label)
}

/// Returns whether `label` may stand between the dots of a host name.
fn is_label(label: &str) -> bool {
    (1..=MAX_LABEL).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_tcp {
            f.write_str(TCP_SCHEME)?;
        }
        f.write_str(&self.authority())
    }
}

impl TryFrom<String> for Target {
    type Error = TargetError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Target> for String {
    fn from(target: Target) -> Self {
        target.to_string()
    }
}

#[cfg(test)]
mod tests;
