//! The topics of warnings, and what each means for the node.

/// The subject of a warning. The status lists warnings in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The container runtime lacks the network configuration, the CNI `.conflist` file.
    UnwrittenConflist,
    /// The kernel refuses the rules for network policies.
    RefusedRules,
    /// No network policies are known, not even those of the last run.
    MissingPolicies,
    /// The other peers may have removed this one.
    Membership,
    /// The bridge has no room for another pod.
    FullBridge,
    /// Pods must have only IPv6, and cannot get it.
    Ipv6Only,
    /// All recent pods have failed, and no other topic explains that.
    FailingPods,
    /// The removal of gone peers waits for the agents of other Nodes.
    UnreachableNodes,
    /// The store cannot be written.
    Store,
    /// The addresses of containers that have ended cannot be freed.
    EndedContainers,
    /// The container runtime uses another network.
    OtherNetwork,
    /// The node lacks a standard CNI plugin that its pods need.
    MissingPlugin,
    /// The Secret is missing or unusable.
    ClusterSecret,
    /// The ConfigMap with the first split is missing or unusable.
    FirstSplit,
    /// The agent may not read the objects for network policies.
    PolicyAccess,
    /// The objects for network policies cannot be read for another reason.
    StalePolicies,
    /// The cluster has policies of a kind or a version that the agent cannot enforce.
    UnsupportedPolicies,
    /// The settings of this node let some packets bypass network policies.
    PolicyEnforcement,
    /// kube-proxy hides the addresses of pods from network policies.
    KubeProxy,
    /// Pods may not reach the domain names that their network policies allow.
    DomainNames,
    /// The API server has no object for some pods of this node.
    UnknownPods,
    /// The folder of policies has an error, or something in it is skipped.
    PolicyFiles,
    /// The policies of the folder cannot be saved.
    UnsavedPolicies,
    /// The labels of other nodes' containers cannot be saved.
    UnsavedLabels,
    /// Other peers enforce other policies.
    DifferentPolicies,
    /// The labels of some containers are unknown or unusable.
    UnlabelledContainers,
    /// Containers with policies for egress have another network, in which no policy applies.
    UnconfinedContainers,
    /// podman does not report its containers' labels.
    PodmanLabels,
    /// The API server does not answer.
    ApiServer,
    /// A machine outside the cluster would lose its addresses while it is offline.
    OutsideMachines,
    /// A NetworkPolicy has an unusable field.
    NetworkPolicies,
    /// A ClusterNetworkPolicy has an unusable field.
    ClusterNetworkPolicies,
    /// Pods bypass a denied IPv4 network by IPv6.
    Ipv6Gaps,
    /// The migration from another network cannot proceed or return.
    Migration,
    /// Pods of Weave Net have lost their network.
    WeaveNetPods,
    /// The reverse path filter drops packets of the old network.
    OldNetworkFilter,
    /// The old network sends packets between nodes without its tunnel.
    OldNetworkRoutes,
    /// The old network encrypts, and weave does not.
    OldNetworkEncryption,
    /// The kernel or its settings refuse IPv6.
    NoIpv6,
    /// The IPv6 range of pods contains Services.
    Ipv6Services,
    /// Pods have addresses of an earlier IPv6 prefix.
    EarlierIpv6Prefix,
    /// The IPv6 ranges that the mesh has had cannot be saved.
    UnsavedIpv6Ranges,
    /// A path is too narrow for IPv6.
    Ipv6Mtu,
    /// The agent cannot watch the MTU of the node's devices.
    UnderlayMtu,
    /// The agent cannot read which VXLAN paths carry packets.
    VxlanTraffic,
    /// The kernel's table of tracked connections is nearly full.
    TrackedConnections,
    /// The node has few source ports left for connections of pods to one destination.
    MasqueradePorts,
    /// Addresses that do not answer fill the kernel's table of neighbours.
    Neighbours,
    /// Incomplete packets fill the kernel's memory for fragments.
    Fragments,
    /// Incomplete IPv6 packets may fill the kernel's memory for their fragments.
    Ipv6Fragments,
    /// The kernel's list of denied connections is nearly full.
    DeniedConnections,
    /// The kernel refuses the entries for multicast between nodes.
    MulticastForwarding,
    /// There are too many multicast groups.
    MulticastGroups,
    /// Only some peers have multicast.
    DifferentMulticast,
    /// Other peers have another DNS domain.
    DifferentDomain,
    /// The DNS server cannot listen.
    DnsSockets,
    /// The host's resolvers do not answer.
    Resolvers,
    /// A container has used up its share of forwarded DNS queries.
    DnsQueries,
    /// The saved DNS names cannot be read.
    UnreadNames,
    /// The DNS names cannot be saved.
    UnsavedNames,
    /// A container's name is no valid DNS name.
    InvalidName,
    /// The node has too many DNS names.
    TooManyNames,
    /// Docker does not report its containers' names.
    DockerNames,
    /// The kernel does not list the connections for the flow log.
    FlowCounters,
    /// The agent may not read the pods of its node.
    OwnPods,
    /// The saved flow log cannot be read.
    UnreadFlowLog,
    /// The flow log cannot be saved.
    UnsavedFlowLog,
}

/// What a warning means for the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// No pod can start, so the agent is not ready.
    Blocking(Reason),
    /// Pods can start, but something else on this node does not work.
    Warning(Reason),
    /// All nodes have the same warning. Only the status shows it, so that one bad policy does not change every Node.
    Cluster,
}

impl Topic {
    /// Returns what a warning of this topic means for the node.
    #[expect(clippy::too_many_lines, reason = "it is a table with one line per topic")]
    pub const fn severity(self) -> Severity {
        match self {
            Self::UnwrittenConflist
            | Self::RefusedRules
            | Self::MissingPolicies
            | Self::Membership
            | Self::Ipv6Only
            | Self::FailingPods
            | Self::FullBridge => Severity::Blocking(Reason::NodeNotReady),
            Self::UnreachableNodes => Severity::Warning(Reason::UnreachableNodes),
            Self::Store => Severity::Blocking(Reason::Store),
            Self::EndedContainers => Severity::Warning(Reason::Addresses),
            Self::OtherNetwork => Severity::Warning(Reason::OtherNetwork),
            Self::MissingPlugin => Severity::Warning(Reason::MissingPlugin),
            Self::ClusterSecret | Self::FirstSplit | Self::PolicyAccess => {
                Severity::Warning(Reason::ClusterObjects)
            }
            Self::StalePolicies
            | Self::UnsupportedPolicies
            | Self::PolicyEnforcement
            | Self::KubeProxy
            | Self::DomainNames
            | Self::UnknownPods
            | Self::PolicyFiles
            | Self::UnsavedPolicies
            | Self::UnsavedLabels
            | Self::DifferentPolicies
            | Self::UnlabelledContainers
            | Self::UnconfinedContainers
            | Self::PodmanLabels => Severity::Warning(Reason::Policies),
            Self::ApiServer
            | Self::OutsideMachines
            | Self::DifferentMulticast
            | Self::DifferentDomain
            | Self::NetworkPolicies
            | Self::ClusterNetworkPolicies
            | Self::Ipv6Gaps => Severity::Cluster,
            Self::Migration
            | Self::WeaveNetPods
            | Self::OldNetworkFilter
            | Self::OldNetworkRoutes
            | Self::OldNetworkEncryption => Severity::Warning(Reason::Migration),
            Self::NoIpv6
            | Self::Ipv6Services
            | Self::EarlierIpv6Prefix
            | Self::UnsavedIpv6Ranges
            | Self::Ipv6Mtu => Severity::Warning(Reason::Ipv6),
            Self::UnderlayMtu | Self::VxlanTraffic => Severity::Warning(Reason::Paths),
            Self::TrackedConnections => Severity::Warning(Reason::Conntrack),
            Self::MasqueradePorts
            | Self::Neighbours
            | Self::Fragments
            | Self::Ipv6Fragments
            | Self::DeniedConnections => Severity::Warning(Reason::SharedLimit),
            Self::MulticastForwarding | Self::MulticastGroups => Severity::Warning(Reason::Multicast),
            Self::DnsSockets
            | Self::Resolvers
            | Self::DnsQueries
            | Self::UnreadNames
            | Self::UnsavedNames
            | Self::InvalidName
            | Self::TooManyNames
            | Self::DockerNames => Severity::Warning(Reason::Names),
            Self::FlowCounters | Self::OwnPods | Self::UnreadFlowLog | Self::UnsavedFlowLog => {
                Severity::Warning(Reason::FlowLog)
            }
        }
    }
}

/// The kind of a node's problem, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The agent cannot write its store.
    Store,
    /// The agents of other Nodes are out of reach, so the addresses of deleted Nodes cannot be taken over.
    UnreachableNodes,
    /// No address can be given out, because other peers are unreachable: a majority of the founders, or all owners of
    /// free addresses.
    NoQuorum,
    /// All addresses are in use.
    RangeExhausted,
    /// A peer has another cluster secret.
    SecretMismatch,
    /// The other peers have removed this one.
    Removed,
    /// The container runtime uses another network.
    OtherNetwork,
    /// Pods cannot be attached for another reason, such as missing kernel state.
    NodeNotReady,
    /// The Secret or the ConfigMap is missing or unusable, or the agent may not read the objects for network policies.
    ClusterObjects,
    /// Network policies are outdated, or are not enforced as written.
    Policies,
    /// A firewall or a route of another program blocks packets of pods, or may do so.
    NodeWarning,
    /// The node lacks a standard CNI plugin.
    MissingPlugin,
    /// Addresses that are no longer used stay allocated.
    Addresses,
    /// The migration from another network needs the operator.
    Migration,
    /// Some pods lack IPv6, or cannot use it.
    Ipv6,
    /// The agent notices changes of paths late.
    Paths,
    /// The kernel may soon drop new connections, because it cannot track more.
    Conntrack,
    /// Another limit of the kernel that all pods share is nearly used up.
    SharedLimit,
    /// Packets to multicast groups may be lost.
    Multicast,
    /// The names of containers or of other hosts may not resolve.
    Names,
    /// The flow log misses connections or their names.
    FlowLog,
    /// The agent has not joined the cluster yet.
    NotInCluster,
}

impl Reason {
    /// Returns the text for the Node's condition and its Events.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::UnreachableNodes => "WeaveUnreachableNodes",
            Self::NoQuorum => "WeaveNoQuorum",
            Self::RangeExhausted => "WeaveRangeExhausted",
            Self::SecretMismatch => "WeaveSecretMismatch",
            Self::Removed => "WeavePeerRemoved",
            Self::OtherNetwork => "WeaveOtherNetwork",
            Self::NodeNotReady => "WeaveNodeNotReady",
            Self::ClusterObjects => "WeaveClusterObjects",
            Self::Policies => "WeavePolicies",
            Self::NodeWarning => "WeaveNodeWarning",
            Self::Store => "WeaveStore",
            Self::MissingPlugin => "WeaveMissingPlugin",
            Self::Addresses => "WeaveAddresses",
            Self::Migration => "WeaveMigration",
            Self::Ipv6 => "WeaveIpv6",
            Self::Paths => "WeavePaths",
            Self::Conntrack => "WeaveConntrack",
            Self::SharedLimit => "WeaveSharedLimit",
            Self::Multicast => "WeaveMulticast",
            Self::Names => "WeaveNames",
            Self::FlowLog => "WeaveFlowLog",
            Self::NotInCluster => "WeaveNotInCluster",
        }
    }
}
