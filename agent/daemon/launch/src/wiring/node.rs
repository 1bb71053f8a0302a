//! Starts the tasks for the node's network: the flow cache, the kernel's desired state, and checks of shared
//! limits.

use anyhow::{Context as _, Result};
use tokio::sync::watch;
use weave_controllers::network::ipv6::Ipv6Gate;
use weave_controllers::network::node_sync::NodeSync;
use weave_controllers::network::shared_limits::LimitWatch;
use weave_flow_cache::{CacheSettings, FlowCache};
use weave_kernel::tun::Steering;
use weave_node::net::own;
use weave_proto::PeerName;
use weave_proto::local::status::NodeStatus;
use weave_settings::{Accelerate, Settings};
use weave_status::processor;
use weave_store::Presence;

use super::Wiring;
use super::tasks::EarlyEnd;
use crate::derived;

/// What [`NodeSync`] needs from the parts that have started before it.
pub(super) struct NodeParts {
    pub(super) name: PeerName,
    pub(super) has_tun: bool,
    pub(super) steering: Option<Steering>,
    pub(super) presence: Presence,
    pub(super) status: watch::Sender<NodeStatus>,
}

impl Wiring {
    /// Starts the task that applies the router's snapshots to the node's network.
    ///
    /// # Errors
    /// Returns an error if the kernel's present state cannot be read.
    pub(super) fn spawn_node_sync(&mut self, settings: &Settings, parts: NodeParts) -> Result<()> {
        let flow_cache = match settings.node.accelerate {
            Accelerate::Auto => {
                let (cache, thread) = FlowCache::start(CacheSettings {
                    names: settings.names,
                    steering: parts.steering,
                    has_shortcut: !settings.network.no_shortcut,
                })
                .context("cannot start the flow cache")?;
                self.agent.flow_cache = Some(thread);
                cache
            }
            Accelerate::Never => FlowCache::off(),
        };

        let sysctl_root = settings.paths.proc_sys.clone();
        let limits = LimitWatch { sysctl_root, node: self.node.clone(), notes: self.notes.clone() };
        self.spawn_endless("limit watch", EarlyEnd::Unexpected, limits.run());
        let processor_watch = processor::watch(self.notes.clone(), settings.kubernetes.kubernetes);
        self.spawn_endless("processor watch", EarlyEnd::Unexpected, processor_watch);

        let node_sync = NodeSync {
            name: parts.name,
            bridge_mac: own::bridge_mac(settings.names)?,
            node: self.node.clone(),
            flow_cache,
            flow_log: self.flow_log.clone(),
            policies: self.policies.clone(),
            data_dir: settings.paths.data_dir.clone(),
            presence: parts.presence,
            mtu: settings.network.mtu.0.map(|mtu| u32::from(mtu.get())),
            applied_mtu: None,
            encrypts: derived::carries_packets(settings),
            has_tun: parts.has_tun,
            ends_multicast: !settings.network.multicast
                && weave_kernel::sys::device_index(weave_kernel::names::MULTICAST_VXLAN).is_ok(),
            options: derived::host_options(settings, self.tcp_port),
            ipv6: Ipv6Gate::new(
                settings.paths.proc_sys.clone(),
                &settings.paths.data_dir,
                self.notes.clone(),
            ),
            is_ipv6_only: settings.ipam.ipv6_only,
            hidden: self.hidden.subscribe(),
            identities: self.identities.clone(),
            snapshots: self.snapshots.clone(),
            status: parts.status,
            notes: self.notes.clone(),
            inputs: self.inputs.clone(),
            shutdown: self.shutdown.clone(),
        };
        // At shutdown, the task leaves the pods' packets to the kernel.
        self.spawn_with_cleanup("the node's network", EarlyEnd::EventLoopOrReconcilerGone, node_sync.run());
        Ok(())
    }
}
