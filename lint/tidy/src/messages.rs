//! Checks that no message speaks of clusters or `hostNetwork` to an operator without Kubernetes.

use super::Source;

/// The code that runs only with Kubernetes.
const ONLY_WITH_KUBERNETES: [&str; 3] = [
    "agent/daemon/kube/",
    "agent/daemon/controllers/src/attachment/standing.rs",
    "agent/daemon/launch/src/join_cluster",
];

/// A text with one of these parts says that it is about Kubernetes, or about a machine that has joined a cluster's mesh.
const KUBERNETES_CONTEXT: [&str; 6] =
    ["Kubernetes", "--kubernetes", "kubectl", "kubelet", "outside the cluster", "the cluster has saved"];

/// Texts that are no messages: keys and certificates depend on them.
const FROZEN: [&str; 2] = ["weave cluster secret, version 1", "weave cluster {fingerprint}"];

pub(crate) fn check(Source { path, text }: &Source) -> Vec<String> {
    let is_product =
        (path.starts_with("agent/") || path.starts_with("cni-shim/")) && !path.contains("/tests");
    if !is_product || ONLY_WITH_KUBERNETES.iter().any(|start| path.starts_with(start)) {
        return Vec::new();
    }
    let code = text.split("\nmod tests {").next().unwrap_or_default();
    let wrong = string_literals(code).into_iter().filter(|literal| assumes_kubernetes(literal));
    wrong.map(|literal| format!("{path} must speak of the mesh, or name Kubernetes: {literal}")).collect()
}

fn assumes_kubernetes(literal: &str) -> bool {
    // Names such as `--outside-cluster` and `{cluster}` are one word.
    let mut words = literal.split(|letter: char| !letter.is_alphanumeric() && !"-_{".contains(letter));
    literal.contains(' ')
        && words.any(|word| ["cluster", "clusters", "Cluster", "hostNetwork"].contains(&word))
        && !FROZEN.contains(&literal)
        && !KUBERNETES_CONTEXT.iter().any(|part| literal.contains(part))
}

/// Returns the texts between double quotes outside comments. Each escape sequence becomes a space.
fn string_literals(code: &str) -> Vec<String> {
    let code = code.replace("'\"'", "");
    let mut letters = code.chars().peekable();
    let (mut literals, mut open) = (Vec::new(), None::<String>);
    while let Some(letter) = letters.next() {
        match (&mut open, letter) {
            (None, '/') if letters.peek() == Some(&'/') => {
                while letters.next_if(|&next| next != '\n').is_some() {}
            }
            (None, '"') => open = Some(String::new()),
            (None, _) => {}
            (Some(_), '"') => literals.extend(open.take()),
            (Some(literal), '\\') => {
                letters.next();
                literal.push(' ');
            }
            (Some(literal), _) => literal.push(letter),
        }
    }
    literals
}

#[test]
fn only_messages_that_assume_kubernetes_are_found() {
    for (path, text, count) in [
        ("agent/cli/src/a.rs", r#"f('"', "no \"pod\" in the cluster.", "use hostNetwork")"#, 2),
        (
            "agent/cli/src/a.rs",
            r#"f(cluster, "a Kubernetes cluster", "edit cluster-secret") // "a cluster""#,
            0,
        ),
        ("agent/daemon/kube/src/a.rs", r#"f("another cluster")"#, 0),
    ] {
        assert_eq!(check(&Source { path: path.to_owned(), text: text.to_owned() }).len(), count, "{text}");
    }
}
