//! The destination of `weave trace` and `weave policy why`: `TO PORT`, `TO:PORT` or a URL.

use std::net::IpAddr;
use std::str::FromStr;

use weave_settings::values::{PortArg, Url};

use crate::error::{CommandError, CommandResult};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Destination {
    /// A pod, container, node or address.
    pub name: String,
    /// The port. `None` for a ping.
    pub port: Option<PortArg>,
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(Url { scheme, host, port, .. }) = Url::parse(text) {
            let port = match (scheme.as_str(), port) {
                ("udp", Some(port)) => &format!("{port}/udp"),
                (_, Some(port)) => port,
                ("http", None) => "80",
                ("https", None) => "443",
                (_, None) => return Err(format!("add the port after {host}")),
            };
            return Ok(Self { name: host.to_owned(), port: Some(port.parse()?) });
        }
        let bare = |name: &str| {
            name.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(name).to_owned()
        };
        // The colons of an IPv6 address do not begin a port. `weave ps` prints it with a prefix length.
        let with_prefix = text.split_once('/').filter(|(_, prefix)| prefix.parse::<u8>().is_ok());
        let is_address = bare(with_prefix.map_or(text, |(address, _)| address)).parse::<IpAddr>().is_ok();
        let (name, port) = match text.rsplit_once(':') {
            Some(parts) if !is_address => parts,
            Some(_) | None => return Ok(Self { name: bare(text), port: None }),
        };
        let port: PortArg = port.parse().map_err(|_| {
            format!("the port {port:?} is invalid: write a number from 1 to 65535, then /UDP if needed")
        })?;
        Ok(Self { name: bare(name), port: Some(port) })
    }
}

impl Destination {
    /// Adds the port of a separate argument. Fails if the destination has another one.
    pub(super) fn with_port(&self, port: Option<PortArg>) -> CommandResult<Self> {
        if let (Some(own), Some(other)) = (self.port, port)
            && (own.protocol != other.protocol || own.number != other.number)
        {
            return Err(CommandError::usage("the destination has two ports: write TO:PORT or TO PORT"));
        }
        Ok(Self { name: self.name.clone(), port: port.or(self.port) })
    }
}
