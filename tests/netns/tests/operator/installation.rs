//! What every way to install weave must achieve: pods of two nodes communicate, although their firewalls drop forwarded
//! packets.

use anyhow::{Context as _, Result};
use weave_netns::{cni, eventually};

const CLONE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// A node with its own mounts.
pub(crate) trait Shell {
    /// Runs a shell command on the node, which must succeed. Returns its output.
    fn run(&self, line: &str) -> Result<String>;
}

/// Hides the clone from the node, and sets the policy that Docker sets for forwarded packets.
pub(crate) fn prepare(node: &impl Shell) -> Result<()> {
    let hide = format!("[ ! -d '{CLONE}' ] || mount -t tmpfs none '{CLONE}'");
    node.run(&format!("({hide}) && iptables -P FORWARD DROP")).map(drop)
}

/// Attaches a pod to each node with the CNI plugin in `plugins`, and checks that both reach each other.
pub(crate) fn ensure_pods_communicate(nodes: [&impl Shell; 2], plugins: &str) -> Result<()> {
    let call = |verb: &str| {
        format!(
            r#"echo '{{"cniVersion": "1.0.0", "name": "weave", "type": "weave-net"}}' | CNI_COMMAND={verb} \
               CNI_CONTAINERID=pod CNI_NETNS=/run/netns/pod CNI_IFNAME=eth0 CNI_PATH={plugins} {plugins}/weave-net"#
        )
    };
    let mut addresses = Vec::new();
    for node in nodes {
        let result = node.run(&format!("ip netns add pod && {}", call("ADD")))?;
        addresses.push(cni::first_address(&serde_json::from_str(&result)?)?);
    }
    for (node, address) in nodes.into_iter().zip(addresses.iter().rev()) {
        let ping = format!("ip netns exec pod ping -c 1 -W 1 {address}");
        eventually("the pods reach each other", || node.run(&ping))?;
        node.run("iptables -S FORWARD | grep -x -- '-P FORWARD DROP'").context("the policy has changed")?;
    }
    nodes
        .into_iter()
        .try_for_each(|node| node.run(&format!("{} && ip netns delete pod", call("DEL"))).map(drop))
}
