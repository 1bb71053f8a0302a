//! The operator learns that the container runtime cannot find or run the CNI plugin.

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::api_server::ApiServer;
use weave_netns::wait::throughout;
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

/// Long enough for the agent to read the Events of a waiting pod once, which it does after 20 s.
const FIRST_ROUND: std::time::Duration = std::time::Duration::from_secs(25);

fn ensure_warning(host: &Host, is_expected: bool) -> Result<()> {
    let status = host.status(&[])?.to_string();
    ensure!(status.contains("cannot run the CNI plugin weave-net") == is_expected, "{status}");
    Ok(())
}

/// A kubelet sends only one Event in five minutes for a pod that has failed for some time. So an agent that has
/// just restarted finds no new one.
#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_late_event_about_the_plugin_causes_a_warning() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        let metadata = json!({ "namespace": "lab", "name": "web", "uid": "1" });
        api.put("pods", json!({ "metadata": metadata, "spec": { "nodeName": "a", "containers": [] } }));
        let options = AgentOptions::default().secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u");
        host.launch(&AgentOptions { flags: api.add_node(&host)?, ..options })?;
        host.wait_ready()?;
        throughout(FIRST_ROUND, "there is no warning without an Event", || ensure_warning(&host, false))?;

        let message = "plugin type=\"weave-net\" failed (add): netplugin failed with no error message: \
                       fork/exec /opt/cni/bin/weave-net: permission denied";
        let metadata = json!({ "namespace": "lab", "name": "web.1" });
        api.put(
            "events",
            json!({ "metadata": metadata, "lastTimestamp": "2999-01-01T00:00:00Z", "message": message }),
        );
        eventually("the status warns", || ensure_warning(&host, true))?;
        api.delete("pods", "web");
        eventually("the warning ends", || ensure_warning(&host, false))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn setup_cni_and_doctor_name_a_plugin_that_does_not_run() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let damaged = lab.scratch().join("damaged");
        std::fs::write(&damaged, b"\x7fELF\0\0\0\0")?;
        let [data, bin, conf] = host.folder_flags();
        for (plugin, is_broken) in [(damaged.as_path(), true), (host.shim_program(), false)] {
            let plugin = format!("--plugin={}", plugin.display());
            let installed =
                host.try_weave(&["setup-cni", &plugin, &data, &bin, &conf, &host.netavark_flag()])?;
            ensure!(installed.success() != is_broken, "{}", installed.output());
            for output in [installed.output(), host.try_weave(&["doctor", &data, &bin, &conf])?.output()] {
                ensure!(output.contains("cannot run the CNI plugin") == is_broken, "{output}");
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_examines_the_directories_of_the_agent() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let [data, bin, conf] = host.folder_flags();
        host.weave(&["setup-cni", &data, &bin, &conf, &host.netavark_flag()])?;
        let flags = [bin, conf].map(|flag| flag.replacen("--", "--cni-", 1));
        host.launch(&AgentOptions::default().flags(&[&flags[0], &flags[1]]))?;
        host.wait_ready()?;
        std::fs::remove_file(host.cni_bin_dir().join("weave-net"))?;
        host.ensure_fails(&["doctor"], &format!("{}/weave-net is missing", host.cni_bin_dir().display()))
    });
}
