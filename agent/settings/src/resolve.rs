//! Decides each setting from its [`Sources`]. It reads no file, and nothing changes the result afterwards.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use weave_paths::Method;

use crate::conflict::Conflict;
use crate::sources::{Decision, MeshValues, Source, SourcedValue, Sources};
use crate::table::{
    DNS_DOMAIN, ENCRYPT, GATEWAYS, LOCKED, METHODS, NO_POLICIES, OUTSIDE_CLUSTER, POLICY_DIR, Setting,
    Sharing, TABLE, Values,
};
use crate::values::ValueError;
use crate::{Settings, token_options};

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
/// Returns an error if the token has an invalid value, or one that contradicts the node's own options.
pub fn resolve(sources: &Sources) -> Result<Resolved, ResolveError> {
    let own = &sources.own.settings;
    let mut resolved =
        Resolved { settings: own.clone(), decisions: sources.own.options.clone(), refusals: Vec::new() };
    resolved.settings.kubernetes.proxy = own.tcp.proxy();

    if own.tunnels.password().is_some() {
        resolved.offer(&ENCRYPT, "true", Source::Password)?;
    }
    // `--no-policies` is an explicit way to choose the default of `--policy-dir`.
    if own.policies.no_policies && own.network.policy_dir.is_none() {
        let source = resolved.chosen(&NO_POLICIES).source;
        resolved.decision_entry(&POLICY_DIR).add(POLICY_DIR.default, source);
    }

    resolved.add_token(&sources.token)?;
    if sources.is_outside {
        resolved.offer(&OUTSIDE_CLUSTER, "true", Source::Cluster)?;
    }
    if let Some(mesh) = &sources.mesh {
        resolved.add_mesh(mesh);
    }
    Ok(resolved)
}

impl Resolved {
    /// Returns the decision about a setting. Creates it with the default if no source has a value yet.
    fn decision_entry(&mut self, setting: &Setting) -> &mut Decision {
        let first = Decision::new(setting.default, Some(setting.variable));
        self.decisions.entry(setting.name.to_owned()).or_insert(first)
    }

    /// Adds the value of a source, and applies it unless a stronger source has one.
    fn offer(&mut self, setting: &Setting, text: &str, source: Source) -> Result<(), ValueError> {
        let value = (setting.normalise)(text)?;
        self.decision_entry(setting).add(&value, source);
        if self.chosen(setting).source == source {
            (setting.write)(&mut self.settings, &value)?;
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
            self.decision_entry(&POLICY_DIR).add(MESH_POLICIES, mesh.source);
            self.settings.has_mesh_policies = self.chosen(&POLICY_DIR).source == mesh.source;
        }

        let refusals = self.add_shared_values(&mesh.values, mesh.source);
        if self.settings.is_locked {
            self.refusals = refusals;
        } else {
            // The values of an unlocked mesh are only defaults, so no node must have them.
            self.decision_entry(&LOCKED).add("false", Source::Mesh);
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
        if !self.settings.network.encrypt || self.settings.tunnels.allows_user_space() {
            return;
        }
        self.settings.tunnels.methods.push(vec![Method::Sleeve, Method::Quic]);
        self.decision_entry(&METHODS).add("fastdp,sleeve,quic", Source::Mesh);
    }

    /// Returns the value in force, and its source.
    pub fn chosen(&self, setting: &Setting) -> SourcedValue {
        match self.decisions.get(setting.name) {
            Some(decision) => decision.chosen.clone(),
            None => SourcedValue::new(setting.default, Source::Default),
        }
    }

    /// Returns the values that the node has from a source, whether they are overruled or not.
    pub fn values_from(&self, source: Source) -> Values {
        let mut values = Values::new();
        for setting in TABLE.iter().filter(|setting| setting.sharing == Sharing::Restart) {
            if let Some(decision) = self.decisions.get(setting.name)
                && let Some(found) = decision.all().find(|value| value.source == source)
            {
                values.insert(setting.name.to_owned(), found.value.clone());
            }
        }
        values
    }

    /// Returns the values for a new node.
    ///
    /// Of the values of `weave set`, it gets only the protections. The member list brings the others, and can
    /// take them back.
    pub fn token_values(&self) -> Values {
        let mut values = Values::new();
        for setting in TABLE.iter().filter(|setting| setting.must_agree) {
            let Some(decision) = self.decisions.get(setting.name) else { continue };
            let passed =
                if setting.protection.is_some() { &decision.chosen } else { decision.without_mesh() };
            if passed.value != setting.default {
                values.insert(setting.name.to_owned(), passed.value.clone());
            }
        }

        // The token has a line of its own for this option.
        values.remove(OUTSIDE_CLUSTER.name);
        // In a cluster, the domain is that of Kubernetes' own DNS.
        if self.settings.kubernetes.kubernetes {
            values.remove(DNS_DOMAIN.name);
        }
        values
    }

    /// Returns whether an agent with these settings must restart to have the `wanted` ones.
    pub fn needs_restart_for(&self, wanted: &Self) -> bool {
        let lacks_engine =
            wanted.settings.has_container_policies() && !self.settings.has_container_policies();
        let mut shared = TABLE.iter().filter(|setting| setting.sharing == Sharing::Restart);
        lacks_engine || shared.any(|setting| self.chosen(setting).value != wanted.chosen(setting).value)
    }

    /// Returns the changes of the member list with which this node locks its mesh. They keep this node's
    /// options, and no value that opens a node. `shared` are the values from an earlier lock. An empty value
    /// removes a key.
    pub fn changes_for_lock(&self, shared: Values, all_nodes_encrypt: bool) -> Values {
        let mut changes = Values::new();
        for (name, value) in shared {
            if Setting::named(&name).is_some_and(|setting| self.drops_at_lock(setting, &value)) {
                changes.insert(name, String::new());
            }
        }
        if all_nodes_encrypt {
            changes.insert(ENCRYPT.name.to_owned(), "true".to_owned());
        }
        changes
    }

    /// Returns whether a new lock removes a value of an earlier one.
    fn drops_at_lock(&self, setting: &Setting, earlier: &str) -> bool {
        // Nodes may have protected themselves since.
        let opens_nodes =
            setting.name == GATEWAYS.name || setting.protection.is_some_and(|safe| safe != earlier);
        let own = self.chosen(setting);
        let is_overruled_here = own.source > Source::UnlockedMesh && own.value != earlier;
        opens_nodes || is_overruled_here
    }
}
