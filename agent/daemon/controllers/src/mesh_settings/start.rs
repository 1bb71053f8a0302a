//! Resolves the settings with which the agent starts, from its command line, its files and its store.
//!
//! The shared settings of a locked mesh can make an agent fail. So each start also knows the *last good*
//! values, to which it can return. A restart in place passes them on from the previous run. After a cold
//! start no values are known to work, so the mesh's protective values stand in for them.
//!
//! This module only reads.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use weave_members::Lists;
use weave_settings::resolve::{Resolved, resolve};
use weave_settings::sources::{Invocation, MeshValues, Source, Sources};
use weave_settings::table::{Setting, Values};
use weave_settings::{Settings, token_options};
use weave_store::Loaded;

use super::restart::{FailedStart, Fallback, Restart};
use super::saved;
use crate::membership::locked::ListOrigin;
use crate::membership::trust;

/// The settings of this start.
pub struct StartSettings {
    pub resolved: Resolved,
    /// The inputs of `resolved`. They keep the stored values of the mesh, even while the last good ones
    /// apply.
    pub sources: Sources,
    /// The values of the mesh with which the agent runs.
    pub(super) running: Values,
    recovery: Recovery,
}

/// How the agent recovers from values of the mesh that make it fail.
enum Recovery {
    /// The agent has no other values to return to.
    Unavailable,
    /// The agent tries the values of the mesh. If it fails, it restarts with the last good ones.
    Prepared(Fallback),
    /// The values of the mesh have failed, so the agent runs with the last good ones.
    Active(FailedStart),
}

impl StartSettings {
    /// Resolves the settings. `restart` is the restart in place that has begun this run, if any.
    ///
    /// # Errors
    /// Returns an error if the options of the join token are unreadable, or if the settings contradict each
    /// other.
    pub fn new(
        own: Invocation,
        loaded: &Loaded,
        origin: ListOrigin,
        restart: Option<Restart>,
    ) -> Result<Self> {
        let token = token_values(&own.settings, loaded).context(
            "cannot use the options of the join token, so start with a new token from `weave token` on another node",
        )?;
        let is_outside = trust::is_outside(&own.settings, loaded);
        let mesh = match origin {
            ListOrigin::Founded => Some(MeshValues::founding(&own)),
            ListOrigin::Existing => mesh_values(&own.settings, loaded),
        };

        let saved = saved::values(&own.settings, loaded);
        let sources = Sources { own, token, saved, is_outside, mesh };
        let wanted = resolve(&sources)?;

        // Recovery is for the values of a member list, which the admin node sets for all members. Before a
        // list is stored, the values are the founder's own options, or those that an invited node assumes.
        let has_stored_list = !loaded.members.lists.lists.is_empty();
        let Choice { resolved, running, recovery } = match &sources.mesh {
            Some(mesh) if has_stored_list => Choice::with_recovery(wanted, &sources, mesh, restart)?,
            Some(mesh) => Choice::without_recovery(wanted, mesh.values.clone()),
            None => Choice::without_recovery(wanted, Values::new()),
        };
        Ok(Self { resolved, sources, running, recovery })
    }

    /// Takes the values to return to if this start fails. `None` if a restart with them would change nothing.
    pub fn take_fallback(&mut self) -> Option<Fallback> {
        match std::mem::replace(&mut self.recovery, Recovery::Unavailable) {
            Recovery::Prepared(fallback) => Some(fallback),
            other @ (Recovery::Unavailable | Recovery::Active(_)) => {
                self.recovery = other;
                None
            }
        }
    }

    /// Returns the failure because of which the agent runs with the last good values.
    pub(super) const fn failure(&self) -> Option<&FailedStart> {
        match &self.recovery {
            Recovery::Active(failure) => Some(failure),
            Recovery::Unavailable | Recovery::Prepared(_) => None,
        }
    }

    /// Forgets a failure with other values than the mesh's `current` ones, so that these are tried.
    pub(super) fn forget_outdated_failure(&mut self, current: &Values) {
        if self.failure().is_some_and(|failure| failure.values != *current) {
            self.recovery = Recovery::Unavailable;
        }
    }

    /// Returns the settings that this node would have with other values of the mesh.
    pub(super) fn with_mesh(&self, mesh: MeshValues) -> Result<Resolved> {
        resolve_with_mesh(&self.sources, mesh)
    }
}

/// The outcome of choosing between the mesh's values and the last good ones, for [`StartSettings`].
struct Choice {
    resolved: Resolved,
    running: Values,
    recovery: Recovery,
}

impl Choice {
    const fn without_recovery(resolved: Resolved, running: Values) -> Self {
        Self { resolved, running, recovery: Recovery::Unavailable }
    }

    /// Chooses the last good values if the previous run has failed with those of `mesh`. Otherwise chooses
    /// the `wanted` settings, with a fallback if a restart with it would change them.
    fn with_recovery(
        wanted: Resolved,
        sources: &Sources,
        mesh: &MeshValues,
        restart: Option<Restart>,
    ) -> Result<Self> {
        let (fallback_values, failure) = match restart {
            Some(Restart { last_good, failure }) => (last_good, failure),
            // A cold start has no tried values. Its fallback drops every value that it safely can.
            None => (protective_values(&mesh.values), None),
        };
        // Sources are ordered by precedence. The fallback must not override more than the values that it
        // replaces, and those of an unlocked mesh have a low precedence.
        let source = mesh.source.min(Source::LastGood);
        let fallback =
            resolve_with_mesh(sources, MeshValues { source, values: fallback_values.clone(), ..*mesh })?;

        if let Some(failure) = failure
            && failure.values == mesh.values
        {
            return Ok(Self {
                resolved: fallback,
                running: fallback_values,
                recovery: Recovery::Active(failure),
            });
        }

        let recovery = if wanted.needs_restart_for(&fallback) {
            Recovery::Prepared(Fallback { tried: mesh.values.clone(), last_good: fallback_values })
        } else {
            Recovery::Unavailable
        };
        Ok(Self { resolved: wanted, running: mesh.values.clone(), recovery })
    }
}

fn resolve_with_mesh(sources: &Sources, mesh: MeshValues) -> Result<Resolved> {
    Ok(resolve(&Sources { mesh: Some(mesh), ..sources.clone() })?)
}

/// Returns the values that protect the node, such as `encrypt`. A fallback must not drop them.
fn protective_values(values: &Values) -> Values {
    let mut protective = values.clone();
    protective.retain(|name, _| Setting::named(name).is_some_and(|setting| setting.protection.is_some()));
    protective
}

/// Returns the options of this start's join token, or else the saved ones of an earlier token.
fn token_values(own: &Settings, loaded: &Loaded) -> Result<Values> {
    if own.kubernetes.kubernetes {
        return Ok(Values::new());
    }
    match trust::token_with_options(own, loaded) {
        Some(token) => Ok(token_options::parse(&token.options)?),
        None => Ok(token_options::load(&own.paths.data_dir)?.unwrap_or_default()),
    }
}

/// Returns the values of the stored member list, or those that an invited node assumes until it has the list.
fn mesh_values(own: &Settings, loaded: &Loaded) -> Option<MeshValues> {
    if own.option_against_lock().is_some() {
        return None;
    }

    let lists = Lists::new(Arc::new(loaded.identity.clone()), loaded.members.lists.clone());
    if let Some(list) = lists.current() {
        return Some(MeshValues::from_list(list, loaded.identity.name()));
    }

    let is_invited = own.identity.join.as_ref().is_some_and(|token| token.invitation.is_some());
    if is_invited { Some(MeshValues::joining()) } else { None }
}
