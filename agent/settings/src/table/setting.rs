//! The type of a row in the table of settings.
//!
//! A *locked mesh* admits only the nodes on its signed *member list*. That list also has values of settings,
//! which the operator changes with `weave set`.

use weave_proto::peer::settings::AdvertisedSetting;
use weave_reporting::notes::ProblemKind;

use super::TABLE;
use crate::values::{OptionForm, SettingValue, ValueError, normalise};
use crate::{OptionSpec, Settings};

/// Checks a value, and returns its usual spelling.
type Normaliser = fn(&str) -> Result<String, ValueError>;

/// The rules of one setting.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// The option without its hyphens, and the key of `weave set`.
    pub name: &'static str,
    pub default: &'static str,
    /// `None` if only the member list of a locked mesh has the value.
    pub(crate) option: Option<NodeOption>,
    /// The chart's key, unless it takes the variable in `env`.
    pub chart_key: Option<&'static str>,
    /// Whether all nodes need the same value. A token then passes it on.
    pub must_agree: bool,
    pub comparison: Option<Comparison>,
    pub sharing: Sharing,
    pub default_rule: DefaultRule,
    /// Whether the value marks members. It can then name an invitation in place of its members, and has no
    /// effect on a revoked node.
    pub marks_members: bool,
    /// The value that protects containers. A new locked mesh has it.
    pub protection: Option<&'static str>,
    /// What happens on a node whose protection ends. `weave set` and `weave unlock` say that first.
    pub loss: Option<&'static str>,
    /// Whether the value stays in force after a start without the option.
    pub is_kept: bool,
    /// What the operator may not expect of `weave set`.
    pub after_change: Option<&'static str>,
    /// The problems of a node that leave the mesh's value without its effect.
    pub obstacle: Option<ProblemKind>,
    /// How the operator changes the value, if another command than `weave set` does that.
    pub(crate) other_command: Option<&'static str>,
    /// How the operator gives only some members of a locked mesh another value, if that is possible.
    pub(crate) for_single_members: Option<&'static str>,
    pub normalise: Normaliser,
}

impl Setting {
    /// Returns a setting that each node decides alone, with values of the type `T`.
    pub(super) const fn with_option<T: SettingValue>(
        name: &'static str,
        default: &'static str,
        option: NodeOption,
    ) -> Self {
        Self { option: Some(option), ..Self::new(name, default, normalise::<T>) }
    }

    /// Returns a setting that only the member list has. Its value lists members, or is one of the `keywords`.
    pub(super) const fn member_list(
        name: &'static str,
        default: &'static str,
        keywords: &'static [&'static str],
    ) -> Self {
        // `weave set` checks the names, because that needs the member list.
        let to_lower_case: Normaliser = |text| Ok(text.to_ascii_lowercase());
        Self { sharing: Sharing::Members(keywords), ..Self::new(name, default, to_lower_case) }
    }

    const fn new(name: &'static str, default: &'static str, normalise: Normaliser) -> Self {
        Self {
            name,
            default,
            option: None,
            chart_key: None,
            must_agree: false,
            comparison: None,
            sharing: Sharing::Never,
            default_rule: DefaultRule::LikeOtherValues,
            marks_members: false,
            protection: None,
            loss: None,
            is_kept: false,
            after_change: None,
            obstacle: None,
            other_command: None,
            for_single_members: None,
            normalise,
        }
    }

    /// Returns the row of the table with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        TABLE.iter().find(|setting| setting.name == name)
    }

    /// Returns whether `weave set` takes this setting.
    pub const fn is_shared(&self) -> bool {
        matches!(self.sharing, Sharing::Restart | Sharing::Members(_))
    }

    pub const fn has_option(&self) -> bool {
        self.option.is_some()
    }

    /// Returns the environment variable. `None` if the setting has no option.
    pub fn variable(&self) -> Option<&'static str> {
        self.option.map(|option| option.variable)
    }

    /// Returns the value that a node has. `None` if the setting has no option.
    pub(crate) fn read(&self, settings: &Settings) -> Option<String> {
        self.option.map(|option| (option.read)(settings))
    }

    pub(crate) fn spec(&self) -> OptionSpec {
        OptionSpec { name: self.name, variable: self.variable(), default: self.default }
    }
}

/// The option with which a node gets its own value of a setting, and its field in [`Settings`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeOption {
    /// The environment variable that the operator can set in place of the option.
    pub(crate) variable: &'static str,
    pub(crate) form: OptionForm,
    /// Returns the field's value in its usual spelling.
    pub(crate) read: fn(&Settings) -> String,
    /// Parses a value, and stores it in the field.
    pub(crate) write: fn(&mut Settings, &str) -> Result<(), ValueError>,
}

/// How a locked mesh gives a value to its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Each node has its own.
    Never,
    /// By `weave set`, for which the agents restart themselves.
    Restart,
    /// By `weave set`. The value is a list of members or one of these words. No node has an option for it.
    Members(&'static [&'static str]),
    /// By `weave policy apply`, without a restart.
    Policies,
}

/// How `weave set` treats the default of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRule {
    LikeOtherValues,
    /// The default removes the key.
    NeverStored,
    /// The JSON has the default if the key is not set.
    AlwaysShown,
}

/// How the status names peers with another value.
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    pub advertised: AdvertisedSetting,
    pub problem: ProblemKind,
    pub effect: &'static str,
    /// What advice has in the place of the peers' value.
    pub placeholder: &'static str,
}
