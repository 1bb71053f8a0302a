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

impl FromStr for PortArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = trim(text).to_ascii_uppercase();
        let parts = text.split_once(['/', ' ']);
        let parse = |number: &str, protocol: &str| {
            let number = number.parse::<NonZeroU16>().ok()?.get();
            Some(Self { protocol: Protocol::from_name(protocol)?, number, has_protocol: parts.is_some() })
        };
        let (first, second) = parts.unwrap_or((&text, "TCP"));
        let port = parse(first, second).or_else(|| parse(second, first));
        port.ok_or("write a number from 1 to 65535, then /TCP, /UDP or /SCTP if needed")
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
