//! Warns of the options and variables that have no effect.
//!
//! Either a stronger source overrules them, or they depend on another option that is off.

use crate::OptionSpec;
use crate::resolve::{MESH_POLICIES, Resolved};
use crate::sources::{Decision, Source, SourcedValue};
use crate::table::{POLICY_DIR, Setting};
use crate::values::{OFF, SWITCH_OFF, SWITCH_ON};

/// An option that has an effect only while another one has a certain value.
struct Condition {
    name: &'static str,
    other: &'static str,
    needed: &'static str,
}

const CONDITIONS: [Condition; 7] = [
    Condition { name: "multicast-rate", other: "multicast", needed: SWITCH_ON },
    Condition { name: "no-policies", other: "policy-dir", needed: OFF },
    Condition { name: "kube-peers", other: "kubernetes", needed: SWITCH_ON },
    Condition { name: "reclaim-after", other: "kubernetes", needed: SWITCH_ON },
    Condition { name: "api-server", other: "kubernetes", needed: SWITCH_ON },
    Condition { name: "dns-ttl", other: "no-dns", needed: SWITCH_OFF },
    Condition { name: "dns-ttl", other: "kubernetes", needed: SWITCH_OFF },
];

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
}

/// Returns whether an option or a variable has replaced the default by another value.
fn is_changed_by_operator(decision: &Decision) -> bool {
    let Some(default) = decision.overruled.last() else { return false };
    decision.chosen.source.is_explicit() && default.value != decision.chosen.value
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
        return format!("--{}", OptionSpec::NO_POLICIES.name);
    }
    match &decision.variable {
        Some(variable) if own.source == Source::Variable => format!("{variable}={}", own.value),
        Some(_) | None => format!("--{name}={}", own.value),
    }
}
