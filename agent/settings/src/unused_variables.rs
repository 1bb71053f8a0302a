//! Warns about environment variables that are set but have no effect.
//!
//! Manifests of Weave Net set variables that this agent does not support. The log and `weave status` name them, so that
//! operators notice them when they move a manifest.

use std::collections::BTreeSet;

use weave_os::text::trim;

use super::values::parse_switch;

/// Weave Net's variables that need no warning, because no operator depends on their effect.
const HARMLESS: [&str; 5] = [
    "CHECKPOINT_DISABLE",
    "WEAVE_KUBERNETES_VERSION",
    "WEAVE_KUBERNETES_UID",
    "INIT_CONTAINER",
    "WEAVE_DEBUG",
];

/// Weave Net's other variables without an effect, and the reason.
const WITHOUT_EFFECT: &[(&[&str], &str)] = &[
    (
        &["WEAVE_EXPOSE_IP"],
        "the agent chooses the node's address; outside of Kubernetes, `weave expose ADDRESS` adds one",
    ),
    (&["WEAVE_STATUS_ADDR"], "use WEAVE_HTTP_ADDR for the status and WEAVE_METRICS_ADDR for metrics"),
    (&["WEAVE_NO_BRIDGED_FASTDP"], "use WEAVE_NO_FASTDP to switch VXLAN off"),
    (&["WEAVE_PORT"], "use --port"),
    (&["IPTABLES_BACKEND"], "the agent's own rules are one nftables table"),
    (
        &["WEAVE_DOCKER_ARGS", "WEAVEEXEC_DOCKER_ARGS", "WEAVE_CONTAINER_NAME", "WEAVE_CIDR"],
        "there is no Docker proxy; use a network with the driver weave",
    ),
    (&["WEAVE_VERSION"], "this version does not support it"),
];

/// The prefixes of this agent's variables.
const OWN_PREFIXES: [&str; 2] = ["WEAVE_", "IPALLOC_"];

/// Returns a warning for each variable in `set` that has no effect. `known` are the variables of options.
pub(super) fn notes<'a>(
    set: impl IntoIterator<Item = (&'a str, &'a str)>,
    known: &BTreeSet<String>,
) -> Vec<String> {
    let mut notes: Vec<_> = set.into_iter().filter_map(|(name, value)| note(name, value, known)).collect();
    notes.sort();
    notes
}

fn note(name: &str, value: &str, known: &BTreeSet<String>) -> Option<String> {
    if value.is_empty() || known.contains(name) || HARMLESS.contains(&name) || is_from_kubelet(name, value) {
        return None;
    }
    // This variable of Weave Net needs a warning only if it is off, because hairpin mode is always on.
    if name == "HAIRPIN_MODE" && parse_switch(value) == Ok(false) {
        return Some(
            "HAIRPIN_MODE=false has no effect: a pod can always reach itself through its Service".to_owned(),
        );
    }
    if let Some((_, reason)) = WITHOUT_EFFECT.iter().find(|(names, _)| names.contains(&name)) {
        return Some(format!("{name} has no effect: {reason}"));
    }
    // The operator may have meant another name, such as `WEAVE_MTU` for `weave_mtu`.
    let meant = trim(name).to_ascii_uppercase();
    if known.contains(&meant) && has_own_prefix(&meant) {
        return Some(format!("{name:?} has no effect: write {meant}"));
    }
    if !has_own_prefix(name) {
        return None;
    }
    Some(format!("{name} is unknown: is it misspelt? See `weave launch --help`"))
}

fn has_own_prefix(name: &str) -> bool {
    OWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns whether a variable has a prefix of this agent, or is one of Weave Net's that never have an effect.
///
/// The agent itself warns about these where needed, so a check of its settings file can skip them.
pub fn is_checked_by_agent(name: &str) -> bool {
    has_own_prefix(name)
        || HARMLESS.contains(&name)
        || WITHOUT_EFFECT.iter().any(|(names, _)| names.contains(&name))
}

/// Returns whether a variable has the form of those that the kubelet sets for every Service of the namespace.
/// A Service's name can begin with one of our prefixes.
fn is_from_kubelet(name: &str, value: &str) -> bool {
    name.contains("_SERVICE_")
        || (name.ends_with("_PORT") && value.contains("://"))
        || name.contains("_PORT_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notes_for(set: &[(&str, &str)]) -> Vec<String> {
        let known = ["WEAVE_MTU", "IPALLOC_RANGE"].map(str::to_owned).into();
        notes(set.iter().copied(), &known)
    }

    #[test]
    fn known_empty_and_harmless_variables_cause_no_note() {
        assert!(
            notes_for(&[("WEAVE_MTU", "1400"), ("IPALLOC_RANGE", ""), ("PATH", "/bin"), ("WEAVE_FOO", "")])
                .is_empty()
        );
        assert!(
            notes_for(&[
                ("CHECKPOINT_DISABLE", "1"),
                ("WEAVE_KUBERNETES_UID", "x"),
                ("HAIRPIN_MODE", "true")
            ])
            .is_empty()
        );
    }

    #[test]
    fn variable_without_effect_is_named_with_the_reason() {
        assert!(notes_for(&[("HAIRPIN_MODE", "false")])[0].contains("HAIRPIN_MODE=false"));
        assert!(
            notes_for(&[("WEAVE_EXPOSE_IP", "10.32.0.1")])[0].starts_with("WEAVE_EXPOSE_IP has no effect")
        );
    }

    #[test]
    fn name_in_lower_case_or_with_a_mark_is_named() {
        for name in ["weave_mtu", "\u{feff}WEAVE_MTU", "WEAVE_MTU "] {
            assert!(notes_for(&[(name, "1400")])[0].ends_with("has no effect: write WEAVE_MTU"), "{name}");
        }
        assert!(notes_for(&[("WEAVE_PORT", "7000")])[0].ends_with("use --port"));
    }

    #[test]
    fn unknown_variable_with_own_prefix_is_named_but_not_one_of_a_service() {
        assert!(notes_for(&[("WEAVE_MTUU", "1400")])[0].contains("WEAVE_MTUU"));
        assert!(notes_for(&[("IPALLOC_RNAGE", "x")])[0].contains("IPALLOC_RNAGE"));
        let links = [
            ("WEAVE_NET_SERVICE_HOST", "10.96.0.9"),
            ("WEAVE_NET_PORT", "tcp://x"),
            ("WEAVE_NET_PORT_80_TCP", "x"),
        ];
        assert!(notes_for(&links).is_empty());
    }
}
