//! Keeps the values that an earlier start had, so that a forgotten option switches nothing off.
//!
//! The agent saves the value of each setting that [is kept](Setting::is_kept). It applies until an option, a
//! variable or `weave set` chooses another. A token or a default does not replace it.

use super::{ResolveError, Resolved};
use crate::OptionSpec;
use crate::advice::Deployment;
use crate::sources::{Source, SourcedValue};
use crate::table::{POLICY_DIR, Setting, TABLE, Values};
use crate::values::SWITCH_ON;

impl Resolved {
    /// Applies each saved value that no choice of the operator replaces.
    pub(super) fn add_saved(&mut self, saved: &Values) -> Result<(), ResolveError> {
        for setting in TABLE {
            let Some(value) = saved.get(setting.name).filter(|_| self.keeps(setting)) else { continue };
            let chosen = self.chosen(setting);
            if setting.name == POLICY_DIR.name && value == POLICY_DIR.default {
                self.keep_no_policies();
            } else if chosen.source < Source::Saved && chosen.value != *value {
                let refusal = |reason: String| ResolveError::Saved {
                    reason,
                    option: format!("--{}={value}", setting.name),
                    remedy: how_to_end(setting, Deployment::of_this_node()),
                };
                self.offer(setting, value, Source::Saved).map_err(|error| refusal(error.to_string()))?;
                self.settings.check_network().map_err(|conflict| refusal(conflict.to_string()))?;
            }
        }
        Ok(())
    }

    /// Applies `--no-policies` of an earlier start, unless the node has got policies since.
    fn keep_no_policies(&mut self) {
        let option = &self.decision_entry(OptionSpec::NO_POLICIES).chosen;
        if option.source == Source::Default && self.chosen(&POLICY_DIR).source == Source::Default {
            self.settings.policies.no_policies = true;
            self.decision_entry(OptionSpec::NO_POLICIES).add(SWITCH_ON, Source::Saved);
            self.decision_entry(POLICY_DIR.spec()).add(POLICY_DIR.default, Source::Saved);
        }
    }

    /// Returns whether this node keeps a setting.
    fn keeps(&self, setting: &Setting) -> bool {
        if !self.settings.kubernetes.kubernetes {
            return setting.is_kept;
        }
        // The chart leaves out the defaults of its keys, so the agent would miss a return to one. Only a
        // protection is worth that. Policies come from the API server.
        let is_decided_by_chart = setting.chart_key.is_some() && setting.protection.is_none();
        setting.is_kept && !is_decided_by_chart && setting.name != POLICY_DIR.name
    }

    /// Returns the values that the next start keeps.
    pub fn values_to_save(&self) -> Values {
        let mut values = Values::new();
        for setting in TABLE.iter().filter(|setting| self.keeps(setting)) {
            let SourcedValue { value, source } = self.chosen(setting);
            let is_saved = match setting.protection {
                Some(protection) => value == protection,
                // The token and the member list are stored, and the operator changes their values there.
                None if !source.is_explicit() && source != Source::Saved => false,
                // `--no-policies` is a choice, although it gives the directory its default.
                None => value != setting.default || setting.name == POLICY_DIR.name,
            };
            if is_saved {
                values.insert(setting.name.to_owned(), value);
            }
        }
        values
    }

    /// Returns a line for the log about each value that applies only because an earlier start had it.
    pub fn describe_saved(&self, deployment: Deployment) -> Vec<String> {
        let mut lines = Vec::new();
        for setting in TABLE {
            let SourcedValue { value, source } = self.chosen(setting);
            if source == Source::Saved && value != setting.default {
                let remedy = how_to_end(setting, deployment);
                lines.push(format!(
                    "keeping --{}={value} of an earlier start; to end it, {remedy}",
                    setting.name
                ));
            }
        }
        lines
    }
}

/// Returns the steps that give a setting its default explicitly.
fn how_to_end(setting: &Setting, deployment: Deployment) -> String {
    if setting.name == POLICY_DIR.name {
        deployment.how_to_set_option(OptionSpec::NO_POLICIES, SWITCH_ON)
    } else {
        deployment.how_to_set(setting, setting.default)
    }
}
