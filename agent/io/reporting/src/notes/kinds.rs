//! The list of all kinds of problems.
//!
//! A line has a kind and its [`ProblemCategory`], from which the severity follows. A new kind is `NotReady` if no pod can start
//! while it lasts, and otherwise `Warning`. The lines are grouped by the reason that a Kubernetes Node shows for them.
//!
//! The name of a kind is also a label in the metrics, so it must stay after a release.

use weave_proto::local::status::ProblemCategory;

macro_rules! kinds {
    ($($reason:expr => { $($(#[$doc:meta])* $kind:ident: $category:ident,)+ })+) => {
        /// What a problem is about. A Node's condition names the first one in this order.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemKind {
            $($($(#[$doc])* $kind,)+)+
        }

        impl ProblemKind {
            /// Every kind, in order.
            pub const ALL: &[Self] = &[$($(Self::$kind,)+)+];

            /// Returns the value of the label `cause` in the metrics.
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$kind => stringify!($kind),)+)+
                }
            }

            /// Returns how the status and the metrics show this kind.
            pub const fn category(self) -> ProblemCategory {
                match self {
                    $($(Self::$kind => ProblemCategory::$category,)+)+
                }
            }

            /// Returns the reason in the condition and the Events of a Node. `None` if they leave this kind out.
            pub const fn node_reason(self) -> Option<&'static str> {
                match self {
                    $($(Self::$kind)|+ => $reason,)+
                }
            }
        }
    };
}

kinds! {
    Some("WeaveStore") => {
        /// The store cannot be written.
        Store: NotReady,
    }
    Some("WeaveUnreachableNodes") => {
        /// The removal of gone peers waits for the agents of other Nodes.
        UnreachableNodes: Warning,
    }
    Some("WeaveNoQuorum") => {
        /// A majority of the founders, or all owners of free addresses, are unreachable.
        NoQuorum: NotReady,
    }
    Some("WeaveRangeExhausted") => {
        /// All addresses are in use.
        RangeExhausted: NotReady,
    }
    Some("WeaveSecretMismatch") => {
        /// A peer has another secret.
        SecretMismatch: FailedConnections,
    }
    Some("WeavePeerRemoved") => {
        /// The other peers have removed this one.
        Removed: NotReady,
    }
    Some("WeaveCniDirectory") => {
        /// The container runtime reads its networks from another directory.
        CniConfDir: NotReady,
        /// The container runtime looks for plugins in another directory, or cannot run weave's plugin.
        CniBinDir: NotReady,
    }
    Some("WeaveOtherNetwork") => {
        /// The container runtime uses another network.
        OtherNetwork: Warning,
    }
    Some("WeaveNodeNotReady") => {
        /// The agent has not finished starting, or the node has no address yet.
        Starting: NotReady,
        /// The agent could not configure devices, routes or firewall rules.
        NodeNotConfigured: NodeNotConfigured,
        /// The node must encrypt, and could not open its tunnels at the start.
        NoTunnels: NotReady,
        /// The container runtime lacks the network configuration, the CNI `.conflist` file.
        UnwrittenConflist: NotReady,
        /// The kernel refuses the rules for network policies.
        RefusedRules: NotReady,
        /// No network policies are known, not even those of the last run.
        MissingPolicies: NotReady,
        /// The directory of policies has never been read whole, and the node has no saved copy of it.
        MissingPolicyFiles: NotReady,
        /// Other peers enforce policies, and this node has no source of them.
        MissingPolicyDir: NotReady,
        /// The node may lack settings or policies of its locked mesh.
        AwaitedSettings: NotReady,
        /// The routes through other nodes are not known, not even those of the last run.
        MissingRoutes: NotReady,
        /// The other peers may have removed this one.
        Membership: NotReady,
        /// The members of a locked mesh refuse this node, or wait for the admin node to admit it.
        NotAdmitted: NotReady,
        /// The admin node is restored from a backup, and the operator has not accepted its state yet.
        RestoredAdmin: NotReady,
        /// The bridge has no room for another pod.
        FullBridge: NotReady,
        /// Pods must have only IPv6, and cannot get it.
        Ipv6Only: NotReady,
        /// All recent pods have failed, and no other kind explains that.
        FailingPods: NotReady,
    }
    Some("WeaveCutOff") => {
        /// The pods of this node reach those of no other Node, or only of a minority.
        CutOff: Warning,
    }
    Some("WeaveClusterObjects") => {
        /// The Secret is missing or unusable.
        ClusterSecret: Warning,
        /// The Secret has a mesh secret that was replaced earlier.
        RetiredSecret: Warning,
        /// The fingerprints of retired mesh secrets cannot be saved.
        UnsavedSecretHistory: Warning,
        /// The ConfigMap with the first split is missing or unusable.
        FirstSplit: Warning,
        /// The agent may not read the objects for network policies.
        PolicyAccess: Warning,
    }
    Some("WeavePodCidr") => {
        /// kube-proxy masquerades the connections of pods, because its clusterCIDR does not contain their addresses.
        HiddenClients: HiddenClients,
        /// The pod CIDR is a guess that neither kube-proxy nor the operator has confirmed.
        GuessedPodCidr: Warning,
    }
    Some("WeavePolicies") => {
        /// The objects for network policies cannot be read for another reason.
        StalePolicies: Warning,
        /// The cluster has policies of a kind or a version that the agent cannot enforce.
        UnsupportedPolicies: Warning,
        /// The settings of this node let some packets bypass network policies.
        PolicyEnforcement: Warning,
        /// kube-proxy hides the addresses of pods from network policies.
        KubeProxy: Warning,
        /// Pods may not reach the domain names that their network policies allow.
        DomainNames: Warning,
        /// The API server has no object for some pods of this node.
        UnknownPods: Warning,
        /// The folder of policies has an error, or something in it is skipped.
        PolicyFiles: Warning,
        /// The policies of the folder cannot be saved.
        UnsavedPolicies: Warning,
        /// A peer has got policies after this node has joined, and this node has none.
        PeerPolicies: Warning,
        /// The node cannot save whether it has joined before any policies.
        UnsavedPolicyMark: Warning,
        /// The policies that this node enforces cannot be saved.
        UnsavedEnforcedPolicies: Warning,
        /// What other nodes list about themselves cannot be saved.
        UnsavedLabels: Warning,
        /// The containers of other nodes cannot be saved.
        UnsavedContainers: Warning,
        /// The former containers of this node cannot be saved.
        UnsavedHistory: Warning,
        /// A node that does not answer may take containers for the earlier ones at their addresses.
        ReusedAddresses: Warning,
        /// A container of Docker has started, but its ports cannot be published.
        UnpublishedPorts: Warning,
        /// Nodes have set up a network in different ways.
        DifferentNetworks: Warning,
        /// A policy refers to a node, an address or containers that have gone or changed hands.
        PolicyReferences: Warning,
        /// What the policies refer to cannot be saved.
        UnsavedReferences: Warning,
        /// Containers with policies for ingress have another network, in which no policy applies.
        ExposedContainers: Warning,
        /// Other peers enforce other policies.
        DifferentPolicies: Warning,
        /// The labels of some containers are unknown or unusable.
        UnlabelledContainers: Warning,
        /// Containers with policies for egress have another network, in which no policy applies.
        UnconfinedContainers: Warning,
        /// podman does not report its containers' labels.
        PodmanLabels: Warning,
        /// The networks or the published ports of some containers are not known.
        UnknownNetworks: Warning,
        /// The names of Docker's networks cannot be saved.
        UnsavedNetworks: Warning,
        /// The labels of images cannot be saved.
        UnsavedImages: Warning,
        /// A container of Docker uses the network of a container in another namespace.
        DockerSharedNetwork: Warning,
        /// A container of podman uses the network of a container or pod in another namespace.
        PodmanSharedNetwork: Warning,
        /// Two projects of Compose are one namespace.
        MergedProjects: Warning,
        /// The kernel cannot delay the first packets of containers.
        FirstPackets: Warning,
    }
    Some("WeaveNodeWarning") => {
        /// Another program blocks packets of pods, or disturbs the agent in another way.
        OtherPrograms: Warning,
    }
    Some("WeaveMissingPlugin") => {
        /// The node lacks a standard CNI plugin that its pods need.
        MissingPlugin: Warning,
    }
    Some("WeaveHostPorts") => {
        /// The kernel lacks the rules for the host ports of pods.
        HostPorts: Warning,
        /// Another program has taken a container's published port while the agent was down.
        UnreservedPorts: Warning,
    }
    Some("WeaveAddresses") => {
        /// The addresses of containers that have ended cannot be freed.
        EndedContainers: Warning,
        /// The file of an attachment, or the directory with these files, cannot be read.
        UnreadAttachments: Warning,
    }
    Some("WeaveMigration") => {
        /// The migration from another network cannot proceed or return.
        Migration: Warning,
        /// Pods of Weave Net have lost their network.
        WeaveNetPods: Warning,
        /// The reverse path filter drops packets of the old network.
        OldNetworkFilter: Warning,
        /// The old network sends packets between nodes without its tunnel.
        OldNetworkRoutes: Warning,
        /// The old network encrypts, and weave does not.
        OldNetworkEncryption: Warning,
    }
    Some("WeaveIpv6") => {
        /// The kernel or its settings refuse IPv6.
        NoIpv6: Warning,
        /// The IPv6 range of pods contains Services.
        Ipv6Services: Warning,
        /// The cluster is dual-stack, and the agent has no IPv6 prefix.
        DualStack: Warning,
        /// Pods have addresses of an earlier IPv6 prefix.
        EarlierIpv6Prefix: Warning,
        /// The IPv6 ranges that the mesh has had cannot be saved.
        UnsavedIpv6Ranges: Warning,
        /// A path is too narrow for IPv6.
        Ipv6Mtu: Warning,
    }
    Some("WeavePaths") => {
        /// The agent cannot watch the MTU of the node's devices.
        UnderlayMtu: Warning,
        /// The agent cannot read which VXLAN paths carry packets.
        VxlanTraffic: Warning,
        /// The keys of an encrypted tunnel could not be renewed in time.
        OverdueKeys: Warning,
    }
    Some("WeaveOffload") => {
        /// A NIC damages VXLAN packets, so the VXLAN device has no offloads.
        VxlanOffload: Warning,
        /// A NIC damages UDP packets that it segments, so encrypted packets are sent one by one.
        UdpOffload: Warning,
    }
    Some("WeaveProcessor") => {
        /// Encrypted packets wait for a processor, or a limit throttles the agent.
        Processor: Warning,
    }
    Some("WeaveConntrack") => {
        /// The kernel's table of tracked connections is nearly full.
        TrackedConnections: Warning,
    }
    Some("WeaveSharedLimit") => {
        /// The node has few source ports left for connections of pods to one destination.
        MasqueradePorts: Warning,
        /// Addresses that do not answer fill the kernel's table of neighbours.
        Neighbours: Warning,
        /// Incomplete packets fill the kernel's memory for fragments.
        Fragments: Warning,
        /// Incomplete IPv6 packets may fill the kernel's memory for their fragments.
        Ipv6Fragments: Warning,
        /// The kernel's list of denied connections is nearly full.
        DeniedConnections: Warning,
    }
    Some("WeaveMulticast") => {
        /// The kernel refuses the entries for multicast between nodes.
        MulticastForwarding: Warning,
        /// There are too many multicast groups.
        MulticastGroups: Warning,
    }
    Some("WeaveNames") => {
        /// The DNS server cannot listen.
        DnsSockets: Warning,
        /// The host's resolvers do not answer.
        Resolvers: Warning,
        /// The resolver of the node cannot be set up for the names of the mesh.
        HostDns: Warning,
        /// The agent and systemd-resolved forward queries to each other.
        DnsLoop: Warning,
        /// A container has used up its share of forwarded DNS queries.
        DnsQueries: Warning,
        /// The saved DNS names cannot be read.
        UnreadNames: Warning,
        /// The DNS names cannot be saved.
        UnsavedNames: Warning,
        /// The services of the namespaces cannot be saved.
        UnsavedServices: Warning,
        /// Projects of Compose share a service's name on one network of Docker.
        MixedProjects: Warning,
        /// An application behaves differently than on Docker's own bridges.
        DockerDifferences: Warning,
        /// An application behaves differently than on podman's own bridges.
        PodmanDifferences: Warning,
        /// podman has stopped reporting the health of its containers.
        PodmanHealth: Warning,
        /// A container of Docker needs the option `--dns`.
        MissingDnsOption: Warning,
        /// podman ignores a container's option `--dns`.
        IgnoredDnsOption: Warning,
        /// A container's name is no valid DNS name.
        InvalidName: Warning,
        /// The node has too many DNS names.
        TooManyNames: Warning,
        /// Docker does not report its containers' names.
        DockerNames: Warning,
    }
    Some("WeaveFlowLog") => {
        /// The kernel does not list the connections for the flow log.
        FlowCounters: Warning,
        /// The agent may not read the pods of its node.
        OwnPods: Warning,
        /// The saved flow log cannot be read.
        UnreadFlowLog: Warning,
        /// The flow log cannot be saved.
        UnsavedFlowLog: Warning,
        /// The times at which peers were last seen cannot be saved.
        UnsavedLastSeen: Warning,
    }
    Some("WeaveNotInCluster") => {
        /// The agent has not joined its Kubernetes cluster yet.
        NotInCluster: NotReady,
    }
    Some("WeaveAgentFailed") => {
        /// The agent has ended with an error. Only its Node shows this.
        AgentFailed: NotReady,
    }
    Some("WeaveAgentStopped") => {
        /// The agent was stopped, and no other has started. Only its Node shows this.
        AgentStopped: NotReady,
    }
    // Many nodes have these at the same time. One bad policy or one lost peer must not change every Node.
    None => {
        /// Containers have lost their addresses to another peer.
        LostContainers: LostContainers,
        /// Running containers of Docker or podman have lost their interface.
        DetachedContainers: LostContainers,
        /// Docker has given up starting containers while the agent was down.
        AbandonedContainers: Warning,
        /// The admin node cannot revoke temporary nodes.
        TemporaryNodes: Warning,
        /// Peers are connected, but their pods cannot be reached.
        NoPath: NoPath,
        /// Known peers cannot be reached, directly or through others.
        UnreachablePeers: UnreachablePeers,
        /// Attempts to connect fail, or the agent refuses connections.
        FailedConnections: FailedConnections,
        /// Packets take a slow path because a faster one gets no reply.
        SlowPath: SlowPath,
        /// A path keeps losing packets.
        PacketLoss: PacketLoss,
        /// A path passes probes, but no data.
        DamagingPath: Warning,
        /// A path is too narrow for new control connections.
        NarrowPath: Warning,
        /// Few addresses are free.
        FewAddresses: FewAddresses,
        /// Packets are dropped for a reason that points at a fault.
        DroppedPackets: DroppedPackets,
        /// An option or the secret is unsafe, or has no effect. Each line of its note is a problem.
        Options: Warning,
        /// The node cannot apply settings or policies of its locked mesh.
        UnappliedSettings: Warning,
        /// A rule of DNAT diverts the TCP port for control connections.
        DivertedTcpPort: Warning,
        /// The agent cannot listen on the address for its status.
        StatusAddress: Warning,
        /// The agent cannot listen on the address for its metrics.
        MetricsAddress: Warning,
        /// A route through other nodes has no working exit node, or fails on this node.
        BrokenRoutes: BrokenRoute,
        /// A route works, but one of its exit nodes does not.
        ExitNodes: FailedExitNode,
        /// A route works, but single containers cannot use it.
        ImpairedRoutes: Warning,
        /// Traffic leaves an exit node with another address than a day ago.
        ExitAddress: Warning,
        /// The current routes cannot be read, so earlier ones apply.
        StaleRoutes: Warning,
        /// The routes cannot be saved.
        UnsavedRoutes: Warning,
        /// The uplinks of exit nodes cannot be saved.
        UnsavedUplinks: Warning,
        /// A setting of the mesh names a revoked node.
        SettingReferences: Warning,
        /// Only some peers require encryption.
        PlaintextPeers: Warning,
        /// Peers disagree on founders, the ring, keys, secrets or versions.
        MeshConflict: Warning,
        /// The agent has `--locked`, but its mesh is older and not locked.
        NotLocked: Warning,
        /// The admin node lacks the admin key, or another node has it.
        AdminKey: Warning,
        /// Peers trust another admin key.
        OtherAdminKey: Warning,
        /// A merge of member lists or a new admin key has undone changes.
        LostChanges: Warning,
        /// The mark of a locked mesh cannot be saved.
        UnsavedLockMark: Warning,
        /// The event loop does not answer a request for the status.
        OldStatus: Warning,
        /// An update of the DaemonSet would cut off a node whose packets need the agent.
        UpdateStrategy: Warning,
        /// The API server does not answer.
        ApiServer: Warning,
        /// A new pod of the DaemonSet does not replace this agent.
        StalledUpdate: Warning,
        /// A machine outside the cluster would lose its addresses while it is offline.
        OutsideMachines: Warning,
        /// Files of the data directory could not be read, and the agent fills them again.
        DamagedFiles: Warning,
        /// A NetworkPolicy has an unusable field.
        NetworkPolicies: Warning,
        /// A ClusterNetworkPolicy has an unusable field.
        ClusterNetworkPolicies: Warning,
        /// Pods bypass a denied IPv4 network by IPv6.
        Ipv6Gaps: Warning,
        /// Only some peers have multicast.
        DifferentMulticast: Warning,
        /// Other peers have another DNS domain.
        DifferentDomain: Warning,
        /// Other peers have another IPv6 prefix.
        DifferentIpv6Prefix: Warning,
        /// A network of `--no-masquerade` seems to reply through another node.
        LostReplies: Warning,
        /// Several running nodes have the same host name.
        SharedHostName: Warning,
        /// The DNS domain contains a name that the agent dials.
        HiddenPeerName: Warning,
        /// The file with the mesh secret is unusable, so the agent could not start again.
        SecretFile: Warning,
    }
}
