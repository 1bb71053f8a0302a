//! Decides how an agent starts, from its command line, its store and its node. Making a plan changes none
//! of them.
//!
//! A start and a [`check`] make the same [`StartPlan`], so a check finds the reasons for which a start is
//! refused.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use weave_controllers::attachment::lost_pods;
use weave_controllers::membership::locked::{self, MembershipPlan};
use weave_controllers::membership::trust::{self, TrustPlan};
use weave_controllers::mesh_settings::published::PublishedSettings;
use weave_controllers::mesh_settings::restart::Restart;
use weave_controllers::mesh_settings::start::StartSettings;
use weave_controllers::migration::old_network;
use weave_host_policies::Folder;
use weave_kernel::tun::open_clone_device;
use weave_kube::Cluster;
use weave_links::Secrets;
use weave_node::net::overlap::{self, RangeChoice};
use weave_node::net::own::has_device;
use weave_proto::Cidr;
use weave_proto::names::USUAL;
use weave_proto::peer::Features;
use weave_settings::resolve::Resolved;
use weave_settings::sources::{Invocation, MeshValues, Source};
use weave_settings::table::{IPV6_PREFIX, RANGE};
use weave_settings::{ListenAddress, Settings};
use weave_state_files::data_dir::SECRET;
use weave_state_files::identity::Machine;
use weave_state_files::run_dir::DERIVED_KEYS;
use weave_store::{Loaded, Store};

use crate::derived;

/// All decisions of a start.
pub(crate) struct StartPlan {
    pub(crate) start: StartSettings,
    pub(crate) published: PublishedSettings,
    pub(crate) membership: MembershipPlan,
    pub(crate) trust: TrustPlan,
    /// `None` without `--policy-dir`.
    pub(crate) folder: Option<Folder>,
}

impl StartPlan {
    /// Returns the plan, or the reason why the start is refused.
    pub(crate) fn new(mut own: Invocation, loaded: &Loaded, restart: Option<Restart>) -> Result<Self> {
        let leaves_range_to_cluster = own.leaves_range_to_cluster();
        if leaves_range_to_cluster && let Some(state) = &loaded.ipam.state {
            own.use_cluster_range(state.range);
        }

        let membership = locked::plan(&own.settings, loaded)?;
        let start = StartSettings::new(own, loaded, membership.origin, restart)?;
        let settings = &start.resolved.settings;

        old_network::check_names(settings.names, &settings.paths.data_dir)?;
        check_running_pods(settings, loaded)?;
        let policy_dir = settings.network.policy_dir.as_deref();
        let folder = policy_dir.map(|path| Folder::open(path, &settings.paths.data_dir));

        // After the initial allocation the pod CIDR is fixed, so the agent only warns of an overlap with a
        // route. The cluster's pod CIDR is checked when the agent joins.
        if loaded.founding().is_none() && !leaves_range_to_cluster {
            check_overlaps(&start.resolved)?;
        }

        let has_pods_of_other_peer = lost_pods::replaced_peer(loaded)?.is_some();
        let trust = trust::plan(settings, loaded, has_pods_of_other_peer)?;
        let published = PublishedSettings::open(&start.resolved);
        Ok(Self { start, published, membership, trust, folder })
    }

    /// Makes a plan from a copy of the store, and tries the later steps of a start that leave no trace.
    /// It cannot try the ports, which a running agent has.
    fn rehearse(own: Invocation) -> Result<Self> {
        let loaded = Store::preview(&own.settings.paths.data_dir, &machine(&own.settings))?;
        let plan = Self::new(own, &loaded, None)?;
        let settings = &plan.start.resolved.settings;
        plan.trust.check_secrets(settings)?;
        check_addresses(settings)?;
        // Building the control plane checks the stored state. The TUN device only affects its features.
        let has_tun = true;
        derived::control_plane(settings, &plan.trust, loaded, None, has_tun)?;
        Ok(plan)
    }
}

/// Refuses a pod CIDR that overlaps with a network of the node.
fn check_overlaps(resolved: &Resolved) -> Result<()> {
    let settings = &resolved.settings;
    for range in settings.network.ranges() {
        let setting = if range.first().is_ipv4() { &RANGE } else { &IPV6_PREFIX };
        // A token leaves out the range of its mesh if that is the default.
        let is_default =
            resolved.chosen(setting).source == Source::Default && settings.identity.join.is_none();
        let choice = if is_default { RangeChoice::Default } else { RangeChoice::Deliberate };
        if let Some(overlap) = overlap::find_conflict(settings.names, range, choice)? {
            bail!(overlap.refusal(|value| setting.advice_for_this_node(value)));
        }
    }
    Ok(())
}

/// Refuses `--second-names`, which gives the agent's devices other names, while pods use the usual bridge.
/// They would lose their network.
fn check_running_pods(settings: &Settings, loaded: &Loaded) -> Result<()> {
    if !settings.names.are_second() {
        return Ok(());
    }
    for port in loaded.ipam.allocations.iter().filter_map(|allocation| allocation.port.as_ref()) {
        if port.host_interface.starts_with(USUAL.port_prefix) && has_device(&port.host_interface) {
            bail!(
                "the pods of this node are on the bridge {}: remove --second-names (or WEAVE_SECOND_NAMES)",
                USUAL.bridge
            );
        }
    }
    Ok(())
}

/// Fails unless the node has the addresses without which the agent does not start. In Kubernetes, that of the
/// status is among them, because it answers the kubelet's probes.
fn check_addresses(settings: &Settings) -> Result<()> {
    if let Some(host) = settings.mesh.host {
        check_address(host)?;
    }
    if settings.kubernetes.kubernetes
        && let ListenAddress::Tcp(status) = &settings.http.http_addr
    {
        check_address(status.ip())?;
    }
    Ok(())
}

fn check_address(host: IpAddr) -> Result<()> {
    if !host.is_unspecified() {
        UdpSocket::bind((host, 0)).with_context(|| format!("cannot listen on {host}"))?;
    }
    Ok(())
}

/// Returns a warning for each HTTP server whose address the node lacks at present.
fn missing_address_warnings(settings: &Settings) -> Vec<String> {
    let mut warnings = Vec::new();
    for (content, address) in [("status", &settings.http.http_addr), ("metrics", &settings.http.metrics_addr)]
    {
        if let ListenAddress::Tcp(address) = address
            && let Err(error) = check_address(address.ip())
        {
            warnings.push(format!(
                "{error:#}; the agent will serve its {content} once the node has that address"
            ));
        }
    }
    warnings
}

/// Returns a warning if an option gives another secret than the one that the node has saved.
fn other_secret_warning(settings: &Settings, trust: &TrustPlan) -> Option<String> {
    let file = SECRET.at(&settings.paths.data_dir);
    if settings.kubernetes.kubernetes || !file.exists() {
        return None;
    }

    match matches_saved_secret(settings, trust, file.path()) {
        Ok(true) => None,
        Ok(false) => {
            Some(format!("peers with the secret in {} will refuse this node", file.path().display()))
        }
        // `check_secrets` has accepted the secret that the agent would use, so the start is not affected.
        Err(error) => {
            tracing::debug!(%error, "cannot compare the given secret with the saved one");
            None
        }
    }
}

fn matches_saved_secret(settings: &Settings, trust: &TrustPlan, file: &Path) -> Result<bool> {
    let saved = Secrets::from_file(file)?;
    Ok(trust.secrets(settings)?.overlaps(&saved))
}

/// Returns the machine of `--machine-id`, or else this one.
pub(crate) fn machine(settings: &Settings) -> Machine {
    settings.identity.machine_id.as_deref().map_or_else(Machine::this, Machine::named)
}

/// Checks whether an agent could work with these options, also next to a running one. Returns the warnings
/// about its settings.
///
/// # Errors
/// Returns the reason why the agent would not start, or could not encrypt.
pub fn check(own: Invocation) -> Result<Vec<String>> {
    let StartPlan { start, published, trust, folder, .. } = StartPlan::rehearse(own)?;
    check_tunnels(&start.resolved.settings)?;

    let mut warnings = published.warnings(&start.resolved);
    warnings.extend(derived::hidden_peer_warning(&start.resolved.settings, &trust.targets));
    warnings.extend(other_secret_warning(&start.resolved.settings, &trust));
    warnings.extend(missing_address_warnings(&start.resolved.settings));
    if let Err(error) = check_resolv_conf(&start.resolved.settings) {
        warnings.push(format!("{error:#}"));
    }
    if !start.resolved.settings.has_mesh_policies {
        warnings.extend(folder.and_then(|folder| folder.hold_reason()));
    }
    warnings.extend(trust.warning);
    warnings.extend(start.resolved.refusals);
    Ok(warnings)
}

/// Like [`check`], for an agent that is about to replace a running one. It also derives and caches its keys,
/// so that this slow step is done while the running agent still carries the packets.
pub(crate) async fn check_successor(own: Invocation) -> Result<()> {
    let StartPlan { start, mut trust, .. } = StartPlan::rehearse(own)?;
    let settings = &start.resolved.settings;
    check_tunnels(settings)?;
    check_resolv_conf(settings)?;

    if settings.kubernetes.kubernetes {
        let loaded = Store::preview(&settings.paths.data_dir, &machine(settings))?;
        let cluster = open_cluster(settings, &loaded)?;
        cluster.check_access().await?;
        cluster.check_rollout(settings.names).await?;
        trust.secret_file.get_or_insert_with(|| SECRET.at(&settings.paths.data_dir).path().to_owned());
    }

    match trust.secrets(settings) {
        Ok(secrets) => {
            // Computing the fingerprint derives the keys, and leaves them in the cache.
            weave_links::list_fingerprint(&secrets.cached_in(settings.paths.run_dir.join(DERIVED_KEYS)))?;
        }
        // The start may still have to save the secret. It then derives the keys, or reports the error.
        Err(error) => tracing::debug!(%error, "cannot derive the keys before the start"),
    }
    Ok(())
}

/// Fails if the settings or the addresses of the known peers require encryption, and the node has no TUN device.
fn check_tunnels(settings: &Settings) -> Result<()> {
    if derived::always_carries_packets(settings) {
        open_clone_device().context("this node cannot encrypt")?;
        return Ok(());
    }

    let policy = derived::encryption_policy(settings)?;
    let peers = Store::preview(&settings.paths.data_dir, &machine(settings))?.peers;
    let mut addresses = peers.iter().filter_map(|peer| Some(peer.underlay?.ip()));
    // A peer that lacks the feature gets it with its upgrade, and nothing checks this node then.
    if let Some(public) =
        addresses.find(|&address| policy.requires_encryption(address, Features::SHARED_SUBNETS))
    {
        open_clone_device().with_context(|| {
            format!(
                "this node cannot encrypt its packets to the public address {public}. Make /dev/net/tun \
                 available, or set --trusted-subnets={} if you trust the network between the two nodes",
                Cidr::host(public)
            )
        })?;
    }
    Ok(())
}

/// Fails if the file that the operator has named is unreadable. A start accepts that, because DHCP may write
/// the file later.
fn check_resolv_conf(settings: &Settings) -> Result<()> {
    let file = settings.dns.resolv_conf.as_path();
    if settings.serves_dns() && file != Path::new(weave_dns::RESOLV_CONF) {
        weave_dns::resolvers(file).with_context(|| {
            format!("containers would find no outside names: cannot read --resolv-conf {}", file.display())
        })?;
    }
    Ok(())
}

pub(crate) fn open_cluster(settings: &Settings, loaded: &Loaded) -> Result<Cluster> {
    let has_own_secret = settings.identity.secret_file.is_some();
    let secret_copy = if has_own_secret { None } else { Some(SECRET.at(&settings.paths.data_dir)) };
    Ok(Cluster::open(&settings.kubernetes, &settings.network, &settings.ipam.init, secret_copy, loaded)?)
}

/// Like [`check`], for a restart in place. Returns the stored values of the mesh.
///
/// A node that cannot encrypt passes, because it must stop sending unencrypted packets all the same.
pub(crate) fn check_restart(own: Invocation) -> Result<Option<MeshValues>> {
    Ok(StartPlan::rehearse(own)?.start.sources.mesh)
}
