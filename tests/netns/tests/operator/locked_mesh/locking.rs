//! A mesh is founded as a locked one, or is locked and unlocked while it runs. Its agents are updated, and go back.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::probe::{self, Probe};
use weave_netns::program::Version::{self, Released, Today};
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

use super::{Node, ensure_cannot_join, ensure_lasted, wait_members, wait_no_problems, wait_owners};

fn replace_agent(host: &Host, version: Version) -> Result<()> {
    host.stop_agent()?;
    host.install(version, version)?;
    host.relaunch()?;
    host.wait_ready()
}

#[test]
#[ignore = "needs root: make test"]
fn new_locked_mesh_is_closed_to_its_lan_until_opened() {
    run_in_lab(|lab| {
        let [admin, member] = lab.locked_mesh(["admin", "member"], &[])?;
        let (nodes, neighbour) = ([Node::new(&admin)?, Node::new(&member)?], lab.host("neighbour")?);
        let outside = neighbour.ns()?;
        for Node { host, pod, .. } in &nodes {
            outside.ip(&format!("route add {} via {}", pod.address(), host.address()))?;
            Probe::tcp(&outside, pod.service()).ensure_dropped()?;
        }
        admin.weave(&["set", "no-gateway=false"])?;
        for Node { pod, .. } in &nodes {
            eventually("the node is a gateway", || probe::ask_tcp(&outside, pod.service()))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn lock_unlock_and_going_back_lose_no_connection() {
    run_in_lab(|lab| {
        let (first, outdated, stranger) = (lab.host("first")?, lab.host("outdated")?, lab.host("stranger")?);
        first.launch(&AgentOptions::secured())?;
        first.wait_ready()?;
        let token = first.token()?;
        outdated.install(Released, Released)?;
        outdated.join(&token, &[])?;
        let (one, other) = (Node::new(&first)?, Node::new(&outdated)?);
        let connection = one.connect(&other)?;
        first.ensure_fails(&["invite"], "weave lock")?;

        first.wait_connected(&[&outdated])?;
        first.ensure_fails(&["lock"], "--yes")?;
        ensure!(first.status(&[])?["membership"].is_null(), "a refused command has locked the mesh");

        let printed = first.weave(&["lock", "--yes"])?;
        ensure!(printed.contains("outdated") && printed.contains("2 members"), "{printed}");
        wait_members(&outdated, &["first", "outdated"])?;
        // A member may still have the old token among its options.
        replace_agent(&outdated, Today)?;
        first.wait_connected(&[&outdated])?;
        wait_no_problems(&first)?;
        wait_no_problems(&outdated)?;
        ensure_cannot_join(&stranger, &token, "weave invite")?;

        first.weave(&["unlock", "--yes"])?;
        outdated.ensure_fails(&["lock"], "only its admin node first can lock it again")?;
        stranger.join(&token, &[])?;
        for (host, peer) in [(&outdated, &first), (&first, &outdated)] {
            replace_agent(host, Released)?;
            host.wait_connected(&[peer, &stranger])?;
        }
        Node::new(&first)?.wait_reaches(&Node::new(&stranger)?)?;
        ensure_lasted(connection)
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn locked_mesh_keeps_its_list_through_update_and_going_back() {
    run_in_lab(|lab| {
        let admin = lab.host("admin")?;
        let member = lab.host("member")?;
        let old = lab.host("old")?;
        lab.hosts().iter().try_for_each(|host| host.install(Released, Released))?;
        let new = lab.host("new")?;
        admin.found_locked(&[])?;
        member.join(&admin.invite(&[])?, &[])?;
        let backup = admin.folder().join("backup").display().to_string();
        admin.weave(&["admin", "backup", &backup])?;
        let client = Node::new(&admin)?;
        let server = Node::new(&member)?;
        let connection = client.connect(&server)?;

        // The release signs the changes, and today's agents follow them.
        replace_member(&member, Today, &admin)?;
        new.join(&admin.invite(&[])?, &[])?;
        allow_only(&admin, &["TCP"])?;
        eventually("the policy applies", || client.ensure_cut_off_from(&[&server]))?;

        // Today's agent signs them, and the release follows.
        replace_member(&admin, Today, &member)?;
        replace_member(&member, Released, &admin)?;
        connection.wait_echoes(2)?;
        client.ensure_cut_off_from(&[&server])?;
        old.join(&admin.invite(&[])?, &[])?;
        admin.weave(&["set", "flow-readers=all"])?;
        allow_only(&admin, &["TCP", "UDP"])?;
        client.wait_reaches(&server)?;
        admin.weave(&["revoke", "--yes", "--no-wait", "new"])?;
        wait_members(&member, &["admin", "member", "old"])?;
        wait_owners(&admin, &["admin", "member", "old"])?;
        ensure!(member.status(&[])?["membership"]["settings"]["flow-readers"] == "all");

        // The release continues the list that today's agent has stored.
        replace_member(&admin, Released, &member)?;
        admin.weave(&["revoke", "--yes", "--no-wait", "old"])?;
        wait_members(&member, &["admin", "member"])?;
        wait_owners(&member, &["admin", "member"])?;

        replace_member(&member, Today, &admin)?;
        member.weave(&["admin", "take-over", &backup])?;
        ensure!(admin.status(&[])?["membership"]["admin_nickname"] == "member");
        client.wait_reaches(&server)?;
        ensure_lasted(connection)
    });
}

/// Replaces an agent, which must keep its name, its member list and its admin key. Waits for its link with `peer`.
fn replace_member(host: &Host, version: Version, peer: &Host) -> Result<()> {
    let before = host.status(&[])?;
    replace_agent(host, version)?;
    host.wait_connected(&[peer])?;
    let after = host.status(&[])?;
    ensure!(after["name"] == before["name"], "{} is a new peer", host.name());
    for field in ["locked", "admin", "admin_key", "has_admin_key", "invitations", "settings", "policies"] {
        ensure!(after["membership"][field] == before["membership"][field], "{field}: {before}\n{after}");
    }
    Ok(())
}

/// Applies a policy that lets only these protocols reach the pods.
fn allow_only(admin: &Host, protocols: &[&str]) -> Result<()> {
    let ports: Vec<_> = protocols.iter().map(|protocol| json!({"protocol": protocol})).collect();
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "protocols", "namespace": "lab"},
        "spec": {"podSelector": {}, "ingress": [{"ports": ports}]},
    });
    let folder = admin.folder().join("policies");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("protocols.yaml"), policy.to_string())?;
    admin.weave(&["policy", "apply", "--yes", &folder.display().to_string()]).map(drop)
}
