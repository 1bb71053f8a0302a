//! Finds annotations that are meant for weave, but have no effect. Kubernetes accepts any key, so no other
//! program reports them.

use weave_policy::{DOMAINS_ANNOTATION, Problem};

use super::fields::resembles;

/// Returns a problem for each of an object's annotations that is misspelt, or is on the wrong kind of object.
pub fn ignored_annotations<'a>(
    kind: &str,
    title: &str,
    keys: impl IntoIterator<Item = &'a String>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for key in keys {
        let is_read = kind == "NetworkPolicy" && key == DOMAINS_ANNOTATION;
        if !is_read && is_meant_for_weave(kind, key) {
            problems.push(Problem {
                object: title.to_owned(),
                field: format!("metadata.annotations[{key}]"),
                reason: format!("it has no effect: write {DOMAINS_ANNOTATION}, on a NetworkPolicy"),
            });
        }
    }
    problems
}

fn is_meant_for_weave(kind: &str, key: &str) -> bool {
    let (prefix, name) = key.split_once('/').unwrap_or(("", key));
    // Nodes have other annotations with this prefix.
    let has_own_prefix = kind.ends_with("NetworkPolicy") && resembles(prefix, "weave-net");
    let has_own_name = resembles(name, "egress-domains") && (prefix.is_empty() || prefix.contains("weave"));
    has_own_prefix || has_own_name || resembles(key, DOMAINS_ANNOTATION)
}
