//! Resolves the settings with which the agent starts, from its command line, its files and its store.
//!
//! The shared settings of a locked mesh can make an agent fail. So each start also knows the *last good*
//! values, to which it can return. This module only reads.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use weave_members::Lists;
use weave_settings::resolve::{Resolved, resolve};
use weave_settings::sources::{Invocation, MeshValues, Source, Sources};
use weave_settings::table::{Setting, Values};
use weave_settings::{Settings, token_options};
use weave_store::Loaded;

use super::restart::{FailedStart, Fallback, Restart};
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

        let sources = Sources { own, token, is_outside, mesh: mesh.clone() };
        let resolved = resolve(&sources)?;
        let mut start = Self { resolved, sources, running: Values::new(), recovery: Recovery::Unavailable };
        let Some(mesh) = mesh else { return Ok(start) };

        start.running = mesh.values.clone();
        let has_stored_list = !loaded.members.lists.lists.is_empty();
        if has_stored_list {
            start.prepare_recovery(mesh, restart)?;
        }
        Ok(start)
    }

    /// Switches to the last good values if the previous run has failed with those of `mesh`. Otherwise keeps
    /// them as a fallback.
    fn prepare_recovery(&mut self, mesh: MeshValues, restart: Option<Restart>) -> Result<()> {
        let Restart { last_good, failure } = match restart {
            Some(restart) => restart,
            None => Restart { last_good: protective_values(&mesh.values), failure: None },
        };
        // Sources are ordered by precedence. The last good values must not override more than the values that
        // they replace, and those of an unlocked mesh have a low precedence.
        let source = mesh.source.min(Source::LastGood);
        let with_last_good = self.with_mesh(MeshValues { source, values: last_good.clone(), ..mesh })?;

        if let Some(failure) = failure
            && failure.values == mesh.values
        {
            self.resolved = with_last_good;
            self.running = last_good;
            self.recovery = Recovery::Active(failure);
        } else if self.resolved.needs_restart_for(&with_last_good) {
            self.recovery = Recovery::Prepared(Fallback { tried: mesh.values, last_good });
        }
        Ok(())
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
        Ok(resolve(&Sources { mesh: Some(mesh), ..self.sources.clone() })?)
    }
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
