//! Derives the settings of the agent's parts from those of the whole agent. No part sees more than its own.

use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU16, NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use weave_control_plane::ControlPlane;
use weave_controllers::membership::locked;
use weave_controllers::membership::trust::TrustPlan;
use weave_dataplane::driver::{DriverSettings, TunnelError};
use weave_event_loop::status_publisher::StaticStatus;
use weave_ipam::{Mode, RestoreError};
use weave_links::Secrets;
use weave_node::net::{NodeNetwork, own};
use weave_node::spec::{Exposure, HostOptions, SourcePorts};
use weave_os::random::random_bytes;
use weave_os::time::unix_time;
use weave_paths::{EncryptionMode, EncryptionPolicy, Method};
use weave_policy::PodNetwork;
use weave_proto::PeerName;
use weave_proto::local::status::{ControlTrust, DataEncryption, EncryptionStatus, Status};
use weave_proto::peer::ipam::Founding;
use weave_proto::peer::settings::DEFAULT_DOMAIN;
use weave_proto::peer::{Features, SUPPORTED_VERSIONS};
use weave_settings::table::DNS_DOMAIN;
use weave_settings::table::RANGE;
use weave_settings::{Accelerate, Encrypt, IpallocInit, Settings, Target};
use weave_state_files::identity::{self, Identity};
use weave_store::Loaded;

use crate::tcp_port::TcpPortError;

/// Returns whether the settings make packets pass through the agent, wherever the peers are.
pub(super) fn always_carries_packets(settings: &Settings) -> bool {
    settings.network.encrypt.is_always() || !settings.tunnels.allows(Method::FastDp)
}

/// Returns what the node requires of packets, with the subnets that it has now.
pub(super) fn encryption_policy(settings: &Settings) -> Result<EncryptionPolicy> {
    let mode = match settings.network.encrypt {
        Encrypt::Never => EncryptionMode::Never,
        Encrypt::Auto => EncryptionMode::Auto,
        Encrypt::Always => EncryptionMode::Always,
    };
    let own_subnets = own::subnets(settings.names).context("cannot find the subnets of this node")?;
    Ok(EncryptionPolicy { mode, trusted: settings.network.trusted_subnets.concat(), own_subnets })
}

/// Creates the control plane from the stored state. `founding` is the initial division of the pod CIDR, if a
/// Kubernetes cluster has decided it. `has_tun` is true if the node has the TUN device for encrypted tunnels.
pub(super) fn control_plane(
    settings: &Settings,
    trust: &TrustPlan,
    loaded: Loaded,
    founding: Option<Founding>,
    has_tun: bool,
) -> Result<ControlPlane> {
    let me = loaded.identity.name();
    let members = locked::members_config(settings, &loaded);
    let targets = trust.targets.clone();
    let mode = founding.map_or_else(|| first_split_mode(trust), Mode::Decided);
    let founders =
        if let Mode::Consensus { founders } = &mode { founders.map(NonZeroU16::get) } else { None };
    let alone = targets.is_empty();
    let signer = Arc::new(loaded.identity.clone());

    let config = weave_control_plane::Config {
        topology: weave_topology::Config {
            name: me,
            key: loaded.identity.key(),
            name_of: identity::name_of,
            signer: signer.clone(),
            uid: loaded.identity.uid(),
            nickname: settings.nickname(),
            features: features(settings, has_tun),
            wire: SUPPORTED_VERSIONS,
            targets,
            discovery: !settings.mesh.no_discovery,
            conn_limit: settings.mesh.conn_limit.0.map(NonZeroUsize::try_from).transpose()?,
            port: settings.mesh.port.get(),
            range: Some(settings.network.range),
            founders,
            known: loaded.peers,
        },
        ipam: weave_ipam::Config { me, signer, range: settings.network.range, mode, alone },
        restored: loaded.ipam,
        encryption: encryption_policy(settings)?,
        paths: loaded.paths,
        outside: loaded.outside,
        trust: loaded.trust,
        members,
    };

    let mut control_plane =
        match ControlPlane::new(config, u64::from_ne_bytes(random_bytes()), Instant::now()) {
            // The usual advice includes `weave reset`, which would cut this node's pods off.
            Err(RestoreError::Range { stored, given }) if settings.kubernetes.kubernetes => bail!(
                "the mesh keeps its pod CIDR {stored}, but this agent is configured with {given}: {}",
                RANGE.advice_for_this_node(&stored.to_string())
            ),
            result => result?,
        };
    control_plane.set_wall_clock(unix_time(), Instant::now());
    Ok(control_plane
        .with_ipv6(settings.network.ipv6_prefix)
        .with_dns_domain(dns_domain(settings))
        .with_names(settings.names))
}

/// Returns how the peers agree on the initial division of the pod CIDR.
fn first_split_mode(trust: &TrustPlan) -> Mode {
    match &trust.init {
        IpallocInit::Consensus(founders) => Mode::Consensus { founders: *founders },
        IpallocInit::Seed(names) => Mode::Seed(names.clone()),
        IpallocInit::Observer => trust.joins.map_or(Mode::Observer, Mode::Join),
    }
}

/// Returns what this node's data plane supports.
fn features(settings: &Settings, has_tun: bool) -> Features {
    let tunnels = &settings.tunnels;
    let mut features = Features::REQUIRED.with(Features::SHARED_SUBNETS).with(Features::RECORDS);
    for (has, feature) in [
        (tunnels.allows(Method::FastDp), Features::FASTDP),
        (has_tun && tunnels.allows(Method::Sleeve), Features::SLEEVE),
        (has_tun && tunnels.allows(Method::Quic), Features::QUIC),
        (has_tun && tunnels.allows_user_space(), Features::RELAY.with(Features::RENEWAL)),
        (settings.network.ipv6_prefix.is_some(), Features::IPV6),
        (dns_domain(settings).as_deref() == Some(DEFAULT_DOMAIN), Features::DEFAULT_DOMAIN),
        (settings.kubernetes.is_outside(), Features::OUTSIDE),
        (!settings.kubernetes.kubernetes, Features::NETWORKS),
    ] {
        if has {
            features = features.with(feature);
        }
    }
    features
}

/// Returns the domain of the agent's DNS server. `None` if it has no server.
pub(super) fn dns_domain(settings: &Settings) -> Option<String> {
    if settings.serves_dns() { Some(settings.network.dns_domain.to_string()) } else { None }
}

/// Returns the port at which the agent's DNS server listens. Without a server, it has no effect.
pub(super) fn dns_port(settings: &Settings) -> u16 {
    if settings.serves_dns() { weave_node::firewall::dns_listen_port() } else { weave_dns::PORT }
}

pub(super) fn driver_settings(settings: &Settings, name: PeerName, node: &NodeNetwork) -> DriverSettings {
    DriverSettings {
        name,
        forwarding: node.watch_forwarding(),
        host: settings.mesh.host,
        old_range: settings.migration.migrate_from.map(|old| old.range),
        accepts_udp: settings.tunnels.allows(Method::Sleeve),
        vxlan_port: settings.names.vxlan_port,
        run_dir: settings.paths.run_dir.clone(),
        has_express_queue: settings.node.accelerate == Accelerate::Auto && weave_flow_cache::is_permitted(),
    }
}

/// Returns the options of the node's network. Those that change while the agent runs are not set yet.
pub(super) fn host_options(settings: &Settings, tcp_port: Option<u16>, dns_port: u16) -> HostOptions {
    HostOptions {
        names: settings.names,
        no_masquerade: settings.node.no_masquerade.clone().unwrap_or_default().0,
        masqueraded_peers: BTreeSet::new(),
        source_ports: if settings.node.masquerade_random { SourcePorts::Random } else { SourcePorts::Keep },
        kept_clients: settings.kept_clients(),
        is_gateway: settings.is_gateway(),
        gateway_clients: settings.gateway_clients().to_vec(),
        peer_extra_addresses: BTreeSet::new(),
        forwards_all: settings.kubernetes.kubernetes,
        forward_accept: settings.node.forward_accept,
        serves_dns: settings.serves_dns(),
        dns_port,
        // `None` leaves out the rules for address translation, which Kubernetes does not need.
        translations: if settings.kubernetes.kubernetes { None } else { Some(BTreeMap::new()) },
        control_port: settings.mesh.port.get(),
        tcp_port,
        tcp_listeners: BTreeSet::new(),
        http_ports: settings.http.ports(),
        exposure: Exposure::LocalOnly,
        filters_own_programs: !settings.kubernetes.kubernetes,
        ipv6: None,
        unreachable_ipv6: BTreeSet::new(),
        multicast_rate: settings.multicast_rate(),
        old_network: settings.migration.migrate_from,
        has_flow_log: settings.node.flow_log,
        has_routes: false,
    }
}

pub(super) fn first_status(settings: &Settings, identity: &Identity) -> Status {
    Status {
        version: weave_os::VERSION.to_owned(),
        started_at: unix_time(),
        ..Status::starting(identity.name(), settings.nickname(), identity.uid())
    }
}

/// Logs the warnings about the node's trust in others, and about its TCP port.
pub(super) fn log_start_warnings(trust: &TrustPlan, tcp_error: Option<&TcpPortError>) {
    if let Some(warning) = &trust.warning {
        tracing::warn!("{warning}");
    }
    if let Some(error) = tcp_error {
        tracing::warn!("{error}");
    }
}

/// Returns the part of the status that never changes. `tunnel_error` says why the node has no tunnels in
/// user space.
pub(super) fn static_status(
    settings: &Settings,
    secrets: &Secrets,
    trust: &TrustPlan,
    tcp_error: Option<&TcpPortError>,
    tunnel_error: Option<&TunnelError>,
) -> StaticStatus {
    let mut warnings = secrets.warnings();
    warnings.extend(trust.warning.clone());
    warnings.extend(tcp_error.map(ToString::to_string));
    if settings.tunnels.allows_user_space()
        && let Some(reason) = tunnel_error
    {
        warnings.push(format!("encrypted tunnels (sleeve and quic) are not available: {reason}"));
    }

    let tcp_port = if tcp_error.is_some() { None } else { settings.network.tcp_port.map(NonZeroU16::get) };
    let data =
        if settings.network.encrypt.is_always() { DataEncryption::Enabled } else { DataEncryption::Disabled };
    let control = if secrets.is_public() { ControlTrust::PublicSecret } else { ControlTrust::ClusterSecret };
    StaticStatus {
        names: settings.names,
        port: settings.mesh.port.get(),
        tcp_port,
        discovery: !settings.mesh.no_discovery,
        conn_limit: settings.mesh.conn_limit.0.map(NonZeroU32::get),
        encryption: EncryptionStatus { data, auto: settings.network.encrypt == Encrypt::Auto, control },
        warnings,
    }
}

/// Returns a warning if `--host-dns` would hide a name that the agent dials. The agent would then never find
/// its mesh.
pub(super) fn hidden_peer_warning(settings: &Settings, targets: &[Target]) -> Option<String> {
    if !settings.dns.host_dns {
        return None;
    }

    let domain = &settings.network.dns_domain;
    let proxy = settings.tcp.proxy().address();
    let mut names = targets.iter().chain(&proxy).filter_map(Target::name);
    let hidden =
        names.find(|name| domain.strip(name.to_ascii_lowercase().trim_end_matches('.')).is_some())?;
    Some(format!(
        "--host-dns has no effect, because the mesh's domain {domain} would hide {hidden}, which this node dials: {}",
        DNS_DOMAIN.advice_for_all(&format!("weave.{domain}"), settings.is_locked)
    ))
}

/// Returns the range of the pods, and the domain of their names.
pub(super) fn pod_network(settings: &Settings) -> PodNetwork {
    PodNetwork { range: settings.network.range, domain: settings.network.dns_domain.to_string() }
}
