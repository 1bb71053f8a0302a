//! Decides which crate below `agent` may use which.

/// The layers from the top, by the first folders of a crate. A crate uses only its own layer and those below it.
const LAYERS: [&[&str]; 6] = [
    &["daemon/launch"],
    &["daemon/api"],
    &["daemon/kube"],
    &["daemon/controllers", "cli"],
    &["daemon/event-loop", "diagnose", "features/", "manifests", "settings", "status"],
    &["core/", "io/"],
];

/// A feature that all layers may use. The kernel's tables, the tunnels and the member list all hold routes through exit nodes.
const EXIT_ROUTES: &str = "features/exit-nodes/routes";

/// Returns the layer of the crate in a folder such as `core/cni`. `None` for a crate that is not below `agent`.
pub(super) fn layer(folder: &str) -> Option<usize> {
    let matches = |entry: &&str| folder == *entry || (entry.ends_with('/') && folder.starts_with(entry));
    LAYERS.iter().position(|layer| layer.iter().any(matches))
}

/// Returns whether the crate in the folder `own` may depend on `used`, which is a folder or the name of another crate.
pub(super) fn allows(own: &str, used: &str) -> bool {
    match used {
        "clap" => ["cli", "settings"].contains(&own),
        "kube" => own == "daemon/kube",
        "cli" => false,
        EXIT_ROUTES => true,
        // An ADD registers the names of its container.
        "features/dns" if own == "core/cni" => true,
        _ if own == "cli" && used.starts_with("daemon/") => false,
        _ => layer(used).is_none_or(|used| Some(used) >= layer(own)),
    }
}

#[test]
fn imports_that_point_up_are_found() {
    assert!(allows("daemon/api", "core/cni"));
    assert!(allows("cli", "io/os"));
    assert!(allows("io/os", "tokio"));
    assert!(allows("features/dns", "core/bridge/node"));
    assert!(!allows("core/bridge/node", "features/dns"));
    assert!(!allows("io/os", "daemon/event-loop"));
    assert!(!allows("features/dns", "daemon/controllers"));
    assert!(!allows("daemon/controllers", "cli"));
    assert!(!allows("cli", "daemon/event-loop"));
    assert!(!allows("io/os", "clap"));
    assert!(!allows("cli", "kube"));
    assert_eq!(layer("daemon/other"), None);
}
