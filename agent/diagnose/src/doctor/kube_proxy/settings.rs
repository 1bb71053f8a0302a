//! Extracts from kube-proxy's configuration the settings that decide whether it masquerades packets of pods.
//!
//! The names of the fields and their nesting differ between versions. So each field is searched by its name, at
//! any depth and in any letter case.

use serde_json::Value;

/// The settings of kube-proxy that matter to weave.
#[derive(Debug)]
pub(super) struct ProxySettings<'a> {
    /// Whether `masqueradeAll` is on. Each mode has its own field of that name.
    pub(super) masquerades_all: bool,
    pub(super) local_mode: LocalMode,
    /// The entries of `clusterCIDR`, as the operator has written them.
    pub(super) cluster_cidrs: Vec<&'a str>,
}

/// How kube-proxy recognises the packets of pods: its `detectLocalMode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LocalMode {
    /// By the pod CIDR of the cluster. This is the default.
    ClusterCidr,
    /// By one block of addresses per Node.
    NodeCidr,
    /// By the name of an interface, or in a way that this version does not know.
    Other,
}

impl<'a> ProxySettings<'a> {
    pub(super) fn new(configuration: &'a Value) -> Self {
        let mode = find(configuration, &["detectlocalmode"]).first().and_then(|mode| mode.as_str());
        let local_mode = match mode {
            // Go writes a missing text as an empty one.
            None | Some("" | "ClusterCIDR") => LocalMode::ClusterCidr,
            Some("NodeCIDR") => LocalMode::NodeCidr,
            Some(_) => LocalMode::Other,
        };
        Self {
            masquerades_all: find(configuration, &["masqueradeall"])
                .iter()
                .any(|value| value.as_bool() == Some(true)),
            local_mode,
            cluster_cidrs: cluster_cidrs(configuration),
        }
    }
}

/// Returns the entries of clusterCIDR. Depending on the version, it is a list or a text with commas.
pub fn cluster_cidrs(configuration: &Value) -> Vec<&str> {
    let mut cidrs = Vec::new();
    for field in find(configuration, &["clustercidr", "clustercidrs"]) {
        let items = match field.as_array() {
            Some(items) => items.as_slice(),
            None => std::slice::from_ref(field),
        };
        for text in items.iter().filter_map(Value::as_str) {
            cidrs.extend(text.split(',').map(str::trim).filter(|cidr| !cidr.is_empty()));
        }
    }
    cidrs
}

/// Returns the values of all fields with one of these names, at any depth. Ignores the case of names.
fn find<'a>(value: &'a Value, names: &[&str]) -> Vec<&'a Value> {
    let Value::Object(fields) = value else { return Vec::new() };
    let mut found = Vec::new();
    for (name, field) in fields {
        if names.contains(&name.to_lowercase().as_str()) {
            found.push(field);
        } else {
            found.extend(find(field, names));
        }
    }
    found
}
