//! `weave set` and `weave policy apply`: bad input, nodes that are absent or cannot follow, old options, and unlocking.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::probe::{Flow, Probe, ask_tcp};
use weave_netns::{AgentOptions, Host, Pod, eventually, run_in_lab};

const OVERRULED: [&str; 3] = [
    "--encrypt=false has no effect",
    "--multicast=false has no effect",
    "has the policies of `weave policy apply`: remove it",
];

const DENY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny, namespace: lab}
spec: {podSelector: {}, policyTypes: [Ingress]}
";

const ALLOW: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: allow, namespace: lab}
spec: {podSelector: {}, ingress: [{}]}
";

/// Waits until the warnings of a node have exactly these texts.
pub(crate) fn wait_warnings(host: &Host, texts: &[&str]) -> Result<()> {
    eventually(&format!("{} warns of {texts:?}", host.name()), || {
        let all: Vec<String> = serde_json::from_value(host.status(&[])?["warnings"].take())?;
        ensure!(all.len() == texts.len() && texts.iter().all(|text| all.concat().contains(text)), "{all:#?}");
        Ok(())
    })
}

fn encrypts(host: &Host) -> Result<bool> {
    Ok(host.status(&[])?["router"]["encryption"]["data"] == "enabled")
}

/// Makes these files the content of a node's folder of policies. Returns its path.
fn folder(host: &Host, files: &[&str]) -> Result<String> {
    let path = host.folder().join("policies");
    if path.exists() {
        fs::remove_dir_all(&path)?;
    }
    fs::create_dir(&path)?;
    for (index, text) in files.iter().enumerate() {
        fs::write(path.join(format!("{index}.yaml")), text)?;
    }
    Ok(path.display().to_string())
}

#[test]
#[ignore = "needs root: make test"]
fn settings_and_policies_reach_running_and_absent_nodes() {
    run_in_lab(|lab| {
        let [admin] = lab.locked_mesh(["admin"], &[])?;
        let (old, absent) = (lab.host("old")?, lab.host("absent")?);
        let (token, token_file) = (admin.invite(&["--uses=2"])?, old.folder().join("token"));
        fs::write(&token_file, &token)?;
        let own_folder = old.create_policy_dir()?.display().to_string();
        let flags = ["--encrypt=false", "--multicast=false", "--policy-dir", &own_folder, "--token-file"];
        old.launch(&AgentOptions::secured().flags(&flags).flag(token_file.to_str().context("no text")?))?;
        absent.join(&token, &[])?;
        old.wait_ready()?;
        ensure!(encrypts(&old)?, "a node has switched encryption off");
        fs::remove_file(token_file)?;
        absent.stop_agent()?;
        check_bad_input(&admin)?;

        let (client, server) = (admin.pod("client")?, old.pod("server")?);
        let _server = server.serve()?;
        eventually("pods connect", || ask_tcp(client.ns(), server.service()))?;
        let flow = Flow::tcp(client.ns(), server.service(), Duration::from_millis(50))?;
        admin.weave(&["set", "multicast=yes", "mtu=1300"])?;
        old.weave(&["status", "multicast"])?;
        flow.wait_echoes(5)?;
        ensure!(flow.finish()?.lost == 0, "the restarts have cut a connection");
        fs::remove_dir_all(&own_folder)?;
        check_policies(&admin, &client, &server)?;
        wait_warnings(&old, &OVERRULED)?;
        fs::create_dir(&own_folder)?;
        wait_warnings(&admin, &[])?;

        // The first container of a returning node waits for its restart, and does not need the admin node.
        admin.stop_agent()?;
        absent.launch(&AgentOptions::secured())?;
        eventually("the agent responds, ready or not", || absent.status(&[]))?;
        let (first, second) = (absent.pod("first")?, absent.pod("second")?);
        let _first = first.serve()?;
        ensure!(first.ns().mtu("eth0")? == 1300, "the pod has the old MTU");
        let between_pods = Probe::tcp(second.ns(), first.service());
        between_pods.ensure_dropped()?;
        admin.resume()?;
        check_failed_start(&admin, &old)?;
        check_new_node(&admin, &*lab.host("new")?)?;

        admin.weave(&["unlock", "--yes"])?;
        absent.stop_agent()?;
        absent.resume()?;
        ensure!(encrypts(&admin)?, "unlock has ended the encryption");
        between_pods.ensure_dropped().context("after unlock")?;
        ensure!(encrypts(&absent)?, "a restart after the unlock has ended the encryption");
        absent.stop_agent()?;
        absent.launch(&AgentOptions::secured().flag("--no-policies"))?;
        eventually("the policies end", || between_pods.reply().map(drop))
    });
}

/// Attaches pods as soon as a joining agent responds, and checks that they have the mesh's settings and policies.
fn check_new_node(admin: &Host, new: &Host) -> Result<()> {
    new.launch(&AgentOptions::joining(&admin.invite(&[])?))?;
    eventually("the agent responds, ready or not", || new.status(&[]))?;
    let (server, client) = (new.pod("new-server")?, new.pod("new-client")?);
    let _server = server.serve()?;
    ensure!(server.ns().mtu("eth0")? == 1300, "the pod lacks the mesh's MTU");
    // Policies do not apply to the pod's own node.
    let node = new.ns()?;
    Probe::tcp(client.ns(), server.service())
        .with_control(Probe::tcp(&node, server.service()))
        .ensure_dropped()
}

fn check_bad_input(admin: &Host) -> Result<()> {
    let before = admin.weave(&["set"])?;
    for (words, reason) in [
        ("set multicast=ture", "true or false"),
        ("set multicats=true", "the settings of a mesh are"),
        ("set mtu=1000 ipv6-prefix=auto", "too small for IPv6"),
        ("set mtu=1300 mtu=1400", "only once"),
        ("set encrypt=", "would end encryption"),
        ("set multicast=true flow-readers=nobody", "no member"),
    ] {
        admin.ensure_fails(&Vec::from_iter(words.split(' ')), reason)?;
    }
    ensure!(admin.weave(&["set"])? == before, "a refused command has changed the settings");
    for (text, reason) in [
        (String::new(), "--allow-empty"),
        (DENY.replace("podSelector", "podSelektor"), "podSelektor"),
        (format!("{DENY}---\napiVersion: v1\nkind: Secret\nmetadata: {{name: key}}"), "move its Secret"),
        (format!("{DENY}# {}", "x".repeat(1 << 20)), "1 MiB"),
    ] {
        admin.ensure_fails(&["policy", "apply", &folder(admin, &[&text])?, "--yes"], reason)?;
    }
    admin.ensure_fails(&["policy", "show"], "has no policies")
}

/// Ends with the policy that denies all connections.
fn check_policies(admin: &Host, client: &Pod, server: &Pod) -> Result<()> {
    admin.weave(&["policy", "apply", &folder(admin, &[DENY, ALLOW])?, "--yes"])?;
    admin
        .ensure_fails(&["policy", "apply", &folder(admin, &["", ALLOW])?, "--yes"], "no manifest any more")?;
    // Only the removal of a file breaks the flow.
    let path = folder(admin, &[DENY])?;
    eventually("the trial finds the flow", || {
        ask_tcp(client.ns(), server.service())?;
        admin.ensure_fails(&["policy", "apply", &path, "--dry-run"], "NetworkPolicy lab/deny (ingress)")
    })?;
    ensure!(admin.try_weave(&["policy", "suggest", "lab"])?.output().contains("kind: NetworkPolicy"));
    admin.ensure_fails(&["policy", "apply", &path], "--yes")?;
    ask_tcp(client.ns(), server.service())?;
    let printed = admin.weave(&["policy", "apply", &path, "--yes"])?;
    ensure!(printed.contains("remove NetworkPolicy lab/allow") && printed.contains("absent"), "{printed}");
    Probe::tcp(client.ns(), server.service()).ensure_dropped()?;
    ensure!(admin.weave(&["policy", "show"])?.contains(DENY));
    admin.ensure_fails(&["policy", "why", "lab/client", "lab/server", "80"], "lab/deny")
}

/// Without multicast, an agent must delete its device for that. The kernel refuses if the loopback device has that name.
fn check_failed_start(admin: &Host, host: &Host) -> Result<()> {
    eventually("the name is taken", || {
        host.ns()?.ip_batch("link del weave-mc\nlink property add dev lo altname weave-mc\n")
    })?;
    admin.wait_connected(&[host])?;
    admin.ensure_fails(&["set", "multicast=false"], "cannot switch multicast off")?;
    host.ns()?.ip("link property del dev lo altname weave-mc")?;
    wait_warnings(host, &[&OVERRULED[..], &["cannot switch multicast off"]].concat())?;
    ensure!(encrypts(host)? && host.pod("later")?.ns().mtu("eth0")? == 1300, "the last good values are lost");
    admin.weave(&["set", "multicast=true"]).map(drop)
}
