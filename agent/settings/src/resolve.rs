//! Decides each setting from its [`Sources`]. It reads no file, and nothing changes the result afterwards.

mod for_mesh;
mod saved;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use weave_paths::Method;

use crate::conflict::Conflict;
use crate::sources::{Decision, MeshValues, Source, SourcedValue, Sources};
use crate::table::{ENCRYPT, NO_FASTDP, NO_GATEWAY, OUTSIDE_CLUSTER, POLICY_DIR, Setting, Sharing, Values};
use crate::values::{SWITCH_OFF, SWITCH_ON, ValueError};
use crate::{OptionSpec, Settings, token_options};

/// The value of [`POLICY_DIR`] while the policies of the member list replace the folder.
pub const MESH_POLICIES: &str = "the policies of `weave policy apply`";

/// The settings of an agent, and how they came about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    pub settings: Settings,
    /// All options by their names.
    pub decisions: BTreeMap<String, Decision>,
    /// The values of a locked mesh that this node cannot have, each with its reason.
    pub refusals: Vec<String>,
}

/// Why the node cannot have the settings of its sources.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error("cannot use --{name} of the join token, so start with a new token: {error}")]
    TokenValue { name: String, error: ValueError },
    #[error("{conflict} (the join token sets {options}; an option of this node takes precedence)")]
    TokenConflict { conflict: Conflict, options: String },
    #[error("{reason} (an earlier start had {option}, which stays in force; to end it, {remedy})")]
    Saved { reason: String, option: String, remedy: String },
}

/// Why the node cannot have one value of its mesh.
#[derive(Debug, thiserror::Error)]
enum SharedValueError {
    #[error("this agent does not know the setting, so update it")]
    Unknown,
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error("--password turns encryption on, so give the secret with --secret-file")]
    Password,
    #[error(transparent)]
    Conflict(#[from] Conflict),
}

/// Returns the settings. A value of the mesh that contradicts the others is left out.
///
/// # Errors
/// Returns an error if a value of the token or of an earlier start is invalid, or contradicts the node's own
/// options.
pub fn resolve(sources: &Sources) -> Result<Resolved, ResolveError> {
    let own = &sources.own.settings;
    let mut resolved =
        Resolved { settings: own.clone(), decisions: sources.own.options.clone(), refusals: Vec::new() };
    resolved.settings.kubernetes.proxy = own.tcp.proxy();

    if own.tunnels.password().is_some() {
        resolved.offer(&ENCRYPT, SWITCH_ON, Source::Password)?;
    }
    // `--no-policies` is an explicit way to choose the default of `--policy-dir`.
    if own.policies.no_policies && own.network.policy_dir.is_none() {
        let source = resolved.decision_entry(OptionSpec::NO_POLICIES).chosen.source;
        resolved.decision_entry(POLICY_DIR.spec()).add(POLICY_DIR.default, source);
    }
    // Likewise, a list of transports is an explicit way to choose `--no-fastdp`.
    if sources.own.is_explicit(OptionSpec::METHODS.name) && !sources.own.is_explicit(NO_FASTDP.name) {
        resolved.offer(&NO_FASTDP, &(!own.tunnels.allows(Method::FastDp)).to_string(), Source::Option)?;
    }
    if own.is_named_as_gateway() {
        resolved.offer(&NO_GATEWAY, SWITCH_OFF, Source::Option)?;
    }

    resolved.add_token(&sources.token)?;
    if sources.is_outside {
        resolved.offer(&OUTSIDE_CLUSTER, SWITCH_ON, Source::Cluster)?;
    }
    if let Some(mesh) = &sources.mesh {
        resolved.add_mesh(mesh);
    }
    resolved.add_saved(&sources.saved)?;
    resolved.settings.has_mesh_policies = resolved.chosen(&POLICY_DIR).value == MESH_POLICIES;
    Ok(resolved)
}

impl Resolved {
    /// Returns the decision about an option. Creates it with the default if no source has a value yet.
    fn decision_entry(&mut self, option: OptionSpec) -> &mut Decision {
        let first = Decision::new(option.default, option.variable);
        self.decisions.entry(option.name.to_owned()).or_insert(first)
    }

    /// Adds the value of a source, and applies it unless a stronger source has one.
    fn offer(&mut self, setting: &Setting, text: &str, source: Source) -> Result<(), ValueError> {
        let value = (setting.normalise)(text)?;
        self.decision_entry(setting.spec()).add(&value, source);
        if self.chosen(setting).source == source
            && let Some(option) = setting.option
        {
            (option.write)(&mut self.settings, &value)?;
        }
        Ok(())
    }

    fn add_token(&mut self, token: &Values) -> Result<(), ResolveError> {
        for (name, value) in token {
            let Some(setting) = Setting::named(name).filter(|setting| setting.must_agree) else {
                let note = format!("--{name} has no effect in the join token: give it to the agent itself");
                self.settings.notes.push(note);
                continue;
            };
            self.offer(setting, value, Source::Token)
                .map_err(|error| ResolveError::TokenValue { name: name.clone(), error })?;
        }

        self.settings
            .check()
            .map_err(|conflict| ResolveError::TokenConflict { conflict, options: token_options::line(token) })
    }

    fn add_mesh(&mut self, mesh: &MeshValues) {
        self.settings.is_locked = mesh.source != Source::UnlockedMesh;
        if mesh.has_policies {
            self.decision_entry(POLICY_DIR.spec()).add(MESH_POLICIES, mesh.source);
        }

        let refusals = self.add_shared_values(&mesh.values, mesh.source);
        if self.settings.is_locked {
            self.refusals = refusals;
        } else {
            // The values of an unlocked mesh are only defaults, so a refused one is no problem to report.
            // The unlock itself is binding: it must overrule a `--locked` that is left from the first start.
            self.decision_entry(OptionSpec::LOCKED).add(SWITCH_OFF, Source::Mesh);
        }
    }

    /// Adds each value that this node can have. Returns the others, each with its reason.
    fn add_shared_values(&mut self, values: &Values, source: Source) -> Vec<String> {
        let mut refusals = Vec::new();
        for (name, value) in values {
            // Each value is tried on a copy, so that a refused one leaves no trace.
            match self.clone().with_shared(name, value, source) {
                Ok(changed) => *self = changed,
                Err(reason) => refusals.push(format!("{name}={value}: {reason}")),
            }
        }
        refusals
    }

    fn with_shared(mut self, name: &str, value: &str, source: Source) -> Result<Self, SharedValueError> {
        let setting = Setting::named(name).filter(|setting| setting.sharing == Sharing::Restart);
        let setting = setting.ok_or(SharedValueError::Unknown)?;
        self.offer(setting, value, source)?;

        let chosen = self.chosen(setting);
        if chosen.source == Source::Password && chosen.value != value {
            return Err(SharedValueError::Password);
        }

        self.allow_encrypting_methods();
        self.settings.check_network()?;
        Ok(self)
    }

    /// Adds the transports that can encrypt, if the node must encrypt and has none. Otherwise
    /// `--methods=fastdp` would switch the mesh's encryption off.
    fn allow_encrypting_methods(&mut self) {
        if !self.settings.network.encrypt.is_always() || self.settings.tunnels.allows_user_space() {
            return;
        }
        self.settings.tunnels.methods.push(vec![Method::Sleeve, Method::Quic]);
        self.decision_entry(OptionSpec::METHODS).add(OptionSpec::METHODS.default, Source::Mesh);
    }

    /// Returns the value in force, and its source.
    pub fn chosen(&self, setting: &Setting) -> SourcedValue {
        match self.decisions.get(setting.name) {
            Some(decision) => decision.chosen.clone(),
            None => SourcedValue::new(setting.default, Source::Default),
        }
    }
}
