//! Settings of packets between nodes: methods and encryption.

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Args};
use weave_paths::Method;
use zeroize::Zeroizing;

use super::OptionSpec;
use super::values::{List, ListOf, parse_lenient_switch};

/// Methods and encryption of packets between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Packets between nodes")]
pub struct TunnelSettings {
    /// Encrypt packets of pods, and use this as the mesh secret, as in Weave Net
    ///
    /// All peers need the same password. With --kubernetes, it only turns encryption on. Other users of the
    /// machine cannot see the password, but it stays in the shell's history. Best use --secret-file and
    /// --encrypt, because the secret can then be rotated without a restart.
    #[arg(long, value_name = "PASSWORD", env = "WEAVE_PASSWORD", hide_env_values = true)]
    pub password: Option<Password>,

    /// The transports that may carry packets to other nodes, in any order
    ///
    /// For each peer, the agent uses the first of fastdp, sleeve and quic that works.
    #[arg(long, value_name = "METHODS", default_value = OptionSpec::METHODS.default,
          value_parser = ListOf(method_parser()))]
    pub methods: Vec<List<Method>>,

    /// Do not use fastdp, the kernel's VXLAN
    #[arg(long, value_name = "SWITCH", env = "WEAVE_NO_FASTDP", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_value = "false", default_missing_value = "true", value_parser = parse_lenient_switch)]
    pub no_fastdp: bool,
}

fn method_parser() -> impl TypedValueParser<Value = Method> {
    let values = [
        PossibleValue::new("fastdp").help("VXLAN in the kernel, UDP 6784, unencrypted"),
        PossibleValue::new("sleeve").help("Encrypted records, UDP 6785"),
        PossibleValue::new("quic").help("Encrypted records in a QUIC connection on the control port"),
    ];
    let parse =
        |name: String| Method::ALL.into_iter().find(|method| method.to_string().eq_ignore_ascii_case(&name));
    PossibleValuesParser::new(values).try_map(move |name| parse(name).ok_or("there is no such method"))
}

/// A password. Its text is never printed, and is zeroized when it is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(Zeroizing<String>);

impl FromStr for Password {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(Zeroizing::new(text.to_owned())))
    }
}

impl Password {
    pub(super) fn text(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(not shown)")
    }
}

impl TunnelSettings {
    /// Returns the password. An empty one counts as not set.
    pub fn password(&self) -> Option<&str> {
        self.password.as_ref().map(Password::text).filter(|text| !text.is_empty())
    }

    pub fn allows(&self, method: Method) -> bool {
        if self.no_fastdp && method == Method::FastDp {
            return false;
        }
        self.methods.iter().any(|list| list.contains(&method))
    }

    /// Returns whether a method is allowed for which the agent itself moves the packets: `sleeve` or `quic`.
    pub fn allows_user_space(&self) -> bool {
        self.allows(Method::Sleeve) || self.allows(Method::Quic)
    }
}
