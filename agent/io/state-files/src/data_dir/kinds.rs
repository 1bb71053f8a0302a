//! The table of the files in the data directory.

use weave_reporting::notes::ProblemKind;

/// One entry of the table.
#[derive(Debug)]
pub struct FileKind {
    /// The path below the data directory.
    pub name: &'static str,
    /// What the file has, for messages.
    pub(super) content: &'static str,
    /// The first line, with the version of the format. Empty if the file has no such line: its format can
    /// then only get further optional fields.
    pub(super) header: &'static str,
    /// The new name of an unreadable file whose content has no other source. Without one, the next write replaces the file.
    pub(super) damaged_name: Option<&'static str>,
    /// What an unreadable file means for the operator, if the agent runs without it.
    pub(super) loss: &'static str,
    /// The problem that the status shows for an unreadable file.
    pub(super) unread: ProblemKind,
    /// The problem of a failed write. `None` if the caller fails, or has its own warning.
    pub(super) unsaved: Option<ProblemKind>,
}

/// The values of the fields that an entry leaves out. Each entry sets `name` and `content`.
const DEFAULTS: FileKind = FileKind {
    name: "",
    content: "",
    header: "",
    damaged_name: None,
    loss: "the agent collects them again",
    unread: ProblemKind::DamagedFiles,
    unsaved: None,
};

/// Defines a constant for each entry, and the list of all, so that `weave reset` cannot miss one.
macro_rules! files {
    ($($kind:ident: $name:literal, $content:literal $(, $field:ident: $value:expr)*;)*) => {
        $(
            #[doc = concat!("`", $name, "` has ", $content, ".")]
            #[allow(clippy::needless_update, reason = "an entry may set all fields")]
            pub const $kind: &FileKind = &FileKind { name: $name, content: $content, $($field: $value,)* ..DEFAULTS };
        )*
        pub(super) const ALL: &[&FileKind] = &[$($kind),*];
    };
}

files! {
    SECRET: "cluster-secret", "the mesh secret";
    SECRET_HISTORY: "secret-history.json", "the fingerprints of present and retired mesh secrets",
        unsaved: Some(ProblemKind::UnsavedSecretHistory);
    ADMIN_KEY: "admin-key", "the admin key";
    RESTORE: "restore", "the backup that the next start restores";
    LOCKED: "locked", "the mark of a locked mesh", unsaved: Some(ProblemKind::UnsavedLockMark);
    MESH_OPTIONS: "mesh-options", "the options of the join token";
    USED_TOKENS: "used-tokens.json", "the fingerprints of the used join tokens";
    EXPECTED_OPTIONS: "expected-options.json", "the options of the last start";
    HIDDEN: "hidden", "the mark of a hidden node";
    EXPOSED: "exposed", "the mark of an exposed node";
    OUTSIDE: "outside-cluster", "the mark of an outside machine";
    LAST_SEEN: "last-seen.json", "the times at which peers were last seen", unsaved: Some(ProblemKind::UnsavedLastSeen);
    IPV6_RANGES: "ipv6-ranges", "the IPv6 ranges", unsaved: Some(ProblemKind::UnsavedIpv6Ranges);
    ENFORCED_POLICIES: "network-policies.json", "the network policies", unsaved: Some(ProblemKind::UnsavedEnforcedPolicies);
    FOLDER_POLICIES: "policy-dir.json", "the last good network policies", unsaved: Some(ProblemKind::UnsavedPolicies);
    BEFORE_POLICIES: "before-policies.json", "whether the node has joined before any policies",
        unsaved: Some(ProblemKind::UnsavedPolicyMark);
    PEER_LABELS: "peer-labels.json", "what other nodes list about themselves", unsaved: Some(ProblemKind::UnsavedLabels);
    PEER_CONTAINERS: "peer-containers.json", "the containers of other nodes", unsaved: Some(ProblemKind::UnsavedContainers);
    CONTAINER_HISTORY: "container-history.json", "the former containers of this node",
        loss: "a node that is off may give a reused address the rights of its former container",
        unsaved: Some(ProblemKind::UnsavedHistory);
    ROUTES: "routes.json", "the routes from Kubernetes", unsaved: Some(ProblemKind::UnsavedRoutes);
    UPLINKS: "uplinks.json", "the uplinks of exit nodes",
        loss: "the node has forgotten to which networks it had a way of its own",
        unsaved: Some(ProblemKind::UnsavedUplinks);
    RESOLUTIONS: "domain-addresses.jsonl", "the resolved addresses";
    DNS_NAMES: "dns-names.json", "the DNS names",
        damaged_name: Some("dns-names.damaged"),
        loss: "the names of the last run are lost, so add them with `weave dns-add`",
        unread: ProblemKind::UnreadNames,
        unsaved: Some(ProblemKind::UnsavedNames);
    DNS_SERVICES: "dns-services.json", "the services of each namespace", unsaved: Some(ProblemKind::UnsavedServices);
    DOCKER_NETWORKS: "docker-networks.json", "the options of Docker's networks",
        damaged_name: Some("docker-networks.damaged"),
        loss: "the networks have lost their options, so create them again",
        unsaved: Some(ProblemKind::UnsavedNetworks);
    IMAGES: "images.json", "the labels of images", unsaved: Some(ProblemKind::UnsavedImages);
    POLICY_REFERENCES: "policy-references.json", "what the policies refer to", unsaved: Some(ProblemKind::UnsavedReferences);
    FLOW_LOG: "flow-log/flows", "the flow log",
        header: "weave flow log, format 1\n",
        damaged_name: Some("flows.unreadable"),
        loss: "the flow log has begun again",
        unread: ProblemKind::UnreadFlowLog,
        unsaved: Some(ProblemKind::UnsavedFlowLog);
}
