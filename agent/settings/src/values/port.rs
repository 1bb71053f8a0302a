//! Parses ports, with or without a protocol.

use std::num::NonZeroU16;
use std::str::FromStr;

use weave_os::text::trim;
use weave_policy::Protocol;

use super::ValueError;

/// A port, written as `53`, `53/udp`, `udp/53` or `UDP 53`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortArg {
    /// TCP, unless the text names another one.
    pub protocol: Protocol,
    pub number: u16,
    /// Whether the text names the protocol.
    pub has_protocol: bool,
}

impl PortArg {
    fn from_parts(number: &str, protocol_name: Option<&str>) -> Option<Self> {
        let number = number.parse::<NonZeroU16>().ok()?.get();
        let protocol = match protocol_name {
            Some(name) => Protocol::from_name(name)?,
            None => Protocol::Tcp,
        };
        Some(Self { protocol, number, has_protocol: protocol_name.is_some() })
    }
}

impl FromStr for PortArg {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = trim(text).to_ascii_uppercase();
        let port = match text.split_once(['/', ' ']) {
            Some((first, second)) => {
                Self::from_parts(first, Some(second)).or_else(|| Self::from_parts(second, Some(first)))
            }
            None => Self::from_parts(&text, None),
        };
        port.ok_or(ValueError::PortWithProtocol)
    }
}

/// Parses the port of an option that is for one protocol.
pub(crate) fn parse_port_of(protocol: Protocol, text: &str) -> Result<NonZeroU16, ValueError> {
    if let Ok(port) = text.parse::<PortArg>()
        && (!port.has_protocol || port.protocol == protocol)
        && let Some(number) = NonZeroU16::new(port.number)
    {
        return Ok(number);
    }
    Err(ValueError::Port(protocol))
}
