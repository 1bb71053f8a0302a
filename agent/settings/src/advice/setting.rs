//! Says how to change a setting of the table: on the node itself, or on the admin node of a locked mesh.

use super::Deployment;
use crate::table::{Setting, Sharing};

impl Setting {
    /// Returns the steps that put a value in force, in a mesh that is locked or not.
    pub fn advice(&self, value: &str, is_locked: bool) -> String {
        if is_locked { self.advice_for_locked_mesh(value) } else { self.advice_for_this_node(value) }
    }

    /// Returns the steps that give this node's own option a value.
    pub fn advice_for_this_node(&self, value: &str) -> String {
        Deployment::of_this_node().how_to_set(self, value)
    }

    /// Returns the steps that put a value in force in a locked mesh, whose admin node sets most settings.
    pub fn advice_for_locked_mesh(&self, value: &str) -> String {
        if let Some(advice) = self.other_command {
            return advice.to_owned();
        }
        match self.sharing {
            Sharing::Never => self.advice_for_this_node(value),
            Sharing::Policies => "run `weave policy apply FOLDER` on the admin node".to_owned(),
            Sharing::Restart | Sharing::Members(_) => {
                format!("run `weave set {}={value}` on the admin node", self.name)
            }
        }
    }

    /// Returns the step that gives one member of a locked mesh a value. If only all members can get it, the text says so.
    pub(crate) fn advice_for_member(&self, value: &str) -> String {
        match self.for_single_members {
            Some(advice) => advice.to_owned(),
            None => format!("{}, for all nodes", self.advice_for_locked_mesh(value)),
        }
    }

    /// Like [`Self::advice`], for all nodes.
    pub fn advice_for_all(&self, value: &str, is_locked: bool) -> String {
        let steps = self.advice(value, is_locked);
        if is_locked {
            steps
        } else if Deployment::of_this_node().is_in_kubernetes()
            && let Some(variable) = self.variable()
        {
            format!("{steps}, and give machines outside Kubernetes {variable}={value}")
        } else {
            format!("on each node, {steps}")
        }
    }
}
