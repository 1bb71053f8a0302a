//! Warns of the options and variables that have no effect.
//!
//! Either a stronger source overrules them, or they depend on another option that is off.

use crate::resolve::{MESH_POLICIES, Resolved};
use crate::sources::{Decision, Source, SourcedValue};
use crate::table::{MULTICAST, POLICY_DIR, Setting};
use crate::{OptionSpec, Settings};

/// An option that has an effect only while a requirement is met.
struct Dependency {
    /// clap derives this name from a field, so a test checks that it exists.
    option: &'static str,
    requirement: Requirement,
}

const DEPENDENCIES: [Dependency; 9] = [
    Dependency { option: "multicast-rate", requirement: Requirement::Multicast },
    Dependency { option: OptionSpec::NO_POLICIES.name, requirement: Requirement::NoPolicyDir },
    Dependency { option: "kube-peers", requirement: Requirement::Kubernetes },
    Dependency { option: "gateway-nodes", requirement: Requirement::Kubernetes },
    Dependency { option: OptionSpec::GATEWAY_CLIENTS.name, requirement: Requirement::Kubernetes },
    Dependency { option: "reclaim-after", requirement: Requirement::Kubernetes },
    Dependency { option: "api-server", requirement: Requirement::Kubernetes },
    Dependency { option: "dns-ttl", requirement: Requirement::Dns },
    Dependency { option: "dns-ttl", requirement: Requirement::NoKubernetes },
];

#[derive(Clone, Copy)]
enum Requirement {
    Multicast,
    Kubernetes,
    NoKubernetes,
    Dns,
    NoPolicyDir,
}

impl Requirement {
    /// Returns the name of the option that decides whether the requirement is met.
    const fn deciding_option(self) -> &'static str {
        match self {
            Self::Multicast => MULTICAST.name,
            Self::Kubernetes | Self::NoKubernetes => "kubernetes",
            Self::Dns => "no-dns",
            Self::NoPolicyDir => POLICY_DIR.name,
        }
    }

    const fn is_met_by(self, settings: &Settings) -> bool {
        match self {
            Self::Multicast => settings.network.multicast,
            Self::Kubernetes => settings.kubernetes.kubernetes,
            Self::NoKubernetes => !settings.kubernetes.kubernetes,
            Self::Dns => !settings.dns.no_dns,
            // The mesh's policies are no directory. They overrule the option, which has a warning of its own.
            Self::NoPolicyDir => settings.network.policy_dir.is_none() || settings.has_mesh_policies,
        }
    }
}

impl Resolved {
    /// Returns a warning for each option or variable that has no effect.
    pub fn ignored_options(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (option, decision) in &self.decisions {
            for lost in &decision.overruled {
                let overruled = Overruled { option, decision, lost };
                if overruled.is_misleading() {
                    warnings.push(overruled.warning());
                }
            }
        }

        warnings.extend(DEPENDENCIES.iter().filter_map(|dependency| self.unmet_warning(dependency)));
        warnings
    }

    /// Returns a warning if the operator has set an option whose requirement is not met.
    fn unmet_warning(&self, dependency: &Dependency) -> Option<String> {
        let &Dependency { option, requirement } = dependency;
        if requirement.is_met_by(&self.settings) || !is_changed_by_operator(self.decisions.get(option)?) {
            return None;
        }

        let deciding_option = requirement.deciding_option();
        let value = &self.decisions.get(deciding_option)?.chosen.value;
        Some(format!("--{option} has no effect, because {deciding_option} is {value}: remove it"))
    }
}

/// Returns whether an option or a variable has replaced the default by another value.
fn is_changed_by_operator(decision: &Decision) -> bool {
    let default = decision.all().find(|candidate| candidate.source == Source::Default);
    decision.chosen.source.is_explicit()
        && default.is_some_and(|default| default.value != decision.chosen.value)
}

/// A value of an option that has lost against a stronger source.
struct Overruled<'a> {
    option: &'a str,
    decision: &'a Decision,
    lost: &'a SourcedValue,
}

/// How a warning quotes the overruled value and the one in force.
struct Wording {
    lost: String,
    chosen: String,
}

impl Overruled<'_> {
    /// Returns whether the operator could believe that the value is in force.
    fn is_misleading(&self) -> bool {
        let Self { option, decision, lost } = self;
        let is_surprising = match decision.chosen.source {
            Source::LastGood | Source::Mesh | Source::Password | Source::Cluster => true,
            // Manifests and packages set variables to defaults and paths, which an option is meant to replace.
            Source::Option => Setting::named(option).is_some_and(|setting| lost.value != setting.default),
            Source::Default
            | Source::Token
            | Source::UnlockedMesh
            | Source::Saved
            | Source::Variable
            | Source::Joining => false,
        };
        is_surprising && lost.source.is_explicit() && lost.value != decision.chosen.value
    }

    fn warning(&self) -> String {
        let Wording { lost, chosen } =
            if self.option == POLICY_DIR.name { self.policy_wording() } else { self.usual_wording() };
        let source = self.decision.chosen.source;
        let warning =
            format!("{lost} has no effect, because {} has {chosen}: remove it", source.description());
        match Setting::named(self.option) {
            Some(setting) if setting.is_shared() && source == Source::Mesh => {
                format!("{warning}, or {}", setting.advice_for_member(&self.lost.value))
            }
            Some(_) | None => warning,
        }
    }

    /// Quotes the overruled value as the operator has given it: as an option or as a variable.
    fn usual_wording(&self) -> Wording {
        let Self { option, decision, lost } = self;
        let as_given = match &decision.variable {
            Some(variable) if lost.source == Source::Variable => format!("{variable}={}", lost.value),
            Some(_) | None => format!("--{option}={}", lost.value),
        };
        Wording { lost: as_given, chosen: format!("{option}={}", decision.chosen.value) }
    }

    /// `--policy-dir` has two values that are no directory. Its default is given as `--no-policies`, and
    /// [`MESH_POLICIES`] describes itself.
    fn policy_wording(&self) -> Wording {
        let mut wording = self.usual_wording();
        if self.lost.value == POLICY_DIR.default {
            wording.lost = format!("--{}", OptionSpec::NO_POLICIES.name);
        }
        if self.decision.chosen.value == MESH_POLICIES {
            wording.chosen = MESH_POLICIES.to_owned();
        }
        wording
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resolve::tests::resolved;

    #[test]
    fn spelling_of_a_switch_causes_no_warning() {
        let warnings = resolved(&["--no-dns=0", "--dns-ttl=5"], None).ignored_options();
        assert!(warnings.is_empty(), "{warnings:?}");
    }

    #[test]
    fn dependencies_name_only_options_that_exist() {
        let decisions = resolved(&[], None).decisions;
        for Dependency { option, requirement } in DEPENDENCIES {
            for name in [option, requirement.deciding_option()] {
                assert!(decisions.contains_key(name), "`weave launch` has no option --{name}");
            }
        }
    }
}
