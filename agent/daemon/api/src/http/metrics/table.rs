//! The names, types, labels and meanings of all metrics. docs/reference/metrics.md has them as a table.

use prometheus_client::metrics::MetricType;

pub(super) struct Metric {
    /// The name. The samples of a counter also have the suffix `_total`.
    pub(super) name: &'static str,
    pub(super) kind: MetricType,
    pub(super) labels: &'static [&'static str],
    pub(super) help: &'static str,
    #[cfg_attr(not(test), expect(dead_code, reason = "a test writes it into docs/reference/metrics.md"))]
    pub(super) origin: Origin,
}

/// Who has named a metric. Dashboards and alerts for Weave Net use its names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Weave Net, the predecessor of this project. The name and the labels must stay as they were there.
    WeaveNet,
    /// This project.
    Weave,
}

/// Defines a constant for each entry `CONSTANT = origin type "name" [labels] "help";`, and the list of all.
macro_rules! metrics {
    ($($constant:ident = $origin:ident $kind:ident $name:literal [$($label:literal),*] $help:literal;)+) => {
        $(pub(super) const $constant: Metric = Metric {
            name: $name,
            kind: MetricType::$kind,
            labels: &[$($label),*],
            help: $help,
            origin: Origin::$origin,
        };)+

        /// Every metric, in the order of the documentation.
        #[cfg(test)]
        pub(super) const ALL: &[&Metric] = &[$(&$constant),+];
    };
}

metrics! {
    READY = Weave Gauge "weave_ready" [] "Whether a pod can be attached now.";
    PROBLEM_KINDS = Weave Gauge "weave_problems" ["kind", "severity"] "Number of problems that `weave status` shows.";
    PROBLEM_CAUSES = Weave Gauge "weave_problem_causes" ["cause", "severity"]
        "1 for each cause of a present problem, such as `StalePolicies`. Other causes have no series.";
    WARNINGS = Weave Gauge "weave_warnings" [] "Number of warnings that `weave status` shows.";
    BUILD = Weave Gauge "weave_build_info" ["version"] "The running version, as a label.";
    STARTED = Weave Gauge "weave_start_time_seconds" [] "When the agent started, in seconds since 1970.";

    CONNECTIONS = WeaveNet Gauge "weave_connections" ["state", "type", "encryption"]
        "Number of peer-to-peer connections.";
    TERMINATIONS = WeaveNet Counter "weave_connection_terminations" []
        "Number of peer-to-peer connections terminated.";
    OTHER_SECRETS = Weave Gauge "weave_other_secret_connections" []
        "Number of connections that fail because the other peer has another mesh secret.";
    PEERS = Weave Gauge "weave_peers" ["state"] "Number of known peers, including this one.";
    TARGETS = Weave Gauge "weave_targets" [] "Number of addresses that the agent connects to.";
    ENCRYPTS = Weave Gauge "weave_encryption_enabled" []
        "Whether the node encrypts all its paths (`--encrypt=true`), except in trusted subnets.";
    MUST_ENCRYPT = Weave Gauge "weave_encryption_required_paths" ["method"]
        "Number of those peers in `weave_paths` whose packets must be encrypted, for example across the internet.";
    PATHS = Weave Gauge "weave_paths" ["method"]
        "Number of reachable peers, by the method of `weave_peer_reachable`. It includes peers without series.";
    LIMITED_PATHS = Weave Gauge "weave_limited_paths" []
        "Number of reachable peers to which a NAT or the lack of UDP limits the methods.";
    RECEIVED_BYTES = Weave Counter "weave_received_bytes" ["transport"]
        "Bytes of pods' packets from all peers, without the headers of VXLAN or of the tunnel.";
    RECEIVED_PACKETS = Weave Counter "weave_received_packets" ["transport"] "Number of pods' packets from all peers.";
    OMITTED_PEERS = Weave Gauge "weave_omitted_peers" []
        "Number of known peers without series of their own. 0 in a mesh of up to 200 nodes.";

    PEER_REACHABLE = Weave Gauge "weave_peer_reachable" ["peer", "nickname", "method", "encryption"]
        "Whether the mesh has a route to the peer. The method says how pods' packets get there: `none` if they cannot, \
         `unused` if the peer has no addresses for pods.";
    PEER_OUTSIDE = Weave Gauge "weave_peer_outside" ["peer"]
        "1 for each peer in `weave_peer_reachable` that is a machine outside the Kubernetes cluster.";
    PEER_ROUND_TRIP = Weave Gauge "weave_peer_round_trip_seconds" ["peer", "nickname"]
        "Smoothed round trip time of the probes on the path that carries the packets.";
    PEER_LOSS = Weave Gauge "weave_peer_packet_loss_ratio" ["peer", "nickname"]
        "Share of the probes of the last two minutes that got no reply, from 0 to 1. Only a path with traffic has a series.";
    PEER_BYTES = Weave Counter "weave_peer_received_bytes" ["peer", "nickname", "transport"]
        "Bytes of pods' packets from the peer, without the headers of VXLAN or of the tunnel.";
    PEER_PACKETS = Weave Counter "weave_peer_received_packets" ["peer", "nickname", "transport"]
        "Number of pods' packets from the peer. Segments that were joined on arrival (GRO) count as one.";
    PEER_DROPS = Weave Counter "weave_peer_dropped_packets" ["peer", "nickname", "transport", "reason"]
        "Number of packets and records from or to the peer that this node dropped. A series begins with its first drop.";
    PEER_REKEYS = Weave Counter "weave_peer_rekeys" ["peer", "nickname"]
        "Number of new keys for packets to the peer since the session began. Only for encrypted paths.";

    MESSAGES_SENT = Weave Counter "weave_messages_sent" ["kind"] "Number of control messages sent to peers.";
    MESSAGES_RECEIVED = Weave Counter "weave_messages_received" ["kind"]
        "Number of control messages received from peers.";
    BYTES_SENT = Weave Counter "weave_message_sent_bytes" ["kind"] "Bytes of control messages sent to peers.";
    BYTES_RECEIVED = Weave Counter "weave_message_received_bytes" ["kind"]
        "Bytes of control messages received from peers.";
    REFUSED = Weave Counter "weave_refused_messages" ["reason"] "Number of rejected messages from peers.";
    TURNS = Weave Histogram "weave_event_loop_turn_seconds" []
        "How long the event loop takes for the work that is waiting. New requests wait as long.";

    IPS = WeaveNet Gauge "weave_ips" ["state"] "Number of IP addresses.";
    MAX_IPS = WeaveNet Gauge "weave_max_ips" [] "Size of IP address space used by allocator.";
    IPAM_UNREACHABLE = WeaveNet Gauge "weave_ipam_unreachable_count" []
        "Number of unreachable peers that own IPAM addresses.";
    IPAM_UNREACHABLE_SHARE = WeaveNet Gauge "weave_ipam_unreachable_percentage" []
        "Percentage of all IP addresses owned by unreachable peers.";
    PENDING_ALLOCATES = WeaveNet Gauge "weave_ipam_pending_allocates" [] "Number of pending allocates.";
    PENDING_CLAIMS = WeaveNet Gauge "weave_ipam_pending_claims" [] "Number of pending claims.";
    IPAM_READY = Weave Gauge "weave_ipam_ready" [] "Whether an address can be allocated now.";
    OWNED_IPS = Weave Gauge "weave_ipam_owned_ips" [] "Number of IP addresses that this peer owns.";
    FREE_IPS = Weave Gauge "weave_ipam_free_ips" []
        "Number of IP addresses that this peer owns and can allocate now.";
    QUARANTINED_IPS = Weave Gauge "weave_ipam_quarantined_ips" []
        "Number of IP addresses that were freed recently and cannot be allocated yet.";
    RING_ENTRIES = Weave Gauge "weave_ipam_ring_entries" []
        "Number of ranges into which the peers have divided the address space.";

    PODS = Weave Gauge "weave_pods" [] "Number of pods attached on this node.";
    CNI = Weave Histogram "weave_cni_request_seconds" ["verb", "result"]
        "How long the agent took for requests of the CNI plugin.";
    POD_MTU = Weave Gauge "weave_pod_mtu_bytes" [] "The largest packet that a pod can send.";
    PROBLEMS = Weave Gauge "weave_node_problems" []
        "Number of kernel objects that do not have the desired state.";
    REPAIRS = Weave Counter "weave_node_repairs" ["object"]
        "Number of kernel objects that were changed or missing and have been restored.";
    DROPS = Weave Counter "weave_dropped_packets" ["reason"] "Number of packets that this node dropped.";
    CACHE_ENABLED = Weave Gauge "weave_flow_cache_enabled" [] "1 unless the flow cache is off or has failed.";
    CACHED_FLOWS = Weave Gauge "weave_flow_cache_flows" [] "Number of flows in the flow cache.";
    CACHED_PACKETS = Weave Counter "weave_flow_cache_packets" [] "Number of packets that the flow cache forwarded.";

    ROUTE_UP = Weave Gauge "weave_route_up" ["destination", "from"]
        "Whether a route through other nodes works on this node. `from` lists its namespaces, and is `all` without any.";
    ROUTE_EXIT_READY = Weave Gauge "weave_route_exit_ready" ["destination", "from", "exit"]
        "Whether an exit node is reachable from this node, and serves all of the route.";
    ROUTE_EXIT_ACTIVE = Weave Gauge "weave_route_exit_active" ["destination", "from", "exit"]
        "Whether this node sends the route's new connections through the exit node.";

    POLICIES = Weave Gauge "weave_policies" [] "Number of network policies that the agent knows.";
    POLICY_PODS = Weave Gauge "weave_policy_pods" []
        "Number of this node's pods to which network policies apply.";
    // In Weave Net, this is a counter without the suffix `_total`. The library adds that to every counter,
    // so this is a gauge.
    POLICY_ERRORS = WeaveNet Gauge "weavenpc_policy_enforcement_errors" []
        "Number of times that the kernel refused the rules for network policies.";
    BLOCKED = WeaveNet Counter "weavenpc_blocked_connections" ["protocol", "dport"]
        "Connection attempts blocked by policy controller.";
    DENIED = Weave Counter "weave_policy_denied_packets" ["policy", "direction", "protocol", "port"]
        "Number of packets that network policies denied.";

    LOGGED_CONNECTIONS = Weave Counter "weave_flow_log_connections" ["source_namespace", "destination_namespace", "verdict"]
        "Number of connections that this node counted. No other node counts the same connection.";
    LOGGED_FLOWS = Weave Gauge "weave_flow_log_flows" [] "Number of flows in this node's flow log.";
    UNLISTED_CONNECTIONS = Weave Counter "weave_flow_log_unlisted_connections" []
        "Number of connections that did not fit into the flow log as flows of their own.";

    TUNNEL_SENT = Weave Counter "weave_tunnel_sent_bytes" []
        "Bytes of datagrams sent by the tunnels in user space, including probes.";
    TUNNEL_RECEIVED = Weave Counter "weave_tunnel_received_bytes" []
        "Bytes of datagrams received by the tunnels in user space, including invalid ones.";
    TUNNEL_OPENED = Weave Counter "weave_tunnel_opened_records" []
        "Number of received records that were decrypted.";
    TUNNEL_RELAYED = Weave Counter "weave_tunnel_relayed_frames" []
        "Number of records relayed for other peers.";
    TUNNEL_DROPS = Weave Counter "weave_tunnel_drops" ["reason"]
        "Number of packets and records that the tunnels in user space dropped.";
    TUNNEL_FALLBACKS = Weave Counter "weave_tunnel_fallbacks" ["kind"]
        "Number of slow operations because the kernel has no fast one.";

    PROCESSOR_WAIT = Weave Counter "weave_processor_wait_seconds" []
        "How long the threads of the tunnels had packets, but waited for a processor.";
    THROTTLED = Weave Counter "weave_processor_throttled_seconds" [] "How long a limit of processor time has stopped the agent.";
    CPU = WeaveNet Counter "process_cpu_seconds" [] "Total user and system CPU time spent in seconds.";
    OPEN_FDS = WeaveNet Gauge "process_open_fds" [] "Number of open file descriptors.";
    MAX_FDS = WeaveNet Gauge "process_max_fds" [] "Maximum number of open file descriptors.";
    VIRTUAL_MEMORY = WeaveNet Gauge "process_virtual_memory_bytes" [] "Virtual memory size in bytes.";
    RESIDENT_MEMORY = WeaveNet Gauge "process_resident_memory_bytes" [] "Resident memory size in bytes.";
    PROCESS_START = WeaveNet Gauge "process_start_time_seconds" []
        "Start time of the process since unix epoch in seconds.";
    THREADS = Weave Gauge "process_threads" [] "Number of threads.";
}
