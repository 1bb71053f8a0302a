//! The address or name of a peer that the operator wants to connect to.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The longest name that DNS can hold (RFC 1035 section 2.3.4).
const MAX_NAME: usize = 253;

/// The address or name of a peer, written as `host`, `host:port` or `[IPv6]:port`. Names are resolved again at intervals.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Target {
    host: Host,
    port: Option<u16>,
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
}

impl Target {
    /// Returns the address, with `port` if the target has none. Returns `None` if the target is a name.
    pub fn literal(&self, port: u16) -> Option<SocketAddr> {
        match &self.host {
            Host::Ip(ip) => Some(SocketAddr::new(*ip, self.port.unwrap_or(port))),
            Host::Name(_) => None,
        }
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
}

impl FromStr for Target {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        if text.is_empty() {
            return Err(TargetError::Empty);
        }
        if let Ok(ip) = text.parse::<Ipv6Addr>() {
            return ip_target(text, IpAddr::V6(ip), None);
        }
        if let Some(bracketed) = text.strip_prefix('[') {
            let (ip, rest) = bracketed.split_once(']').ok_or_else(|| TargetError::Host(text.to_owned()))?;
            let ip: Ipv6Addr = ip.parse().map_err(|_| TargetError::Host(text.to_owned()))?;
            let port = match rest.strip_prefix(':') {
                Some(port) => Some(parse_port(text, port)?),
                None if rest.is_empty() => None,
                None => return Err(TargetError::Port(text.to_owned())),
            };
            return ip_target(text, IpAddr::V6(ip), port);
        }
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, Some(parse_port(text, port)?)),
            None => (text, None),
        };
        match host.parse::<IpAddr>() {
            Ok(ip) => ip_target(text, ip, port),
            Err(_) if is_name(host) => Ok(Self { host: Host::Name(host.to_ascii_lowercase()), port }),
            Err(_) => Err(TargetError::Host(text.to_owned())),
        }
    }
}

fn ip_target(text: &str, ip: IpAddr, port: Option<u16>) -> Result<Target, TargetError> {
    if ip.is_unspecified() || ip.is_multicast() {
        return Err(TargetError::Nowhere(text.to_owned()));
    }
    Ok(Target { host: Host::Ip(ip), port })
}

fn parse_port(text: &str, port: &str) -> Result<u16, TargetError> {
    port.parse().ok().filter(|&port| port != 0).ok_or_else(|| TargetError::Port(text.to_owned()))
}

/// Returns whether `host` can be a DNS name. A text of digits and dots is a mistyped address.
fn is_name(host: &str) -> bool {
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    };
    let host = host.strip_suffix('.').unwrap_or(host);
    let looks_like_address = host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    !looks_like_address && host.len() <= MAX_NAME && host.split('.').all(label)
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.port) {
            (Host::Ip(IpAddr::V6(ip)), Some(port)) => write!(f, "[{ip}]:{port}"),
            (Host::Ip(ip), Some(port)) => write!(f, "{ip}:{port}"),
            (Host::Ip(ip), None) => write!(f, "{ip}"),
            (Host::Name(name), Some(port)) => write!(f, "{name}:{port}"),
            (Host::Name(name), None) => f.write_str(name),
        }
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
