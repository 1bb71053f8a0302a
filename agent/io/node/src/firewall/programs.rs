//! Recognises other programs by the names of their tables and chains.

use weave_nftables::IpFamily;

/// The table of firewalld, which replaces rules that others add there.
pub(super) const FIREWALLD_TABLE: &str = "firewalld";

/// The chain that Docker provides for the operator's rules about containers.
pub(super) const DOCKER_USER: &str = "DOCKER-USER";
/// The chains to which Docker jumps at the start of FORWARD. The last one replaces the second in Docker 28.
pub(super) const DOCKER_JUMPS: [&str; 3] = [DOCKER_USER, "DOCKER-ISOLATION-STAGE-1", "DOCKER-FORWARD"];

/// Returns a chain that exists only while ufw is enabled.
pub(super) const fn ufw_chain(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "ufw-user-input",
        IpFamily::V6 => "ufw6-user-input",
    }
}

/// Returns whether a container runtime or a network program writes this chain or table for itself. These
/// change with each container or Service, which must not cause a probe.
pub(crate) fn is_generated(name: &str) -> bool {
    const PREFIXES: [&str; 11] = [
        "DOCKER", "KUBE-", "kube-", "CNI-", "NETAVARK", "WEAVE", "FLANNEL", "cali-", "CILIUM", "LIBVIRT",
        "ts-",
    ];
    name != DOCKER_USER && PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the chain with the operator's rules that forwarded packets reach by a jump to `target`. `None` if only a
/// program writes the rules there.
pub(super) fn operators_chain(target: &str) -> Option<&str> {
    match target {
        // Of ufw's chains, only these have the rules of `ufw route`.
        "ufw-before-forward" => Some("ufw-user-forward"),
        "ufw6-before-forward" => Some("ufw6-user-forward"),
        _ if target.starts_with("ufw") || is_generated(target) => None,
        _ => Some(target),
    }
}
