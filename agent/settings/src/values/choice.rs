//! The values that are one of a few words.

use std::convert::Infallible;

use clap::ValueEnum;
use weave_node::spec::ForwardAccept;
use weave_os::text::trim;

use super::setting::{OptionForm, SettingValue};
use super::{ValueError, parse_switch};

/// Which packets between nodes are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encrypt {
    /// Those that cross the internet.
    Auto,
    /// All, except those to trusted subnets.
    Always,
    /// Only those for which the peer asks, or which VXLAN cannot carry.
    Never,
}

impl Encrypt {
    /// The spelling of [`Self::Auto`]. The other values are spelled like a switch.
    pub const AUTO: &str = "auto";

    pub const fn is_always(self) -> bool {
        matches!(self, Self::Always)
    }

    /// Parses the option. As in Weave Net, an unknown word turns encryption on.
    pub(crate) fn parse_leniently(text: &str) -> Result<Self, Infallible> {
        Ok(Self::parse_value(text).unwrap_or(if text.is_empty() { Self::Auto } else { Self::Always }))
    }
}

/// Whether to use the flow cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Accelerate {
    /// Repeat the firewall's verdict for 100 ms, with Linux 6.6 and the capability BPF
    Auto,
    /// Pass each packet through the firewall
    Never,
}

impl SettingValue for Encrypt {
    const FORM: OptionForm = OptionForm::Switch;

    fn parse_value(text: &str) -> Result<Self, ValueError> {
        match parse_switch(text) {
            Ok(true) => Ok(Self::Always),
            Ok(false) => Ok(Self::Never),
            Err(_) if trim(text).eq_ignore_ascii_case(Self::AUTO) => Ok(Self::Auto),
            Err(_) => Err(ValueError::Encrypt),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Auto => Self::AUTO.to_owned(),
            Self::Always | Self::Never => self.is_always().text(),
        }
    }
}

/// Returns whether the text is `auto`, and not `never`.
fn parse_is_auto(text: &str) -> Result<bool, ValueError> {
    match trim(text).to_ascii_lowercase().as_str() {
        "auto" => Ok(true),
        "never" => Ok(false),
        _ => Err(ValueError::AutoOrNever),
    }
}

impl SettingValue for ForwardAccept {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        Ok(if parse_is_auto(text)? { Self::Auto } else { Self::Never })
    }

    fn text(&self) -> String {
        if *self == Self::Auto { "auto" } else { "never" }.to_owned()
    }
}

impl SettingValue for Accelerate {
    fn parse_value(text: &str) -> Result<Self, ValueError> {
        Ok(if parse_is_auto(text)? { Self::Auto } else { Self::Never })
    }

    fn text(&self) -> String {
        if *self == Self::Auto { "auto" } else { "never" }.to_owned()
    }
}
