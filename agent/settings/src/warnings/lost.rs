//! Warns of the values that a node has lost, such as encryption after a start without `--encrypt`.
//!
//! The agent *expects* a value with a [`Setting::loss`] once it has run with it, and saves it for later starts.
//! It warns until it has the value again, or until an option or `weave set` chooses another.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::OptionSpec;
use crate::advice::{self, Deployment};
use crate::resolve::Resolved;
use crate::sources::{Source, SourcedValue};
use crate::table::{Setting, Sharing, TABLE};
use crate::values::SWITCH_ON;

/// The expected values, by the name of their setting.
pub type ExpectedValues = BTreeMap<String, ExpectedValue>;

/// What an earlier start had for a setting. The released format of the file has a plain string for each variant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ExpectedValue {
    /// A switch that was probably on. 0.2.0 saved no expected values, so after an upgrade the agent infers
    /// `--encrypt` from the stored paths.
    #[serde(rename = "guessed")]
    ProbablyOn,
    /// A folder whose path was not saved.
    #[serde(rename = "FOLDER")]
    UnknownFolder,
    /// The value with which the agent has run.
    #[serde(untagged)]
    Known(String),
}

impl ExpectedValue {
    /// Returns the argument of the option that restores the value, or a placeholder for it.
    fn argument(&self) -> &str {
        match self {
            Self::ProbablyOn => SWITCH_ON,
            Self::UnknownFolder => "FOLDER",
            Self::Known(value) => value,
        }
    }
}

/// A folder for policies that the sandbox of the systemd unit does not hide.
const READABLE_FOLDER: &str = "/etc/weave/policies";

/// What the value of a setting means for the expected one.
enum Finding<'a> {
    /// An invited node assumes the value until it has the member list. The expectation stays.
    Provisional,
    /// The node lacks this expected value, and the operator has chosen no other.
    Lost(&'a ExpectedValue),
    /// Later starts must expect this value.
    Watched(String),
    /// Later starts expect no value.
    Unwatched,
}

impl Resolved {
    /// Updates the expected values. Returns a warning for each that these settings have lost.
    pub fn track_losses(&self, expected: &mut ExpectedValues, deployment: Deployment) -> Vec<String> {
        self.track_losses_on_trial(expected, None, deployment)
    }

    /// Like [`Self::track_losses`], but keeps the expectation for the setting `on_trial`, whose present value
    /// is not known to work yet.
    pub fn track_losses_on_trial(
        &self,
        expected: &mut ExpectedValues,
        on_trial: Option<&Setting>,
        deployment: Deployment,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for setting in TABLE {
            let Some(effect) = setting.loss else { continue };
            let is_on_trial = on_trial.is_some_and(|tried| tried.name == setting.name);
            match self.judge(setting, expected.get(setting.name)) {
                Finding::Provisional => {}
                Finding::Lost(last) => {
                    warnings
                        .push(format!("{effect}, because {}", self.describe_loss(setting, last, deployment)));
                }
                Finding::Watched(_) | Finding::Unwatched if is_on_trial => {}
                Finding::Watched(value) => {
                    expected.insert(setting.name.to_owned(), ExpectedValue::Known(value));
                }
                Finding::Unwatched => {
                    expected.remove(setting.name);
                }
            }
        }
        warnings
    }

    /// Compares the value of a setting with the expected one.
    fn judge<'a>(&self, setting: &Setting, expected: Option<&'a ExpectedValue>) -> Finding<'a> {
        let SourcedValue { value, source } = self.chosen(setting);
        if source == Source::Joining {
            return Finding::Provisional;
        }

        let is_watched = self.is_watched(setting, &value, source);
        // These two sources take over if an option is forgotten. All others are a choice of the operator.
        let is_accidental = matches!(source, Source::Default | Source::Token);
        match expected {
            Some(last) if is_accidental && !meets_expectation(last, &value, is_watched) => {
                Finding::Lost(last)
            }
            Some(_) | None if is_watched => Finding::Watched(value),
            Some(_) | None => Finding::Unwatched,
        }
    }

    /// Returns whether later starts must expect this value.
    fn is_watched(&self, setting: &Setting, value: &str, source: Source) -> bool {
        if value == setting.default {
            return false;
        }
        if let Some(protection) = setting.protection {
            return value == protection;
        }

        // A manifest or the member list remembers the other values, and the operator removes them there.
        let is_from_list = source.is_locked_mesh() || source == Source::UnlockedMesh;
        !is_from_list && !self.settings.kubernetes.kubernetes
    }

    /// Says why a value is lost, how to restore it, and how to confirm the loss.
    fn describe_loss(&self, setting: &Setting, last: &ExpectedValue, deployment: Deployment) -> String {
        let chosen = self.chosen(setting);
        let cause = cause_of_loss(setting.name, last, chosen.source);
        let restore = self.how_to_restore(setting, last.argument(), deployment);

        let confirmation = if setting.sharing == Sharing::Policies {
            deployment.spell(OptionSpec::NO_POLICIES, SWITCH_ON)
        } else {
            deployment.spell(setting.spec(), &chosen.value)
        };
        format!("{cause}: {restore}; if this is intended, use {confirmation} instead")
    }

    fn how_to_restore(&self, setting: &Setting, last: &str, deployment: Deployment) -> String {
        if self.settings.is_locked && setting.is_shared() {
            setting.advice_for_locked_mesh(last)
        } else if deployment.has_unit() && advice::is_hidden_from_unit(last) {
            // The value is a path, and `--policy-dir` is the only setting that has one.
            format!(
                "copy {last} to {READABLE_FOLDER}, and {}",
                deployment.how_to_set(setting, READABLE_FOLDER)
            )
        } else {
            deployment.how_to_set(setting, last)
        }
    }
}

/// Says why an option lacks its `last` value. `source` is that of its present one.
fn cause_of_loss(name: &str, last: &ExpectedValue, source: Source) -> String {
    if *last == ExpectedValue::ProbablyOn {
        format!("this start lacks --{name}, although all its paths were encrypted before the update")
    } else if source == Source::Token {
        format!("--{name} has the value of the join token, and not that of an earlier start")
    } else {
        format!("this start lacks --{name}, which an earlier one had")
    }
}

/// Returns whether a value is the expected one. Any watched value confirms a guess.
fn meets_expectation(expected: &ExpectedValue, value: &str, is_watched: bool) -> bool {
    match expected {
        ExpectedValue::ProbablyOn => is_watched,
        ExpectedValue::UnknownFolder => false,
        ExpectedValue::Known(known) => known == value,
    }
}
