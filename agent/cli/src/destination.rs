//! The destination of `weave trace` and `weave policy why`: `TO PORT`, `TO:PORT` or a URL.

use std::net::IpAddr;
use std::str::FromStr;

use weave_settings::values::{PortArg, Url, ValueError};

use crate::error::{CommandError, CommandResult};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Destination {
    /// A pod, container, node or address.
    pub name: String,
    /// The port. `None` for a ping.
    pub port: Option<PortArg>,
}

/// Why a text is no destination.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DestinationError {
    #[error("add the port after {host}")]
    IncompleteUrl { host: String },
    #[error(transparent)]
    InvalidUrlPort(ValueError),
    #[error("the port {0:?} is invalid: write a number from 1 to 65535, then /UDP if needed")]
    InvalidPort(String, #[source] ValueError),
}

impl FromStr for Destination {
    type Err = DestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(url) = Url::parse(text) {
            return Ok(Self { port: Some(port_of_url(&url)?), name: url.host });
        }

        match text.rsplit_once(':') {
            // The colons of an IPv6 address do not begin a port.
            Some((name, port)) if !is_address(text) => {
                let port =
                    port.parse().map_err(|error| DestinationError::InvalidPort(port.to_owned(), error))?;
                Ok(Self { name: without_brackets(name).to_owned(), port: Some(port) })
            }
            Some(_) | None => Ok(Self { name: without_brackets(text).to_owned(), port: None }),
        }
    }
}

/// Returns the port that a URL names, or else the well-known one of its scheme.
fn port_of_url(url: &Url) -> Result<PortArg, DestinationError> {
    let port = match (url.scheme.as_str(), url.port) {
        (protocol @ ("udp" | "sctp"), Some(port)) => &format!("{port}/{protocol}"),
        (_, Some(port)) => &port.to_string(),
        ("http", None) => "80",
        ("https", None) => "443",
        (_, None) => return Err(DestinationError::IncompleteUrl { host: url.host.clone() }),
    };
    port.parse().map_err(DestinationError::InvalidUrlPort)
}

/// Returns whether the text is an IP address. It may have a prefix length, as in the output of `weave ps`.
fn is_address(text: &str) -> bool {
    let address = match text.split_once('/') {
        Some((address, prefix)) if prefix.parse::<u8>().is_ok() => address,
        Some(_) | None => text,
    };
    without_brackets(address).parse::<IpAddr>().is_ok()
}

fn without_brackets(name: &str) -> &str {
    name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name)
}

impl Destination {
    /// Adds the port of a separate argument. Fails if the destination has another one.
    pub(super) fn with_port(&self, port: Option<PortArg>) -> CommandResult<Self> {
        // `80` and `80/TCP` are the same port, although they differ as a `PortArg`.
        if let (Some(own), Some(other)) = (self.port, port)
            && (own.protocol != other.protocol || own.number != other.number)
        {
            return Err(CommandError::usage("the destination has two ports: write TO:PORT or TO PORT"));
        }
        Ok(Self { name: self.name.clone(), port: port.or(self.port) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_with_an_invalid_port_is_refused() {
        for text in ["http://db:0", "http://db:65536", "http://db:x/", "http://db:99999/80"] {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }

    #[test]
    fn scheme_of_a_url_names_the_protocol() {
        for protocol in ["tcp", "udp", "sctp"] {
            let url: Destination = format!("{protocol}://db:9").parse().unwrap();
            let plain: Destination = format!("db:9/{protocol}").parse().unwrap();
            assert_eq!(url.port.unwrap().protocol, plain.port.unwrap().protocol);
        }
    }
}
