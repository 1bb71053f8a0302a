//! Names the options that have no effect, and the values that a node has lost.
//!
//! The agent *expects* a value with a [`Setting::loss`] once it has run with it. It warns until it has the
//! value again, or until an option or `weave set` chooses another.

mod mesh_change;

use crate::advice::{self, Deployment};
use crate::resolve::{MESH_POLICIES, Resolved};
use crate::sources::{Decision, Source, SourcedValue};
use crate::table::{NO_POLICIES, POLICY_DIR, Setting, Sharing, TABLE, Values};

pub use self::mesh_change::MeshChange;

/// The expected value of a switch that only the store of 0.2.0 suggests.
pub const GUESSED: &str = "guessed";

/// A folder for policies that the unit can read.
const READABLE_FOLDER: &str = "/etc/weave/policies";

/// An option that has an effect only while another one has a certain value.
struct Condition {
    name: &'static str,
    other: &'static str,
    needed: &'static str,
}

const CONDITIONS: [Condition; 7] = [
    Condition { name: "multicast-rate", other: "multicast", needed: "true" },
    Condition { name: "no-policies", other: "policy-dir", needed: "off" },
    Condition { name: "kube-peers", other: "kubernetes", needed: "true" },
    Condition { name: "reclaim-after", other: "kubernetes", needed: "true" },
    Condition { name: "api-server", other: "kubernetes", needed: "true" },
    Condition { name: "dns-ttl", other: "no-dns", needed: "false" },
    Condition { name: "dns-ttl", other: "kubernetes", needed: "false" },
];

/// What the value of a setting means for the expected one.
enum Finding<'a> {
    /// An invited node assumes the value until it has the member list. The expectation stays.
    Provisional,
    /// The node lacks this expected value, and the operator has chosen no other.
    Lost(&'a str),
    /// Later starts must expect this value.
    Watched(String),
    /// Later starts expect no value.
    Unwatched,
}

impl Resolved {
    /// Returns a warning for each option or variable that has no effect.
    pub fn ignored_options(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, decision) in &self.decisions {
            let ignored = decision.overruled.iter().filter(|own| is_ignored(name, decision, own));
            warnings.extend(ignored.map(|own| overruled_warning(name, decision, own)));
        }

        warnings.extend(CONDITIONS.iter().filter_map(|condition| self.unmet_condition_warning(condition)));
        warnings
    }

    /// Returns a warning if the operator has set an option whose condition is not met.
    fn unmet_condition_warning(&self, condition: &Condition) -> Option<String> {
        let &Condition { name, other, needed } = condition;
        let found = self.decisions.get(other)?.chosen.value.as_str();
        // The mesh's policies overrule an option, which has a warning of its own.
        let is_met = found == needed || found == MESH_POLICIES;
        if is_met || !is_changed_by_operator(self.decisions.get(name)?) {
            return None;
        }
        Some(format!("--{name} has no effect, because {other} is {found}: remove it"))
    }

    /// Updates the expected values. Returns a warning for each that these settings have lost.
    pub fn lost_values(&self, expected: &mut Values, deployment: Deployment) -> Vec<String> {
        let mut warnings = Vec::new();
        for setting in TABLE {
            let Some(effect) = setting.loss else { continue };
            match self.judge(setting, expected.get(setting.name).map(String::as_str)) {
                Finding::Provisional => {}
                Finding::Lost(last) => {
                    warnings
                        .push(format!("{effect}, because {}", self.describe_loss(setting, last, deployment)));
                }
                Finding::Watched(value) => {
                    expected.insert(setting.name.to_owned(), value);
                }
                Finding::Unwatched => {
                    expected.remove(setting.name);
                }
            }
        }
        warnings
    }

    /// Compares the value of a setting with the expected one.
    fn judge<'a>(&self, setting: &Setting, expected: Option<&'a str>) -> Finding<'a> {
        let SourcedValue { value, source } = self.chosen(setting);
        if source == Source::Joining {
            return Finding::Provisional;
        }

        let is_watched = self.is_watched(setting, &value, source);
        // The operator has chosen any value from a stronger source.
        let is_accidental = source <= Source::Token;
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
    fn describe_loss(&self, setting: &Setting, last: &str, deployment: Deployment) -> String {
        let chosen = self.chosen(setting);
        let cause = cause_of_loss(setting.name, last, chosen.source);
        // Only a switch that was on is ever guessed.
        let last = if last == GUESSED { "true" } else { last };
        let restore = self.how_to_restore(setting, last, deployment);

        let confirmation = if setting.sharing == Sharing::Policies {
            deployment.spell(&NO_POLICIES, "true")
        } else {
            deployment.spell(setting, &chosen.value)
        };
        format!("{cause}: {restore}; if this is intended, use {confirmation} instead")
    }

    fn how_to_restore(&self, setting: &Setting, last: &str, deployment: Deployment) -> String {
        if self.settings.is_locked && setting.is_shared() {
            setting.advice(last, true)
        } else if deployment.has_unit() && advice::is_hidden_from_unit(last) {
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
fn cause_of_loss(name: &str, last: &str, source: Source) -> String {
    if last == GUESSED {
        format!("this start lacks --{name}, although all its paths were encrypted before the update")
    } else if source == Source::Token {
        format!("--{name} has the value of the join token, and not that of an earlier start")
    } else {
        format!("this start lacks --{name}, which an earlier one had")
    }
}

/// Returns whether an option or a variable has replaced the default by another value.
fn is_changed_by_operator(decision: &Decision) -> bool {
    let Some(default) = decision.overruled.last() else { return false };
    decision.chosen.source.is_explicit() && default.value != decision.chosen.value
}

/// Returns whether a value is the expected one. Any watched value confirms a guess.
fn meets_expectation(expected: &str, value: &str, is_watched: bool) -> bool {
    expected == value || (expected == GUESSED && is_watched)
}

/// Returns whether the operator could believe that an overruled value is in force.
fn is_ignored(name: &str, decision: &Decision, own: &SourcedValue) -> bool {
    let is_surprising = match decision.chosen.source {
        Source::LastGood | Source::Mesh | Source::Password | Source::Cluster => true,
        // Manifests and packages set variables to defaults and paths, which an option is meant to replace.
        Source::Option => Setting::named(name).is_some_and(|setting| own.value != setting.default),
        Source::Default | Source::Token | Source::UnlockedMesh | Source::Variable | Source::Joining => false,
    };
    is_surprising && own.source.is_explicit() && own.value != decision.chosen.value
}

fn overruled_warning(name: &str, decision: &Decision, own: &SourcedValue) -> String {
    let SourcedValue { value, source } = &decision.chosen;
    let given = as_given(name, decision, own);
    let stronger = if value == MESH_POLICIES { value.clone() } else { format!("{name}={value}") };
    let warning =
        format!("{given} has no effect, because {} has {stronger}: remove it", source.description());
    match Setting::named(name) {
        Some(setting) if setting.is_shared() && *source == Source::Mesh => {
            format!("{warning}, or {}", setting.advice_for_member(&own.value))
        }
        Some(_) | None => warning,
    }
}

/// Returns the option or the variable with which the operator has given a value.
fn as_given(name: &str, decision: &Decision, own: &SourcedValue) -> String {
    if name == POLICY_DIR.name && own.value == POLICY_DIR.default {
        return format!("--{}", NO_POLICIES.name);
    }
    match &decision.variable {
        Some(variable) if own.source == Source::Variable => format!("{variable}={}", own.value),
        Some(_) | None => format!("--{name}={}", own.value),
    }
}
