//! Names the options that have no effect, and the values that a node has lost.
//!
//! The agent *expects* a value with a [`Setting::loss`] once it has run with it. It warns until it has the value again, or until
//! an option or `weave set` chooses another.

use crate::advice::{self, Deployment};
use crate::resolve::{MESH_POLICIES, Resolved};
use crate::sources::{Decision, Source, SourcedValue};
use crate::table::{NO_POLICIES, POLICY_DIR, Setting, Sharing, TABLE, Values};

/// The expected value of a switch that only the store of 0.2.0 suggests.
pub const GUESSED: &str = "guessed";

/// A folder for policies that the unit can read.
const READABLE_FOLDER: &str = "/etc/weave/policies";

/// Options that have an effect only while another one has a certain value.
const CONDITIONS: [(&str, &str, &str); 7] = [
    ("multicast-rate", "multicast", "true"),
    ("no-policies", "policy-dir", "off"),
    ("kube-peers", "kubernetes", "true"),
    ("reclaim-after", "kubernetes", "true"),
    ("api-server", "kubernetes", "true"),
    ("dns-ttl", "no-dns", "false"),
    ("dns-ttl", "kubernetes", "false"),
];

impl Resolved {
    /// Returns a warning for each option or variable that has no effect.
    pub fn ignored_options(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, decision) in &self.decisions {
            let ignored = decision.overruled.iter().filter(|own| is_ignored(name, decision, own));
            warnings.extend(ignored.map(|own| overruled_warning(name, decision, own)));
        }
        for (name, other, needed) in CONDITIONS {
            if let Some(decision) = self.decisions.get(name).filter(|it| it.chosen.source.is_explicit())
                && decision.overruled.last().is_some_and(|default| default.value != decision.chosen.value)
                && let Some(found) = self.decisions.get(other).map(|it| it.chosen.value.as_str())
                && ![needed, MESH_POLICIES].contains(&found)
            {
                warnings.push(format!("--{name} has no effect, because {other} is {found}: remove it"));
            }
        }
        warnings
    }

    /// Updates the expected values. Returns a warning for each that these settings have lost.
    pub fn lost_values(&self, expected: &mut Values, deployment: Deployment) -> Vec<String> {
        let mut warnings = Vec::new();
        for setting in TABLE {
            let Some(effect) = setting.loss else { continue };
            let SourcedValue { value, source } = self.chosen(setting);
            let is_from_list = source.is_locked_mesh() || source == Source::UnlockedMesh;
            // A manifest or the member list remembers the other values, and the operator removes them there.
            let is_watched = setting.protection.map_or(
                value != setting.default && !is_from_list && !self.settings.kubernetes.kubernetes,
                |protection| value == protection && value != setting.default,
            );
            let is_other = |last: &&String| **last != value && (*last != GUESSED || !is_watched);
            match expected.get(setting.name).filter(is_other) {
                _ if source == Source::Joining => {}
                Some(last) if source <= Source::Token => {
                    warnings
                        .push(format!("{effect}, because {}", self.describe_loss(setting, last, deployment)));
                }
                _ if is_watched => drop(expected.insert(setting.name.to_owned(), value)),
                _ => drop(expected.remove(setting.name)),
            }
        }
        warnings
    }

    /// Says why a value is lost, how to restore it, and how to confirm the loss.
    fn describe_loss(&self, setting: &Setting, last: &str, deployment: Deployment) -> String {
        let name = setting.name;
        let chosen = self.chosen(setting);
        let (last, cause) = match (last, chosen.source) {
            (GUESSED, _) => (
                "true",
                format!("this start lacks --{name}, although all its paths were encrypted before the update"),
            ),
            (_, Source::Token) => {
                (last, format!("--{name} has the value of the join token, and not that of an earlier start"))
            }
            _ => (last, format!("this start lacks --{name}, which an earlier one had")),
        };
        let restore = if self.settings.is_locked && setting.is_shared() {
            setting.advice(last, true)
        } else if deployment.has_unit() && advice::is_hidden_from_unit(last) {
            format!(
                "copy {last} to {READABLE_FOLDER}, and {}",
                deployment.how_to_set(setting, READABLE_FOLDER)
            )
        } else {
            deployment.how_to_set(setting, last)
        };
        let confirmation = if setting.sharing == Sharing::Policies {
            deployment.spell(&NO_POLICIES, "true")
        } else {
            deployment.spell(setting, &chosen.value)
        };
        format!("{cause}: {restore}; if this is intended, use {confirmation} instead")
    }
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
    let given = match &decision.variable {
        _ if name == POLICY_DIR.name && own.value == POLICY_DIR.default => format!("--{}", NO_POLICIES.name),
        Some(variable) if own.source == Source::Variable => format!("{variable}={}", own.value),
        Some(_) | None => format!("--{name}={}", own.value),
    };
    let stronger = if value == MESH_POLICIES { value.clone() } else { format!("{name}={value}") };
    let shared = Setting::named(name).filter(|setting| setting.is_shared() && *source == Source::Mesh);
    let alternative = shared.map(|setting| format!(", or {}", setting.advice_for_member(&own.value)));
    format!(
        "{given} has no effect, because {} has {stronger}: remove it{}",
        source.description(),
        alternative.unwrap_or_default()
    )
}

/// A planned change of the value that a locked mesh has for one node. `None` leaves the setting to the node.
#[derive(Debug, Clone, Copy)]
pub struct MeshChange<'a> {
    pub before: Option<&'a str>,
    pub after: Option<&'a str>,
    /// [`Source::UnlockedMesh`] if the change unlocks the mesh, and otherwise [`Source::Mesh`].
    pub source: Source,
}

impl MeshChange<'_> {
    /// Says whether a protection ends on the node, and whether its own value counts. `present` is `None` if it does not answer.
    pub fn notes(self, setting: &Setting, present: Option<&Decision>) -> Vec<String> {
        if self.before == self.after && (self.source == Source::Mesh || self.before.is_none()) {
            return Vec::new();
        }
        let name = setting.name;
        let is_safe =
            |value: &str| setting.protection.map_or(value != POLICY_DIR.default, |safe| value == safe);
        let protects = setting.protection.is_some() || setting.sharing == Sharing::Policies;
        let loss = if protects { setting.loss } else { None };
        let Some(present) = present else {
            let shared = if self.source == Source::Mesh { self.after } else { None };
            let note = match shared {
                Some(value) if is_safe(value) => None,
                Some(_) => loss.map(str::to_owned),
                None => loss.map(|loss| format!("settings unknown; depending on the node's options, {loss}")),
            };
            return Vec::from_iter(note);
        };
        let own = present.without_mesh();
        let shared = if self.source > own.source { self.after } else { None };
        let value = shared.unwrap_or(&own.value);
        let ends = !is_safe(value) && value != present.chosen.value;

        let mut notes = Vec::new();
        if ends && let Some(loss) = loss {
            notes.push(loss.to_owned());
        }
        let origin = own.source.description();
        if shared.is_none() && self.after != Some(value) {
            notes.push(format!("{name}={value} applies, from {origin}"));
        } else if own.source.is_explicit() && own.value != value {
            notes.push(format!("{origin} with {name}={} has no effect any more, so remove it", own.value));
        }
        notes
    }
}
