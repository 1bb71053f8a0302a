//! Collects the sources of a start's settings from the node's files and its store. Changes nothing.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use weave_members::Lists;
use weave_settings::resolve::{Resolved, resolve};
use weave_settings::sources::{Invocation, MeshValues, Source, Sources};
use weave_settings::table::{Setting, Values};
use weave_settings::{Settings, token_options};
use weave_store::Loaded;

use super::restart::{FailedStart, Fallback, Restart};
use crate::membership::trust;

/// The settings of this start.
pub struct StartSettings {
    pub resolved: Resolved,
    /// They have the stored values of the mesh, even if the agent has failed with those.
    pub sources: Sources,
    /// The values of the mesh with which the agent runs.
    pub(super) running: Values,
    pub(super) failure: Option<FailedStart>,
    /// What to do if the agent fails with these settings.
    pub fallback: Option<Fallback>,
}

impl StartSettings {
    /// `founds` is true if the node founds a locked mesh. `restart` is the restart in place that has begun this run.
    pub fn new(own: Invocation, loaded: &Loaded, founds: bool, restart: Option<Restart>) -> Result<Self> {
        let token = token_values(&own.settings, loaded).context(
            "cannot use the options of the join token, so start with a new token from `weave token` on another node",
        )?;
        let is_outside = trust::is_outside(&own.settings, loaded);
        let mesh = if founds { Some(MeshValues::founding(&own)) } else { mesh_values(&own.settings, loaded) };
        let running = mesh.as_ref().map(|mesh| mesh.values.clone()).unwrap_or_default();
        let sources = Sources { own, token, is_outside, mesh: mesh.clone() };
        let resolved = resolve(&sources)?;

        let mut start = Self { resolved, sources, running, failure: None, fallback: None };
        if let Some(mesh) = mesh
            && !loaded.members.lists.lists.is_empty()
        {
            start.prepare_fallback(mesh, restart)?;
        }
        Ok(start)
    }

    /// Takes the last good values if the agent has just failed with those of the mesh. Otherwise, notes them for a failure.
    fn prepare_fallback(&mut self, mesh: MeshValues, restart: Option<Restart>) -> Result<()> {
        let Restart { last_good, failure } = restart.unwrap_or_else(|| {
            let mut last_good = mesh.values.clone();
            last_good.retain(|name, _| Setting::named(name).is_some_and(|it| it.protection.is_some()));
            Restart { last_good, failure: None }
        });
        let source = mesh.source.min(Source::LastGood);
        let safe = self.with_mesh(MeshValues { source, values: last_good.clone(), ..mesh })?;

        self.failure = failure.filter(|failure| failure.values == mesh.values);
        if self.failure.is_some() {
            self.resolved = safe;
            self.running = last_good;
        } else if self.resolved.needs_restart_for(&safe) {
            self.fallback = Some(Fallback { tried: mesh.values, last_good });
        }
        Ok(())
    }

    /// Returns the settings that this node would have with other values of the mesh.
    pub(super) fn with_mesh(&self, mesh: MeshValues) -> Result<Resolved> {
        Ok(resolve(&Sources { mesh: Some(mesh), ..self.sources.clone() })?)
    }
}

fn token_values(own: &Settings, loaded: &Loaded) -> Result<Values> {
    if own.kubernetes.kubernetes {
        return Ok(Values::new());
    }
    match trust::token_with_options(own, loaded) {
        Some(token) => token_options::parse(&token.options),
        None => Ok(token_options::load(&own.paths.data_dir)?.unwrap_or_default()),
    }
}

fn mesh_values(own: &Settings, loaded: &Loaded) -> Option<MeshValues> {
    if own.option_against_lock().is_some() {
        return None;
    }
    let lists = Lists::new(Arc::new(loaded.identity.clone()), loaded.members.lists.clone());
    match lists.current() {
        Some(list) => Some(MeshValues::from_list(list, loaded.identity.name())),
        None => own.identity.join.as_ref()?.invitation.as_ref().map(|_| MeshValues::joining()),
    }
}
