//! What needs the admin node, and the manual's steps for its key.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use weave_netns::wait::until;
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

use super::{Node, change_without, ensure_lasted, wait_members, wait_no_problems, wait_output, wait_owners};

const MANUAL: &str = include_str!("../../../../../docs/tasks/locked-mesh.md");

/// Runs the blocks of commands below a heading of the manual. The comment of each command names its nodes.
fn follow(heading: &str, hosts: &[&Host], backup: &Path, absent: Option<&Host>) -> Result<()> {
    let rest = MANUAL.split(&format!("### {heading}\n")).nth(1).unwrap_or_default();
    let section = rest.split("\n##").next().unwrap_or_default();
    let blocks = section.split("```").skip(1).step_by(2);
    let lines: Vec<_> = blocks.flat_map(|block| block.trim_end().lines().skip(1)).collect();
    ensure!(!lines.is_empty(), "the manual lacks {heading}");
    let mut key = String::new();
    for line in lines {
        let (command, comment) =
            line.split_once(" # on ").with_context(|| format!("{line} names no node"))?;
        let command = command.replace("PUBLIC-KEY", &key).replace("admin.key", &backup.display().to_string());
        let mut arguments: Vec<_> = command.split_whitespace().skip(1).collect();
        if command.contains("new-key") || command.contains("revoke") {
            arguments.push("--yes");
        }
        let named: Vec<_> = hosts.iter().filter(|host| comment.contains(host.name())).collect();
        ensure!(!named.is_empty(), "{line} names no node of the test");
        for host in named {
            let output = match absent {
                Some(absent) => change_without(host, absent, &arguments)?,
                None => host.weave(&arguments)?,
            };
            if let Some(printed) = output.strip_prefix("weave admin trust ") {
                key = printed.trim().to_owned();
            }
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn manual_steps_back_up_move_and_replace_the_admin_key() {
    run_in_lab(|lab| {
        let [node1, node2, node3] = lab.locked_mesh(["node1", "node2", "node3"], &[])?;
        let (hosts, backup) = ([&*node1, &*node2, &*node3], lab.scratch().join("backup"));
        let (one, other) = (Node::new(&node1)?, Node::new(&node3)?);
        let connection = one.connect(&other)?;
        follow("Back up the key", &hosts, &backup, None)?;
        ensure!(
            std::fs::metadata(&backup)?.permissions().mode() & 0o777 == 0o600,
            "other users can read the backup"
        );

        // The move needs nothing from the former admin node.
        node1.kill_agent()?;
        follow("Move the key", &hosts, &backup, Some(&node1))?;
        node1.resume()?;
        wait_output(&node1, &["admin"], "node2")?;
        node1.ensure_fails(&["invite"], "node2")?;
        until("node1 deletes its key", || Ok(node1.data_dir().join("admin-key").exists()), |exists| !exists)?;
        node2.weave(&["set", "flow-readers=all"])?;
        wait_flow_readers(&node3, "all")?;

        // The node with the old key keeps running.
        follow("The key is lost or stolen", &hosts, &backup, None)?;
        wait_members(&node1, &["node1", "node3"])?;
        node1.ensure_fails(&["admin", "take-over", &backup.display().to_string()], "not the admin key")?;
        node2.try_weave(&["revoke", "--yes", "--no-wait", "node3"])?;
        node3.weave(&["set", "flow-readers=admin"])?;
        wait_flow_readers(&node1, "admin")?;
        lab.host("node4")?.join(&node3.invite(&[])?, &[])?;
        for host in [&node1, &node3] {
            wait_members(host, &["node1", "node3", "node4"])?;
            wait_owners(host, &["node1", "node3", "node4"])?;
            wait_no_problems(host)?;
        }
        ensure_lasted(connection)
    });
}

fn wait_flow_readers(host: &Host, expected: &str) -> Result<()> {
    eventually("the node has the admin node's change", || {
        let settings = &host.status(&[])?["membership"]["settings"];
        ensure!(settings["flow-readers"] == expected, "{settings}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn only_changes_and_joins_need_the_admin_node() {
    run_in_lab(|lab| {
        let [office, a, b] = lab.locked_mesh(["office", "a", "b"], &[])?;
        let folder = a.folder().display().to_string();
        for arguments in [
            &["invite"][..],
            &["revoke", "--yes", "b"],
            &["set", "encrypt=false"],
            &["policy", "apply", "--yes", &folder],
            &["unlock", "--yes"],
        ] {
            a.ensure_fails(arguments, "office")?;
        }
        a.ensure_fails(&["admin", "backup", "-"], "does not have the admin key")?;
        a.ensure_fails(&["token"], "weave invite")?;
        let invitation = office.invite(&[&a.address().to_string()])?;

        office.power_off()?;
        a.kill_agent()?;
        b.power_off()?;
        a.resume()?;
        b.power_on()?;
        b.resume()?;
        Node::new(&a)?.wait_reaches(&Node::new(&b)?)?;
        let path = a.path_to(&b)?;
        ensure!(path["encrypted"] == true, "{path}");

        wait_output(&a, &["status"], "weave revoke")?;

        let new = lab.host("new")?;
        new.launch(&AgentOptions::joining(&invitation))?;
        wait_output(&new, &["status"], "admin node")?;
        wait_members(&a, &["office", "a", "b"])?;
        let printed = b.reset()?;
        ensure!(printed.contains("still lists this node"), "{printed}");
        office.power_on()?;
        office.resume()?;
        eventually("the waiting node is admitted", || new.weave(&["status"])).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn removed_member_returns_with_a_new_key() {
    run_in_lab(|lab| {
        let [admin, member] = lab.locked_mesh(["admin", "member"], &[])?;
        let former_name = member.status(&[])?["name"].take();
        member.power_off()?;
        eventually("the peer is removed", || admin.weave(&["rmpeer", "--yes", "member"]))?;
        member.power_on()?;
        member.launch(&AgentOptions::secured())?;
        wait_owners(&admin, &["admin", "member"])?;
        member.wait_ready()?;
        ensure!(member.status(&[])?["name"] != former_name, "the removed peer has kept its name");
        wait_members(&admin, &["admin", "member"])?;
        Node::new(&member)?.wait_reaches(&Node::new(&admin)?)
    });
}
