//! The check of `weave doctor` for the TUN device, which encrypted tunnels need.

use std::fs::File;

use super::{Finding, Node};

const CHECK: &str = "tun";

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let path = node.root.join("dev/net/tun");
    match File::options().read(true).write(true).open(&path) {
        Ok(_) => vec![Finding::ok(CHECK, "encrypted tunnels can be used")],
        Err(error) => {
            let text = format!("encrypted tunnels cannot be used: cannot open {}: {error}", path.display());
            let remedy = "run `modprobe tun`. If the file is still missing, run `mkdir -p /dev/net && mknod /dev/net/tun c 10 200`. \
                          A container needs the host's directory /dev/net";
            vec![Finding::warning(CHECK, text, remedy)]
        }
    }
}
