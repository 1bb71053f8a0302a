//! The types of the values in the table of settings, with their limits.

use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

use weave_dns::Domain;
use weave_os::text::trim;
use weave_policy::Protocol;
use weave_proto::{Cidr, Ipv6Prefix};

use super::limits::{Mtu, Networks};
use super::{List, OFF, OrOff, ValueError, list_items, or_off, parse_port_of, parse_switch, parse_trimmed};

/// The prefix lengths of the largest and the smallest pod CIDR.
const RANGE_PREFIXES: RangeInclusive<u8> = 8..=29;
/// The first address of class E, which is reserved (RFC 1112).
const CLASS_E_START: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 0);

/// How an option and its value are written as words of a command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OptionForm {
    /// `--name`, if the switch is on.
    Switch,
    /// `--name value`
    TwoWords,
    /// `--name=value`, for a value that may begin with a hyphen.
    OneWord,
}

/// A value that options, tokens and the member list have as text.
pub(crate) trait SettingValue: Sized {
    const FORM: OptionForm = OptionForm::TwoWords;

    fn parse_value(text: &str) -> Result<Self, ValueError>;

    /// Returns the usual spelling. Equal values have the same.
    fn text(&self) -> String;
}

pub(crate) fn normalise<T: SettingValue>(text: &str) -> Result<String, ValueError> {
    Ok(T::parse_value(text)?.text())
}

fn text_or_off(value: Option<impl ToString>) -> String {
    value.map_or_else(|| OFF.to_owned(), |value| value.to_string())
}

fn parse_cidrs(text: &str) -> Result<List<Cidr>, ValueError> {
    let mut cidrs = Vec::new();
    for item in list_items(text) {
        cidrs.push(item.parse().map_err(|error| ValueError::CidrInList { item: item.to_owned(), error })?);
    }
    Ok(cidrs)
}

impl SettingValue for bool {
    const FORM: OptionForm = OptionForm::Switch;

    fn parse_value(text: &str) -> Result<Self, ValueError> {
        parse_switch(text)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl SettingValue for List<Cidr> {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        or_off(text, parse_cidrs).map(Option::unwrap_or_default)
    }

    fn text(&self) -> String {
        if self.is_empty() {
            return OFF.to_owned();
        }
        Vec::from_iter(self.iter().map(Cidr::to_string)).join(",")
    }
}

/// The lists of an option that can be repeated.
impl SettingValue for Vec<List<Cidr>> {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        Ok(vec![List::parse_value(text)?])
    }

    fn text(&self) -> String {
        self.concat().text()
    }
}

/// 0 lets the agent derive the MTU. [`Mtu::MAX_JUMBO`] binds only the value of a whole mesh, which
/// [`crate::shared`] checks.
impl SettingValue for Mtu {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        match trim(text).parse::<u16>() {
            Ok(mtu) if mtu == 0 || mtu >= Self::MIN => Ok(Self(NonZeroU16::new(mtu))),
            Ok(_) | Err(_) => Err(ValueError::Mtu),
        }
    }

    fn text(&self) -> String {
        self.0.map_or(0, NonZeroU16::get).to_string()
    }
}

/// Checks that pods can have the addresses of a range.
///
/// # Errors
/// Returns an error if it is no IPv4 range of a supported size, or is reserved for other uses.
pub fn check_pod_cidr(range: Cidr) -> Result<(), ValueError> {
    let IpAddr::V4(first) = range.first() else {
        return Err(ValueError::Ipv6Range);
    };
    if !RANGE_PREFIXES.contains(&range.prefix()) {
        return Err(ValueError::RangeSize);
    }
    // 0.0.0.0/8 means "this network" (RFC 1122).
    let is_this_network = first.octets()[0] == 0;
    if first.is_loopback() || first.is_multicast() || first.is_link_local() || is_this_network {
        return Err(ValueError::ReservedRange);
    }
    if first >= CLASS_E_START {
        return Err(ValueError::ClassERange);
    }
    Ok(())
}

/// The pod CIDR. Overlaps with the node's networks are checked at the start.
impl SettingValue for Cidr {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        let range: Self = trim(text).parse().map_err(ValueError::Cidr)?;
        check_pod_cidr(range)?;
        Ok(range)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl SettingValue for OrOff<Ipv6Prefix> {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        or_off(text, parse_trimmed).map_err(ValueError::Ipv6Prefix)
    }

    fn text(&self) -> String {
        text_or_off(*self)
    }
}

impl SettingValue for Domain {
    const FORM: OptionForm = OptionForm::OneWord;

    fn parse_value(text: &str) -> Result<Self, ValueError> {
        parse_trimmed(text).map_err(ValueError::Domain)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

/// A TCP port.
impl SettingValue for OrOff<NonZeroU16> {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        match or_off(text, |text| parse_port_of(Protocol::Tcp, text)) {
            // The advice must also offer `off`.
            Err(ValueError::Port(protocol)) => Err(ValueError::PortOrOff(protocol)),
            result => result,
        }
    }

    fn text(&self) -> String {
        text_or_off(*self)
    }
}

/// A directory. Its text is absolute if possible, so that it means the same at the next start.
impl SettingValue for Option<PathBuf> {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        Ok(Some(trim(text).into()))
    }

    fn text(&self) -> String {
        let Some(path) = self else { return OFF.to_owned() };
        match std::path::absolute(path) {
            Ok(absolute) => absolute.display().to_string(),
            Err(error) => {
                tracing::debug!(%error, path = %path.display(), "cannot make the path absolute");
                path.display().to_string()
            }
        }
    }
}

impl FromStr for Networks {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let networks = List::<Cidr>::parse_value(text)?;
        if networks.len() > Self::MAX {
            return Err(ValueError::TooManyNetworks);
        }
        Ok(Self(networks))
    }
}
