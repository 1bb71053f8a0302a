//! Predicts what a change of a locked mesh's settings means for one node, before the operator confirms it.

use crate::sources::{Decision, Source};
use crate::table::{Setting, Sharing};

/// A planned change of the value that a locked mesh has for one node. `None` leaves the setting to the node.
#[derive(Debug, Clone, Copy)]
pub struct MeshChange<'a> {
    pub before: Option<&'a str>,
    pub after: Option<&'a str>,
    /// [`Source::UnlockedMesh`] if the change unlocks the mesh, and otherwise [`Source::Mesh`].
    pub source: Source,
}

impl MeshChange<'_> {
    /// Returns notes on a protection that ends on the node, and on its own value if that starts or stops to
    /// apply. `present` is the node's current decision, or `None` if the node has not answered.
    pub fn notes(self, setting: &Setting, present: Option<&Decision>) -> Vec<String> {
        if self.has_no_effect() {
            return Vec::new();
        }
        let Some(present) = present else { return Vec::from_iter(self.note_for_unknown_node(setting)) };

        let own = present.without_mesh();
        let shared = self.shared_value(present);
        let value = shared.unwrap_or(&own.value);
        let becomes_unsafe = !is_safe(setting, value) && value != present.chosen.value;

        let mut notes = Vec::new();
        if becomes_unsafe && let Some(loss) = lost_protection(setting) {
            notes.push(loss.to_owned());
        }

        let name = setting.name;
        let origin = own.source.description();
        let deviates_from_mesh = shared.is_none() && self.after != Some(value);
        if deviates_from_mesh {
            notes.push(format!("{name}={value} applies, from {origin}"));
        } else if own.source.is_explicit() && own.value != value {
            notes.push(format!("{origin} with {name}={} has no effect any more, so remove it", own.value));
        }
        notes
    }

    /// Returns whether the node's agent restarts for the change. That is assumed if the node has not answered.
    pub fn needs_restart(self, setting: &Setting, present: Option<&Decision>) -> bool {
        let gets_other_value = |present: &Decision| {
            self.shared_value(present).unwrap_or(&present.without_mesh().value) != present.chosen.value
        };
        setting.sharing == Sharing::Restart && !self.has_no_effect() && present.is_none_or(gets_other_value)
    }

    /// Returns the mesh's new value, if it outranks the node's own.
    fn shared_value(&self, present: &Decision) -> Option<&str> {
        if self.source > present.without_mesh().source { self.after } else { None }
    }

    /// Returns whether the node keeps both the mesh's value and its precedence.
    fn has_no_effect(self) -> bool {
        // After an unlock, the node's own options overrule the value.
        let loses_precedence = self.source != Source::Mesh && self.before.is_some();
        self.before == self.after && !loses_precedence
    }

    /// Says which protection may end on a node whose own settings are unknown.
    fn note_for_unknown_node(self, setting: &Setting) -> Option<String> {
        let loss = lost_protection(setting)?;
        let shared = if self.source == Source::Mesh { self.after } else { None };
        match shared {
            Some(value) if is_safe(setting, value) => None,
            Some(_) => Some(loss.to_owned()),
            None => Some(format!("settings unknown; depending on the node's options, {loss}")),
        }
    }
}

/// Returns what happens if a setting stops protecting containers. `None` if it is no protection.
fn lost_protection(setting: &Setting) -> Option<&'static str> {
    let protects = setting.protection.is_some() || setting.sharing == Sharing::Policies;
    if protects { setting.loss } else { None }
}

/// Returns false if `value` switches off a protection of containers.
fn is_safe(setting: &Setting, value: &str) -> bool {
    match setting.protection {
        Some(protection) => value == protection,
        // Any source of policies protects. By default there is none.
        None if setting.sharing == Sharing::Policies => value != setting.default,
        None => true,
    }
}
