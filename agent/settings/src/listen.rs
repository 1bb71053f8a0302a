//! The address of a server: TCP, a unix socket, or none.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use weave_os::text::trim;

use super::values::is_off;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddress {
    /// The server is off.
    Off,
    Tcp(SocketAddr),
    /// The absolute path of a unix socket.
    Unix(PathBuf),
}

/// A text that is no [`ListenAddress`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no address to listen on: write IP:PORT, :PORT, the absolute path of a unix socket, or off")]
pub struct ListenAddressError(String);

impl FromStr for ListenAddress {
    type Err = ListenAddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = trim(text);
        if text.is_empty() || is_off(text) {
            return Ok(Self::Off);
        }
        if text.starts_with('/') {
            return Ok(Self::Unix(text.into()));
        }

        // A port alone means all addresses.
        let address = match text.strip_prefix(':') {
            Some(port) => port.parse().ok().map(|port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))),
            None => text.parse().ok(),
        };
        address.map(Self::Tcp).ok_or_else(|| ListenAddressError(text.to_owned()))
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Tcp(address) => write!(f, "{address}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_is_parsed() {
        let read = |text: &str| text.parse::<ListenAddress>();
        assert_eq!(read("off"), Ok(ListenAddress::Off));
        assert_eq!(read(""), Ok(ListenAddress::Off));
        assert_eq!(read("/run/weave/metrics"), Ok(ListenAddress::Unix("/run/weave/metrics".into())));
        assert_eq!(read("127.0.0.1:6784").unwrap().to_string(), "127.0.0.1:6784");
        assert_eq!(read(":6782").unwrap().to_string(), "[::]:6782");
    }

    #[test]
    fn error_names_the_invalid_address() {
        for text in ["6784", "localhost:6784", "127.0.0.1", ":x", "run/weave", "127.0.0.1:70000"] {
            let error = text.parse::<ListenAddress>().unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
    }
}
