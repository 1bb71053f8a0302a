//! Recognises other programs by the names of their tables and chains.

use weave_nftables::IpFamily;

/// The table of firewalld, which replaces rules that others add there.
pub(super) const FIREWALLD_TABLE: &str = "firewalld";
/// A chain that firewalld writes if its back end is iptables.
pub(super) const FIREWALLD_CHAIN: &str = "INPUT_ZONES";

/// The chain that Docker provides for the operator's rules about containers.
pub(super) const DOCKER_USER: &str = "DOCKER-USER";

/// Returns a chain that exists only while ufw is enabled.
pub(super) const fn ufw_chain(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "ufw-user-input",
        IpFamily::V6 => "ufw6-user-input",
    }
}

/// Returns whether ufw logs or rejects in this chain what none of its rules has matched, or does later work.
pub(super) fn is_default_of_ufw(chain: &str) -> bool {
    let name = chain.strip_prefix("ufw-").or_else(|| chain.strip_prefix("ufw6-"));
    matches!(name, Some("after-logging-forward" | "reject-forward" | "track-forward"))
}

/// Returns whether a container runtime or a network program writes this chain or table for itself. These
/// change with each container or Service, which must not cause a probe.
pub(crate) fn is_generated(name: &str) -> bool {
    const PREFIXES: [&str; 12] = [
        "DOCKER",
        "docker-bridges",
        "KUBE-",
        "kube-",
        "CNI-",
        "NETAVARK",
        "WEAVE",
        "FLANNEL",
        "cali-",
        "CILIUM",
        "LIBVIRT",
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
