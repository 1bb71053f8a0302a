//! Removes the plugin `portmap` that the image of 0.5.0 installed on nodes without one.

use std::fs;
use std::path::Path;

use weave_cni_server::conflist::{self, portmap_launcher};
use weave_cni_server::running_pods::running_pods;
use weave_proto::Names;
use weave_proto::local::cni::PORTMAP_BUNDLE;

use super::backend::ResetItem;

/// Removes the plugin once the container runtime cannot call it any more, which is usually after a reboot.
/// Returns the results of that.
pub(super) fn remove_if_unused(names: &Names, bin_dir: &Path, conf_dir: &Path) -> Vec<ResetItem> {
    // The agent writes its network without the plugin. Another network may name it in a place that we cannot see.
    let may_use_plugin = |network: &Path| {
        let names_plugin = fs::read_to_string(network).map_or(true, |text| text.contains("\"portmap\""));
        names_plugin || !conflist::uses_shim(names, network)
    };
    let is_unused = bin_dir.join(PORTMAP_BUNDLE).is_dir()
        && !conflist::networks(conf_dir).iter().any(|network| may_use_plugin(network))
        && running_pods().is_ok_and(|pods| pods.is_empty());
    if is_unused { remove(bin_dir) } else { Vec::new() }
}

/// Removes the plugin's directory, and the file `portmap` unless the node has put its own there.
pub(super) fn remove(bin_dir: &Path) -> Vec<ResetItem> {
    let mut items =
        Vec::from_iter(portmap_launcher(bin_dir).map(|launcher| ResetItem::remove_file(&launcher)));
    let bundle = bin_dir.join(PORTMAP_BUNDLE);
    // Without the directory, a launcher that is left would look like the node's own plugin.
    if bundle.exists() && portmap_launcher(bin_dir).is_none() {
        items.push(ResetItem::of_file(bundle.display().to_string(), fs::remove_dir_all(&bundle)));
    }
    items
}

#[cfg(test)]
mod tests {
    use weave_proto::names::USUAL;

    use super::*;

    fn node_with(portmap: &str) -> tempfile::TempDir {
        let node = tempfile::tempdir().unwrap();
        fs::create_dir(node.path().join(PORTMAP_BUNDLE)).unwrap();
        fs::write(node.path().join("weave-portmap/portmap"), "the standard plugin").unwrap();
        fs::write(node.path().join("portmap"), portmap).unwrap();
        node
    }

    #[test]
    fn only_the_shipped_plugin_is_removed() {
        let node = node_with("the launcher of weave-portmap");
        remove(node.path());
        assert_eq!(fs::read_dir(node.path()).unwrap().count(), 0);

        let node = node_with("the node's own");
        remove(node.path());
        assert_eq!(fs::read_to_string(node.path().join("portmap")).unwrap(), "the node's own");
        assert!(!node.path().join(PORTMAP_BUNDLE).exists());
    }

    #[test]
    fn plugin_stays_while_a_network_may_use_it() {
        for plugins in [r#"[{"type": "weave-net"}, {"type": "portmap"}]"#, r#"[{"type": "multus"}]"#] {
            let node = node_with("the launcher of weave-portmap");
            let networks = tempfile::tempdir().unwrap();
            fs::write(networks.path().join("10-a.conflist"), format!(r#"{{"plugins": {plugins}}}"#)).unwrap();
            assert!(remove_if_unused(&USUAL, node.path(), networks.path()).is_empty(), "{plugins}");
        }
    }
}
