//! The types of the values in the table of settings, with their limits.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use weave_dns::Domain;
use weave_os::text::trim;
use weave_policy::Protocol;
use weave_proto::{Cidr, CidrError, Ipv6Prefix};

use super::{List, OFF, OrOff, list_items, or_off, parse_port_of, parse_switch, parse_trimmed};
use crate::Mtu;

/// A value that options, tokens and the member list have as text.
pub(crate) trait SettingValue: Sized {
    fn parse_value(text: &str) -> Result<Self, String>;

    /// Returns the usual spelling. Equal values have the same.
    fn text(&self) -> String;
}

pub(crate) fn normalise<T: SettingValue>(text: &str) -> Result<String, String> {
    Ok(T::parse_value(text)?.text())
}

fn text_or_off(value: Option<impl ToString>) -> String {
    value.map_or_else(|| OFF.to_owned(), |value| value.to_string())
}

impl SettingValue for bool {
    fn parse_value(text: &str) -> Result<Self, String> {
        Ok(parse_switch(text)?)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl SettingValue for List<Cidr> {
    fn parse_value(text: &str) -> Result<Self, String> {
        let parse = |text: &str| {
            list_items(text).map(|item| item.parse().map_err(|error| format!("{item:?}: {error}"))).collect()
        };
        or_off(text, parse).map(Option::unwrap_or_default)
    }

    fn text(&self) -> String {
        text_or_off(self.iter().map(Cidr::to_string).reduce(|all, next| format!("{all},{next}")))
    }
}

/// The lists of an option that can be repeated.
impl SettingValue for Vec<List<Cidr>> {
    fn parse_value(text: &str) -> Result<Self, String> {
        Ok(vec![List::parse_value(text)?])
    }

    fn text(&self) -> String {
        self.concat().text()
    }
}

impl SettingValue for Mtu {
    fn parse_value(text: &str) -> Result<Self, String> {
        match trim(text).parse::<u16>() {
            Ok(mtu) if mtu == 0 || mtu >= Self::MIN => Ok(Self(NonZeroU16::new(mtu))),
            Ok(_) | Err(_) => {
                Err(format!("write a number from {} to {}, or 0 to derive it", Self::MIN, Self::MAX_JUMBO))
            }
        }
    }

    fn text(&self) -> String {
        self.0.map_or(0, NonZeroU16::get).to_string()
    }
}

/// The range of pods. Overlaps with the node's networks are checked at the start.
impl SettingValue for Cidr {
    fn parse_value(text: &str) -> Result<Self, String> {
        let range: Self = trim(text).parse().map_err(|error: CidrError| error.to_string())?;
        let IpAddr::V4(first) = range.first() else {
            return Err(
                "the range has IPv4 addresses only, such as 10.32.0.0/12: --ipv6-prefix adds IPv6".to_owned()
            );
        };
        if range.prefix() < 8 || range.prefix() > 29 {
            return Err("the range must be between a /8 and a /29".to_owned());
        }
        if first.is_loopback() || first.is_multicast() || first.is_link_local() || first.octets()[0] == 0 {
            return Err("these addresses are reserved: use private ones, such as 10.32.0.0/12".to_owned());
        }
        if first.octets()[0] >= 240 {
            return Err("hosts do not accept addresses from 240.0.0.0 on: use private ones".to_owned());
        }
        Ok(range)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl SettingValue for OrOff<Ipv6Prefix> {
    fn parse_value(text: &str) -> Result<Self, String> {
        or_off(text, parse_trimmed)
    }

    fn text(&self) -> String {
        text_or_off(*self)
    }
}

impl SettingValue for Domain {
    fn parse_value(text: &str) -> Result<Self, String> {
        parse_trimmed(text)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

/// A TCP port.
impl SettingValue for OrOff<NonZeroU16> {
    fn parse_value(text: &str) -> Result<Self, String> {
        or_off(text, |text| parse_port_of(Protocol::Tcp, text)).map_err(|advice| format!("{advice}, or off"))
    }

    fn text(&self) -> String {
        text_or_off(*self)
    }
}

/// A folder. Its text is absolute, so that it means the same at the next start.
impl SettingValue for Option<PathBuf> {
    fn parse_value(text: &str) -> Result<Self, String> {
        Ok(Some(trim(text).into()))
    }

    fn text(&self) -> String {
        let absolute = self.as_ref().map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
        text_or_off(absolute.as_ref().map(|path| path.display()))
    }
}
