//! Pods of gVisor. It takes over the pod's device, and sends the frames of its own network stack.

use std::fs;

use anyhow::ensure;
use serde_json::json;
use weave_netns::probe::{self, PORT};
use weave_netns::{command, eventually, run_in_lab};

/// Runs the runtime $1 in the bundle $2. Debian's runsc refuses a network namespace that has `net.core.rmem_default`, because
/// only the host's had it before Linux 6.11. So the script hides these settings from it.
const RUN: &str =
    r#"mount -t tmpfs tmpfs /proc/sys/net && cd "$2" && exec "$1" --root=state --ignore-cgroups run pod"#;

#[test]
#[ignore = "needs gVisor: make test-system"]
fn pod_of_gvisor_exchanges_a_file_with_a_pod_of_another_node() {
    run_in_lab(|lab| {
        let runsc = lab.settings().cache.join("weave-runtimes-trixie/root/usr/bin/runsc");
        ensure!(runsc.exists(), "{} is missing: run tests/netns/fetch-runtimes.sh", runsc.display());
        let hosts = lab.mesh(&["a", "b"])?;
        let (pod, server) = (hosts[0].pod("sandboxed")?, hosts[1].pod("server")?);
        let _server = server.serve()?;
        eventually("the nodes have a path", || probe::reach(pod.ns(), server.service(), "server"))?;

        // The server sends a line with the client's address, and then echoes the file.
        let exchange = format!(
            "/busybox nc {} {PORT} < /busybox | {{ read -r greeting; echo \"$greeting\"; /busybox cmp - /busybox; }}",
            server.address()
        );
        let config = json!({
            "ociVersion": "1.0.0",
            "root": { "path": "root" },
            "process": { "cwd": "/", "args": ["/busybox", "sh", "-c", exchange], "user": { "uid": 0, "gid": 0 } },
            "linux": { "namespaces": [{ "type": "mount" }, { "type": "pid" }, { "type": "network", "path": pod.ns().path() }] },
        });
        let bundle = lab.scratch().join("bundle");
        fs::create_dir_all(bundle.join("root"))?;
        fs::copy("/bin/busybox", bundle.join("root/busybox"))?;
        fs::write(bundle.join("config.json"), config.to_string())?;

        let mut run = command::words("unshare", ["--mount", "sh", "-c", RUN, "sh"]);
        run.arg(runsc).arg(bundle);
        let greeting = hosts[0].ns()?.succeed(run, "")?;
        ensure!(greeting.contains(&format!("{}:", pod.address())), "{greeting}");
        Ok(())
    });
}
