//! Decides how an agent starts, from its command line, its store and its node. Nothing here changes any of them.
//!
//! A start and a [`check`] make the same [`StartPlan`], so a check finds the reasons for which a start is refused.

use std::net::UdpSocket;

use anyhow::{Context as _, Result, bail};
use weave_base::identity::Machine;
use weave_features::attachment::lost_pods;
use weave_features::membership::locked::{self, MembershipPlan};
use weave_features::membership::trust::{self, TrustPlan};
use weave_features::mesh_settings::published::PublishedSettings;
use weave_features::mesh_settings::restart::Restart;
use weave_features::mesh_settings::start::StartSettings;
use weave_features::migration::old_network;
use weave_features::policy_dir::Folder;
use weave_node::net::overlap;
use weave_settings::Settings;
use weave_settings::sources::{Invocation, MeshValues};
use weave_store::{Loaded, Store};

use crate::derived;

pub(crate) struct StartPlan {
    pub(crate) start: StartSettings,
    pub(crate) published: PublishedSettings,
    pub(crate) membership: MembershipPlan,
    pub(crate) trust: TrustPlan,
    /// `None` without `--policy-dir`.
    pub(crate) folder: Option<Folder>,
}

impl StartPlan {
    pub(crate) fn new(own: Invocation, loaded: &Loaded, restart: Option<Restart>) -> Result<Self> {
        let membership = locked::plan(&own.settings, loaded)?;
        let start = StartSettings::new(own, loaded, membership.founds, restart)?;
        let settings = &start.resolved.settings;
        old_network::check_names(settings.names, &settings.paths.data_dir)?;
        let policy_dir = settings.network.policy_dir.as_deref();
        let folder = policy_dir.map(|path| Folder::open(path, &settings.paths.data_dir)).transpose()?;
        // After the first split the range is fixed, so the agent only warns of an overlap with a route.
        if loaded.founding().is_none() {
            for range in settings.network.ranges() {
                if let Some(overlap) = overlap::find(settings.names, range)? {
                    bail!(overlap);
                }
            }
        }
        let trust = trust::plan(settings, loaded, lost_pods::other_peer(loaded)?.is_some())?;
        let published = PublishedSettings::open(&start.resolved, loaded);
        Ok(Self { start, published, membership, trust, folder })
    }

    /// Makes a plan from a copy of the store, and tries the later steps of a start that leave no trace.
    /// It cannot try the ports, which a running agent has.
    fn rehearse(own: Invocation) -> Result<Self> {
        let loaded = Store::preview(&own.settings.paths.data_dir, &machine(&own.settings))?;
        let plan = Self::new(own, &loaded, None)?;
        let settings = &plan.start.resolved.settings;
        plan.trust.check_secrets(settings)?;
        if let Some(host) = settings.mesh.host {
            UdpSocket::bind((host, 0)).with_context(|| format!("cannot listen on --host {host}"))?;
        }
        if settings.network.encrypt {
            weave_kernel::tun::open_clone_device().context("this node cannot encrypt")?;
        }
        derived::router(settings, &plan.trust, loaded, None, true)?;
        Ok(plan)
    }
}

pub(crate) fn machine(settings: &Settings) -> Machine {
    settings.identity.machine_id.as_deref().map_or_else(Machine::this, Machine::named)
}

/// Checks whether an agent could work with these options, also next to a running one. Returns the warnings about its settings.
///
/// # Errors
/// Returns the reason why the agent would not start, or could not encrypt.
pub fn check(own: Invocation) -> Result<Vec<String>> {
    let StartPlan { start, mut published, trust, .. } = StartPlan::rehearse(own)?;
    let mut warnings = published.warnings(&start.resolved);
    warnings.extend(derived::hidden_peer_warning(&start.resolved.settings, &trust.targets));
    warnings.extend(trust.warning);
    warnings.extend(start.resolved.refusals);
    Ok(warnings)
}

/// Like [`check`], for a restart in place. Returns the stored values of the mesh.
pub(crate) fn check_restart(own: Invocation) -> Result<Option<MeshValues>> {
    Ok(StartPlan::rehearse(own)?.start.sources.mesh)
}
