//! Has one parser for each kind of value in commands, options and variables. Blanks and a byte order mark
//! around a value have no meaning.

mod choice;
mod error;
mod limits;
mod list;
mod name;
mod port;
mod setting;
#[cfg(test)]
mod tests;
mod time;

use std::convert::Infallible;
use std::path::PathBuf;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use weave_links::TOKEN_PREFIXES;
use weave_node::spec::ForwardAccept;
use weave_os::text::trim;
use weave_proto::local::control::{Failure, FailureCode};
use weave_topology::Target;

pub use self::choice::{Accelerate, Encrypt};
pub(crate) use self::error::TEMPORARY_ADVICE;
pub use self::error::ValueError;
pub(crate) use self::limits::MAX_MULTICAST_RATE;
pub use self::limits::{Mtu, Networks};
pub use self::list::{List, ListOf, list_items};
pub use self::name::{Url, did_you_mean, host_or_text, plain_name};
pub use self::port::PortArg;
pub(crate) use self::port::parse_port_of;
pub use self::setting::check_pod_cidr;
pub(crate) use self::setting::{OptionForm, SettingValue, normalise};
pub use self::time::{Since, TimeError, parse_seconds, parse_seconds_in};

/// The usual spelling of a switch that is on.
pub(crate) const SWITCH_ON: &str = "true";
/// The usual spelling of a switch that is off.
pub const SWITCH_OFF: &str = "false";

/// Parses a switch. Refuses unknown words, for switches that a typo must not turn on.
pub fn parse_switch(text: &str) -> Result<bool, ValueError> {
    match trim(text).to_ascii_lowercase().as_str() {
        "1" | "true" | "t" | "yes" | "y" | "on" => Ok(true),
        "0" | "false" | "f" | "no" | "n" | "off" => Ok(false),
        _ => Err(ValueError::Switch),
    }
}

/// Parses a switch that Weave Net turns on by any value. So an unknown word turns it on here, too.
///
/// It cannot fail, but clap needs a parser that returns a `Result`.
pub fn parse_lenient_switch(text: &str) -> Result<bool, Infallible> {
    Ok(parse_switch(text).unwrap_or(!text.is_empty()))
}

/// Returns the path without blanks around it. If the path exists with the blanks, it is kept, because it may
/// hold an agent's state. A path that is not UTF-8 is kept too.
pub fn trim_path(path: PathBuf) -> Result<PathBuf, ValueError> {
    let Some(trimmed) = path.to_str().map(trim) else { return Ok(path) };
    if path.as_os_str() == trimmed || path.exists() {
        return Ok(path);
    }
    if trimmed.is_empty() { Err(ValueError::EmptyPath) } else { Ok(trimmed.into()) }
}

/// Parses the name of a host or Node. Kubernetes has such names only in lower case.
pub(super) fn parse_host_name(text: &str) -> Result<String, Infallible> {
    Ok(trim(text).to_ascii_lowercase())
}

/// Parses a peer's address. Refuses a text that begins like a join token, because its secret would reach the
/// log and name servers.
pub fn parse_peer(text: &str) -> Result<Target, ValueError> {
    if TOKEN_PREFIXES.iter().any(|prefix| trim(text).to_ascii_lowercase().starts_with(prefix)) {
        return Err(ValueError::TokenAsPeer);
    }

    let address = match Url::parse(text) {
        // `Target` parses the scheme `tcp` itself. Any other URL names a host, whose port could mean UDP or TCP.
        Some(Url { scheme, authority, port, .. }) if scheme != "tcp" => match port {
            Some(_) => return Err(ValueError::PeerScheme { authority }),
            None => authority,
        },
        Some(_) | None => trim(text).to_owned(),
    };
    address.parse().map_err(ValueError::Peer)
}

/// Parses a value without the blanks around it.
pub fn parse_trimmed<T: std::str::FromStr>(text: &str) -> Result<T, T::Err> {
    trim(text).parse()
}

/// The word for a setting without a value.
pub(crate) const OFF: &str = "off";

/// A value, or `None` for the word `off`. clap would take a plain `Option` for an option that is left out.
pub(super) type OrOff<T> = Option<T>;

/// Parses the word `off`, or else a value.
pub(super) fn or_off<T, E>(text: &str, parse: fn(&str) -> Result<T, E>) -> Result<OrOff<T>, E> {
    if is_off(text) { Ok(None) } else { parse(text).map(Some) }
}

/// Returns true for the word `off`, and for `false`, into which YAML 1.1 turns that word in Helm's values.
pub(crate) fn is_off(text: &str) -> bool {
    [OFF, SWITCH_OFF].iter().any(|word| trim(text).eq_ignore_ascii_case(word))
}

/// Returns the parser of `--forward-accept`.
pub(super) fn forward_accept() -> impl TypedValueParser<Value = ForwardAccept> {
    let values = [
        PossibleValue::new("auto")
            .help("Add accept rules to the iptables FORWARD chain if a probe shows that they are needed"),
        PossibleValue::new("never").help("Only warn, and remove such rules of an earlier start"),
    ];
    PossibleValuesParser::new(values).map(|name| {
        if name.eq_ignore_ascii_case("auto") { ForwardAccept::Auto } else { ForwardAccept::Never }
    })
}

/// Parses the peers in a request to the agent. Unlike [`parse_peer`], it takes only the spelling of [`Target`].
pub fn parse_targets(peers: &[String]) -> Result<Vec<Target>, Failure> {
    let parse = |peer: &String| {
        peer.parse::<Target>().map_err(|error| Failure::new(FailureCode::Invalid, error.to_string()))
    };
    peers.iter().map(parse).collect()
}
