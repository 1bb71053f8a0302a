//! Nodes join a mesh with a token, and cannot join without it.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Result, ensure};
use weave_netns::{AgentOptions, Host, command, eventually, probe, run_in_lab};

fn universe(host: &Host) -> Result<String> {
    Ok(host.status(&["ipam"])?["universe"].to_string())
}

#[test]
#[ignore = "needs root: make test"]
fn nodes_join_one_mesh_by_token_in_any_order() {
    run_in_lab(|lab| {
        let [first, early, later, last] = ["first", "early", "later", "last"].map(|name| lab.host(name));
        let (first, early, later, last) = (first?, early?, later?, last?);
        first.launch(&AgentOptions::secured())?;
        first.wait_ready()?;
        let token = first.token()?;
        eventually("the first start logs the command for other nodes", || {
            ensure!(first.log().contains(&format!("weave launch --token {token}\n")), "{}", first.log());
            Ok(())
        })?;
        let file = std::fs::metadata(first.data_dir().join("cluster-secret"))?;
        ensure!(file.permissions().mode() & 0o777 == 0o600, "other users can read the secret");

        // The second node starts while the first is down.
        first.stop_agent()?;
        early.launch(&AgentOptions::joining(&token))?;
        eventually("the second node dials the first", || {
            let connections = early.status(&["connections"])?.to_string();
            ensure!(connections.contains(&first.address().to_string()), "{connections}");
            Ok(())
        })?;
        let command = std::fs::read_to_string(format!("/proc/{}/cmdline", early.pid()?))?;
        ensure!(
            command.contains("launch") && !command.contains("weave-join"),
            "other users can read {command:?}"
        );
        let name = std::fs::read_to_string(format!("/proc/{}/comm", early.pid()?))?;
        ensure!(name == "weave\n", "`ps` shows the agent as {name:?}");
        first.relaunch()?;
        later.launch(&AgentOptions::joining(&token))?;
        for host in [&first, &early, &later] {
            host.wait_ready()?;
        }

        // Every member has a valid token. A restart needs none.
        first.stop_agent()?;
        early.stop_agent()?;
        early.launch(&AgentOptions::secured())?;
        early.wait_ready()?;
        last.launch(&AgentOptions::joining(&early.token()?))?;
        last.wait_ready()?;
        first.relaunch()?;
        first.wait_connected(&[&early, &later, &last])?;

        // A node whose state was deleted needs a token again. It does not create a mesh of its own.
        last.stop_agent()?;
        last.wipe()?;
        last.launch(&AgentOptions::secured())?;
        let (status, log) = last.wait_ended()?;
        ensure!(status.code() == Some(1) && log.contains("its state is gone"), "{status}: {log}");
        last.launch(&AgentOptions::joining(&token))?;
        last.wait_ready()?;
        for host in [&early, &later, &last] {
            ensure!(universe(host)? == universe(&first)?, "{} is in another universe", host.name());
        }
        let (one, other) = (early.pod("one")?, last.pod("other")?);
        eventually("pods connect", || probe::ping(one.ns(), other.address()))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn bundle_has_the_log_of_the_other_node_but_no_secret() {
    run_in_lab(|lab| {
        let (first, other) = (lab.host("first")?, lab.host("other")?);
        first.launch(&AgentOptions::secured())?;
        first.wait_ready()?;
        let token = first.token()?;
        other.launch(&AgentOptions::joining(&token).flag("--log-level=trace"))?;
        other.wait_ready()?;
        // On a busy machine, the status can be two seconds behind, and the bundle has the nodes that it lists.
        first.wait_connected(&[&other])?;
        let file = first.folder().join("bundle.json");
        first.weave(&["report", "--bundle", &file.display().to_string()])?;
        let bundle = std::fs::read_to_string(file)?;
        let document: serde_json::Value = serde_json::from_str(&bundle)?;
        let nodes = document["nodes"].as_array().into_iter().flatten();
        let of_other =
            nodes.filter(|node| node["nickname"] == "other").flat_map(|node| node["log"].as_array());
        let lines: Vec<_> = of_other.flatten().filter_map(|line| line.as_str()).collect();
        ensure!(lines.iter().any(|line| line.contains("[agent] starting this peer")), "{lines:?}");
        let secret = std::fs::read_to_string(first.data_dir().join("cluster-secret"))?;
        for secret in [secret.trim(), &token, "weave-join-"] {
            ensure!(!secret.is_empty() && !bundle.contains(secret), "the bundle contains {secret}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_without_a_valid_token_exits_and_names_the_remedy() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        host.launch(&AgentOptions { peers: vec!["172.30.0.9".to_owned()], ..AgentOptions::secured() })?;
        let (status, log) = host.wait_ended()?;
        ensure!(status.code() == Some(1) && log.contains("weave token"), "{status}: {log}");
        host.launch(&AgentOptions::joining("weave-join-b25seSBhIHBhcnQ"))?;
        let (status, log) = host.wait_ended()?;
        ensure!(status.code() == Some(2) && log.contains("damaged or cut off"), "{status}: {log}");
        host.launch(&AgentOptions::joining(""))?;
        let (status, log) = host.wait_ended()?;
        ensure!(status.code() == Some(2) && log.contains("token is empty"), "{status}: {log}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn commands_without_root_advise_sudo_and_exit_with_5() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        host.setup_cni()?;
        let [data, bin, conf] = host.folder_flags();
        for words in
            [&["launch", &data][..], &["reset", &data, &bin, &conf], &["setup-cni", &data, &bin, &conf]]
        {
            let mut command = command::line("setpriv --reuid=65534 --regid=65534 --clear-groups ./weave");
            // This user may be unable to enter the directories above the program.
            command.current_dir(host.agent_program().with_file_name("."));
            command.args(words).arg("--run-dir").arg(host.run_dir());
            let finished = host.ns()?.finish(command, "")?;
            let is_one_line = finished.stdout.is_empty() && finished.stderr.trim().lines().count() == 1;
            ensure!(
                finished.code == Some(5) && is_one_line && finished.stderr.contains("sudo"),
                "{finished:?}"
            );
        }
        Ok(())
    });
}
