//! Says how to start the agent and how to change its settings on this node. All advice about a setting comes
//! from here.
//!
//! *The unit* is weave's systemd unit. `weave launch` does not read its settings file. On a node with the unit,
//! advice to run that command would start an agent without its encryption and policies.

mod helm;
mod options;
mod setting;
mod unit;

use std::fmt;

use self::helm::helm_options;
use self::options::{OptionRule, PLACEHOLDER, shell_word};
use self::unit::is_unit_active;
use crate::OptionSpec;
use crate::sources::{Decision, Source};
use crate::table::{ENCRYPT, SECOND_NAMES, Setting};
use crate::values::{SWITCH_ON, parse_switch};

pub use self::unit::{has_unit, has_unit_below, is_service};

/// The unit's `EnvironmentFile`.
pub const SETTINGS_FILE: &str = "/etc/weave/weave.env";

/// The steps that replace an agent that the operator has started with one of the unit.
pub const MOVE_TO_UNIT: &str = "write the agent's present options into that file as variables, and run `weave stop; systemctl enable --now weave`";

/// What starts the agent on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deployment {
    /// The operator, with `weave launch`.
    Manual,
    /// The operator, although the unit is installed.
    InactiveUnit,
    /// systemd.
    Unit,
    /// A manifest that the operator has applied without Helm.
    Manifest(DaemonSet),
    Helm,
}

/// The DaemonSet of a manifest. It is displayed as its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonSet {
    Usual,
    /// The one with `--second-names`, which runs next to Weave Net's during a migration.
    Second,
}

impl DaemonSet {
    fn from_environment() -> Self {
        let Some(switch) = SECOND_NAMES.variable().and_then(std::env::var_os) else { return Self::Usual };
        if parse_switch(&switch.to_string_lossy()) == Ok(true) { Self::Second } else { Self::Usual }
    }
}

impl fmt::Display for DaemonSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Usual => "weave-net",
            Self::Second => "weave-net2",
        })
    }
}

impl Deployment {
    /// Detects the deployment from the environment and from systemd. That also works for a command in the
    /// agent's pod, which has the same variables as the agent.
    pub fn of_this_node() -> Self {
        if let Some(deployment) = Self::of_this_pod() {
            deployment
        } else if !has_unit() {
            Self::Manual
        } else if is_unit_active() {
            Self::Unit
        } else {
            Self::InactiveUnit
        }
    }

    /// Returns `None` outside the agent's pod. Reads only the environment.
    fn of_this_pod() -> Option<Self> {
        if has_variable("INSTALLED_BY_HELM") {
            Some(Self::Helm)
        } else if has_variable("KUBERNETES_SERVICE_HOST") && has_variable("NODE_NAME") {
            Some(Self::Manifest(DaemonSet::from_environment()))
        } else {
            None
        }
    }

    const fn is_in_kubernetes(self) -> bool {
        matches!(self, Self::Manifest(_) | Self::Helm)
    }

    /// Returns what the operator applies to restore weave's objects in Kubernetes. The plain manifest would
    /// reset a chart's values.
    pub fn manifest(self) -> &'static str {
        match self {
            Self::Helm => "the chart (`helm upgrade` with the same values)",
            Self::Manifest(DaemonSet::Second) => "the manifest of your migration",
            Self::Manifest(DaemonSet::Usual) | Self::Manual | Self::InactiveUnit | Self::Unit => {
                "weave-daemonset.yaml"
            }
        }
    }

    /// Returns the steps that give the agent its own value of a setting.
    pub fn how_to_set(self, setting: &Setting, value: &str) -> String {
        self.how_to_set_option(setting.spec(), value)
    }

    /// Like [`Self::how_to_set`], for any option.
    pub fn how_to_set_option(self, option: OptionSpec, value: &str) -> String {
        self.steps(Assignment { name: option.name, variable: option.variable, value })
    }

    /// Returns the steps that change an option, whichever source has decided it.
    pub fn how_to_change(self, name: &str, decision: &Decision, is_locked: bool) -> String {
        let source = decision.chosen.source;
        if source == Source::Password {
            return "give the secret with --secret-file instead of --password".to_owned();
        }
        // Except for encryption, the values of a cluster are as lasting as its mesh.
        let rule = if source == Source::Cluster && name != ENCRYPT.name {
            OptionRule::FixedInMesh
        } else {
            OptionRule::of(name, self.is_in_kubernetes())
        };

        match rule {
            OptionRule::FixedInMesh => {
                "only a new mesh can have another value, after `weave reset`".to_owned()
            }
            OptionRule::FixedInKubernetes => "it is fixed in Kubernetes".to_owned(),
            OptionRule::Lock => "run `weave lock` or `weave unlock`".to_owned(),
            OptionRule::Peers => {
                let place = if self == Self::Unit { "WEAVE_PEERS" } else { "the PEERs of `weave launch`" };
                format!("run `weave connect` or `weave forget`, and change {place} for the next start")
            }
            OptionRule::Shared(setting) if is_locked => setting.advice_for_member(PLACEHOLDER),
            OptionRule::Shared(_) | OptionRule::Own => self.how_to_change_on_node(name, decision),
        }
    }

    /// Returns the steps that change an option which only this node decides.
    fn how_to_change_on_node(self, name: &str, decision: &Decision) -> String {
        let any_value = Assignment { name, variable: decision.variable.as_deref(), value: PLACEHOLDER };
        match decision.chosen.source {
            Source::Option if decision.is_flag => format!("start the agent without `--{name}`"),
            // A variable would not overrule the option.
            Source::Option => self.steps(Assignment { variable: None, ..any_value }),
            Source::Default if decision.is_flag => self.steps(Assignment { value: SWITCH_ON, ..any_value }),
            Source::Default
            | Source::Token
            | Source::UnlockedMesh
            | Source::Saved
            | Source::Variable
            | Source::Joining
            | Source::LastGood
            | Source::Mesh
            | Source::Password
            | Source::Cluster => self.steps(any_value),
        }
    }

    /// Returns the steps that set an option, by its variable if it has one.
    fn steps(self, assignment: Assignment<'_>) -> String {
        match assignment.variable {
            Some(variable) => self.steps_for_variable(variable, assignment),
            None => self.steps_for_option(assignment),
        }
    }

    fn steps_for_option(self, assignment: Assignment<'_>) -> String {
        let option = option_text(assignment.name, &shell_word(assignment.value));
        match self {
            Self::Manual | Self::InactiveUnit => format!("restart the agent with {option}"),
            Self::Unit => {
                format!("set {option} with `systemctl edit --full weave`, and run `systemctl restart weave`")
            }
            Self::Manifest(daemon_set) => format!("set {option} in EXTRA_ARGS of the DaemonSet {daemon_set}"),
            Self::Helm => format!("set {option} in the chart's value env.EXTRA_ARGS"),
        }
    }

    fn steps_for_variable(self, variable: &str, assignment: Assignment<'_>) -> String {
        let Assignment { name, value: unquoted, .. } = assignment;
        let value = shell_word(unquoted);
        match self {
            Self::Manual => {
                format!("restart the agent with {} (or {variable}={value})", option_text(name, &value))
            }
            Self::InactiveUnit => format!("set `{variable}={value}` in {SETTINGS_FILE}, {MOVE_TO_UNIT}"),
            Self::Unit => {
                format!("set `{variable}={value}` in {SETTINGS_FILE} and run `systemctl restart weave`")
            }
            Self::Manifest(daemon_set) => {
                format!(
                    "run `kubectl -n kube-system set env daemonset/{daemon_set} -c weave {variable}={value}`"
                )
            }
            Self::Helm => {
                format!(
                    "run `helm upgrade` with `--reset-then-reuse-values {}`",
                    helm_options(name, variable, unquoted)
                )
            }
        }
    }
}

fn has_variable(name: &str) -> bool {
    std::env::var_os(name).is_some()
}

/// A value that the operator should give to an option.
#[derive(Clone, Copy)]
struct Assignment<'a> {
    /// The option without its hyphens.
    name: &'a str,
    /// The environment variable that has the same effect. `None` if only the option helps.
    variable: Option<&'a str>,
    /// The value, not yet quoted for a shell.
    value: &'a str,
}

/// Returns an option as the operator types it. A switch needs no value to be on.
fn option_text(name: &str, value: &str) -> String {
    if value == SWITCH_ON { format!("`--{name}`") } else { format!("`--{name}={value}`") }
}

/// Returns the command that starts the agent.
pub fn start_command() -> &'static str {
    if has_unit() { "systemctl start weave" } else { "weave launch" }
}

/// Returns the command that removes a node which is gone for good. `weave rmpeer` would leave the node a member
/// of a locked mesh, or a Node of its cluster.
pub fn removal_command(is_locked: bool) -> &'static str {
    if is_locked {
        "`weave revoke` on the admin node"
    } else if Deployment::of_this_pod().is_some() {
        "`kubectl delete node` (for an external node, `kubectl weave rmpeer`)"
    } else {
        "`weave rmpeer`"
    }
}

/// Returns a note for an agent that the operator starts by hand, although the unit is installed.
pub fn manual_start_note() -> Option<String> {
    if !has_unit() || is_service() {
        return None;
    }
    Some(format!(
        "this agent ignores {SETTINGS_FILE}, and does not start again after a reboot; to let systemd run it, {MOVE_TO_UNIT}"
    ))
}
