//! Starts the tasks for the node's network: the flow cache, the kernel's desired state, and checks of shared
//! limits.

use anyhow::{Context as _, Result};
use tokio::sync::watch;
use weave_controllers::network::ipv6::Ipv6Gate;
use weave_controllers::network::lost_replies;
use weave_controllers::network::node_sync::{NodeConfig, NodeHandles, NodeSync};
use weave_controllers::network::shared_limits::LimitWatch;
use weave_exit_nodes::{ExitController, ExitsHandle};
use weave_flow_cache::{CacheSettings, FlowCache};
use weave_kernel::tun::Steering;
use weave_node::net::own;
use weave_proto::PeerName;
use weave_proto::local::status::NodeStatus;
use weave_settings::{Accelerate, Settings};
use weave_state_files::data_dir::UPLINKS;
use weave_status::processor;
use weave_store::Presence;

use super::tasks::EarlyEnd;
use super::{TrafficHandles, Wiring};
use crate::derived;

/// What [`NodeSync`] needs from the parts that have started before it.
pub(super) struct NodeParts {
    pub(super) name: PeerName,
    /// Whether the node has the TUN device for encrypted tunnels.
    pub(super) has_tun: bool,
    /// Lets the flow cache choose among the queues of that device.
    pub(super) steering: Option<Steering>,
    pub(super) presence: Presence,
    pub(super) status: watch::Sender<NodeStatus>,
}

impl Wiring {
    /// Starts the thread of the flow cache, which is the eBPF fast path, unless the settings turn it off.
    fn start_flow_cache(&mut self, settings: &Settings, steering: Option<Steering>) -> Result<FlowCache> {
        match settings.node.accelerate {
            Accelerate::Auto => {
                let has_shortcut = !settings.network.no_shortcut;
                let cache_settings = CacheSettings { names: settings.names, steering, has_shortcut };
                let (cache, thread) =
                    FlowCache::start(cache_settings).context("cannot start the flow cache")?;
                self.agent.flow_cache = Some(thread);
                Ok(cache)
            }
            Accelerate::Never => Ok(FlowCache::off()),
        }
    }

    /// Starts the task that applies the routes through other nodes.
    pub(super) fn spawn_exits(&mut self, settings: &Settings, me: PeerName) -> ExitsHandle {
        let (handle, channels) = ExitsHandle::new(self.routes.clone());
        let controller = ExitController {
            me,
            names: settings.names,
            node: self.node.clone(),
            identities: self.identities.clone(),
            event_loop: self.event_loop.clone(),
            snapshots: self.snapshots.clone(),
            listings: self.exit_listings.clone(),
            no_masquerade: settings.node.no_masquerade.clone().unwrap_or_default().0,
            run_dir: settings.paths.run_dir.clone(),
            uplinks_file: UPLINKS.at(&settings.paths.data_dir).reporting_to(&self.notes),
            resolv_conf: settings.dns.resolv_conf.clone(),
        };
        self.spawn("the routes through other nodes", controller.run(channels));
        handle
    }

    /// Starts the tasks that warn if the kernel's tables fill up, or if the agent lacks CPU time.
    fn watch_resources(&mut self, settings: &Settings) {
        let sysctl_root = settings.paths.proc_sys.clone();
        let limits = LimitWatch { sysctl_root, node: self.node.clone(), notes: self.notes.clone() };
        self.spawn_endless("limit watch", EarlyEnd::Unexpected, limits.run());
        let processor_watch = processor::watch(self.notes.clone(), settings.kubernetes.kubernetes);
        self.spawn_endless("processor watch", EarlyEnd::Unexpected, processor_watch);
    }

    /// Starts the flow cache, the watches of resources, and the task that applies the control plane's snapshots to
    /// the node's network.
    ///
    /// # Errors
    /// Returns an error if the flow cache cannot start, or if the kernel's present state cannot be read.
    pub(super) fn spawn_node_sync(
        &mut self,
        settings: &Settings,
        parts: NodeParts,
        traffic: &TrafficHandles,
    ) -> Result<()> {
        let flow_cache = self.start_flow_cache(settings, parts.steering)?;
        self.watch_resources(settings);
        let no_masquerade = settings.node.no_masquerade.clone().unwrap_or_default().0;
        if !no_masquerade.is_empty() {
            let task = lost_replies::watch(no_masquerade, self.status.clone(), self.notes.clone());
            self.spawn_endless("the watch for lost replies", EarlyEnd::Unexpected, task);
        }

        // The device shows that multicast was on in the last run.
        let ends_multicast =
            !settings.network.multicast && own::has_device(weave_kernel::names::MULTICAST_VXLAN);
        let config = NodeConfig {
            name: parts.name,
            bridge_mac: own::bridge_mac(settings.names)?,
            mtu: settings.network.mtu.0.map(|mtu| u32::from(mtu.get())),
            encrypts: derived::always_carries_packets(settings),
            has_tun: parts.has_tun,
            is_ipv6_only: settings.ipam.ipv6_only,
            ends_multicast,
            initial_options: derived::host_options(settings, self.tcp_port, self.dns_port),
            settings: settings.clone(),
        };
        let handles = NodeHandles {
            node: self.node.clone(),
            allocations: self.allocations.clone(),
            attachments: self.attachments.clone(),
            flow_cache,
            flow_log: traffic.flow_log.clone(),
            policies: traffic.policies.clone(),
            exits: traffic.exits.clone(),
            presence: parts.presence,
            exposure: self.exposure.subscribe(),
            identities: self.identities.clone(),
            snapshots: self.snapshots.clone(),
            ipv6_overlaps_services: self.ipv6_overlaps_services.subscribe(),
            status: parts.status,
            notes: self.notes.clone(),
            inputs: self.inputs.clone(),
            shutdown: self.shutdown.clone(),
        };
        let ipv6 =
            Ipv6Gate::new(settings.paths.proc_sys.clone(), &settings.paths.data_dir, self.notes.clone());
        let node_sync = NodeSync::new(config, handles, ipv6);
        // At shutdown, the task leaves the pods' packets to the kernel.
        self.spawn_with_cleanup("the node's network", EarlyEnd::EventLoopOrReconcilerGone, node_sync.run());
        Ok(())
    }
}
