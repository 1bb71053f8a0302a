//! A change is whole or is not made, and the admin node returns from a backup.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_netns::disk::Disk;
use weave_netns::program::Version::Released;
use weave_netns::proxy::{Proxy, TCP_PORT};
use weave_netns::site::{Nat, Site};
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

use super::{Node, ensure_lasted, wait_members, wait_no_problems, wait_output, wait_owners};

/// Writes a policy that closes a namespace, and returns its path. `padding` is the length of a comment.
fn policy(host: &Host, namespace: &str, padding: usize) -> Result<String> {
    let file = host.folder().join("policy.yaml");
    let manifest = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "closed", "namespace": namespace}, "spec": {"podSelector": {}},
    });
    fs::write(&file, format!("# {}\n{manifest}", "x".repeat(padding)))?;
    Ok(file.display().to_string())
}

fn run_json(host: &Host, line: &str) -> Result<Value> {
    Ok(host.weave(&Vec::from_iter(line.split(' ').chain(["--json"])))?.parse()?)
}

fn back_up(admin: &Host) -> Result<String> {
    let file = admin.folder().join("backup").display().to_string();
    admin.weave(&["admin", "backup", &file]).map(|_| file)
}

/// Makes an edited backup valid. Its third line has the hash FNV-1a of the second.
fn with_new_checksum(backup: &str) -> String {
    let lines = Vec::from_iter(backup.lines());
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = lines[1].bytes().fold(0xcbf2_9ce4_8422_2325, step);
    format!("{}\n{}\nchecksum-{hash:016x}\n", lines[0], lines[1])
}

fn restore(host: &Host, backup: &str) -> Result<String> {
    host.weave(&["admin", "restore", backup, &format!("--data-dir={}", host.data_dir().display())])
}

#[test]
#[ignore = "needs root: make test"]
fn changes_are_logged_can_be_repeated_and_undone() {
    run_in_lab(|lab| {
        let [admin, member] = lab.locked_mesh(["admin", "member"], &[])?;
        let twice = |line: &str, logged: &str| {
            let first = run_json(&admin, line)?;
            let second = run_json(&admin, line)?;
            ensure!(first["changed"] == true && second["changed"] == false, "{line}: {first} {second}");
            ensure!(admin.log().contains(logged), "the log lacks {logged}");
            Ok(first)
        };
        twice("set flow-readers=all", "key=flow-readers new=all")?;
        let set = twice("set flow-readers=admin", "new=admin old=all")?;
        ensure!(set["changes"] == json!([{"key": "flow-readers", "old": "all", "new": "admin"}]), "{set}");
        for namespace in ["shop", "blog"] {
            twice(&format!("policy apply --yes {}", policy(&admin, namespace, 0)?), "key=policies")?;
        }
        for namespace in ["shop", "blog"] {
            admin.weave(&["policy", "apply", "--previous", "--yes"])?;
            ensure!(member.weave(&["policy", "show"])?.contains(namespace), "{namespace} has not returned");
        }
        let invitation = run_json(&admin, "invite")?;
        twice(&format!("invite --cancel {}", invitation["id"].as_str().unwrap_or_default()), "Cancelled")?;
        twice("revoke --yes --no-wait member", "revoked a node")?;
        twice("unlock --yes", "key=locked new=false old=true")?;
        twice("lock --yes", "key=locked new=true old=false")?;
        member.stop_agent()?;
        let folders = member.folder_flags().join(" ");
        let reset = format!("reset {folders} --netavark-dir={}", member.netavark_dir().display());
        for is_first in [true, false] {
            let outcome = run_json(&member, &reset)?;
            ensure!(outcome["changed"] == is_first, "{outcome}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn command_on_a_full_disk_changes_nothing() {
    run_in_lab(|lab| {
        let admin = lab.host("admin")?;
        let member = lab.host("member")?;
        let disks = [Disk::mount(admin.data_dir())?, Disk::mount(member.data_dir())?];
        admin.found_locked(&[])?;
        member.join(&admin.invite(&[])?, &[])?;
        let before = admin.status(&[])?["membership"].take();
        // The store has some free pages, but not so many.
        let apply = ["policy", "apply", "--yes", &policy(&admin, "shop", 300_000)?];
        disks[0].fill();
        admin.ensure_fails(&["admin", "new-key", "--yes"], "nothing was changed")?;
        admin.ensure_fails(&apply, "nothing was changed")?;
        disks[0].free()?;
        admin.wait_ready()?;
        admin.kill_agent()?;
        admin.resume()?;
        ensure!(admin.status(&[])?["membership"] == before, "the admin node has the change");
        member.ensure_fails(&["policy", "show"], "has no policies")?;

        admin.wait_connected(&[&member])?;
        disks[1].fill();
        admin.ensure_fails(&apply, "member: failed")?;
        disks[1].free()?;
        eventually("the member saves the change", || admin.weave(&apply)).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn files_are_saved_when_a_full_disk_has_room_again() {
    run_in_lab(|lab| {
        let admin = lab.host("admin")?;
        let disk = Disk::mount(admin.data_dir())?;
        admin.found_locked(&[])?;
        admin.weave(&["policy", "apply", "--yes", &policy(&admin, "shop", 0)?])?;
        admin.stop_agent()?;
        let files = ["policy-dir.json", "expected-options.json"];
        for name in files {
            fs::remove_file(admin.data_dir().join(name))?;
        }
        disk.fill();
        admin.relaunch()?;
        for name in files {
            wait_output(&admin, &["status"], name)?;
        }
        disk.free()?;
        wait_no_problems(&admin)?;
        ensure!(files.iter().all(|name| admin.data_dir().join(name).exists()), "a file is still missing");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn neither_a_revoked_node_nor_an_older_store_decides_a_restore() {
    run_in_lab(|lab| {
        let [admin, stolen] = lab.locked_mesh(["admin", "stolen"], &[])?;
        let old_backup = admin.folder().join("old").display().to_string();
        admin.weave(&["admin", "backup", &old_backup])?;
        stolen.stop_agent()?;
        admin.weave(&["revoke", "--yes", "--no-wait", "stolen"])?;
        let new_backup = back_up(&admin)?;
        admin.power_off()?;

        let new = lab.host("new")?;
        restore(&new, &old_backup)?;
        new.launch(&AgentOptions::secured())?;
        wait_output(&new, &["status"], "back: none; missing: stolen")?;
        stolen.launch(&AgentOptions::secured().flag(&new.address().to_string()))?;
        wait_output(&new, &["status"], "back: stolen; missing: none")?;
        new.ensure_fails(&["prime", "--timeout=2"], "no addresses yet")?;
        let refusal = restore(&new, &new_backup).map_err(|error| format!("{error:#}"));
        ensure!(refusal.as_ref().is_err_and(|text| text.contains("an older member list")), "{refusal:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn restored_node_changes_only_what_the_operator_names() {
    run_in_lab(|lab| {
        let [admin, member] = lab.locked_mesh(["admin", "member"], &["--encrypt=false"])?;
        let backup = back_up(&admin)?;
        ensure!(restore(&member, &backup).is_err(), "the backup has replaced a member");
        admin.weave(&["set", "encrypt=true"])?;
        admin.weave(&["policy", "apply", "--yes", &policy(&admin, "blog", 0)?])?;
        member.stop_agent()?;
        admin.power_off()?;

        let new = lab.host("new")?;
        new.found_locked(&[])?;
        restore(&new, &backup)?;
        ensure!(restore(&new, &backup)?.contains("Nothing has changed"));
        let other = format!("{backup}.other");
        let changed = fs::read_to_string(&backup)?.replacen(r#""secret":""#, r#""secret":"0"#, 1);
        for (content, reason) in [(with_new_checksum(&changed), "another mesh secret"), (changed, "damaged")]
        {
            fs::write(&other, content)?;
            let refusal = restore(&new, &other).map_err(|error| format!("{error:#}"));
            ensure!(refusal.as_ref().is_err_and(|text| text.contains(reason)), "{refusal:?}");
        }
        let set = new.try_weave(&["set", "flow-readers=all"])?;
        ensure!(set.success() && set.output().contains("may be out of date"), "{set:?}");
        for command in ["invite", "status", "check"] {
            new.ensure_fails(&[command], "weave admin accept")?;
        }
        new.ensure_fails(&["prime", "--timeout=0"], "no addresses yet")?;
        new.weave(&["policy", "apply", "--yes", &policy(&new, "shop", 0)?])?;
        member.launch(&AgentOptions::secured().flag(&new.address().to_string()))?;

        wait_output(&new, &["status"], "were replaced")?;
        wait_output(&member, &["policy", "show"], "shop")?;
        // Advice that names the lost machine could make the operator revoke its replacement.
        wait_output(&member, &["status"], "its admin node is new")?;
        wait_output(&member, &["invite"], "the admin node new")?;
        wait_output(&member, &["token"], "the admin node new")?;
        let values = run_json(&member, "set")?;
        ensure!(values["encrypt"] == "true" && values["flow-readers"] == "all", "{values}");
        eventually("the loss is accepted", || new.weave(&["admin", "accept"]))?;
        wait_no_problems(&new)
    });
}

#[test]
#[ignore = "needs the last release: make test-system STAGE=long"]
fn long_first_backup_brings_back_the_hub_and_its_sites() {
    run_in_lab(|lab| {
        let hub = lab.host("hub")?;
        let plant = lab.host("plant")?;
        let stolen = lab.host("stolen")?;
        let proxy = Proxy::start(lab)?;
        Proxy::confine(lab, &plant)?;
        let shop = Site::new(lab, "shop", Nat::Dropping)?;
        plant.install(Released, Released)?;
        let tcp_port = format!("--tcp-port={TCP_PORT}");
        hub.found_locked(&[&tcp_port, "--ipalloc-range=10.40.0.0/16"])?;
        let backup = back_up(&hub)?;
        plant.join(&hub.invite(&[])?, &[&format!("--https-proxy={}", proxy.url())])?;
        shop.node.join(&hub.invite(&[])?, &[])?;
        stolen.join(&hub.invite(&[])?, &[])?;
        let sites = [Node::new(&plant)?, Node::new(&shop.node)?];
        hub.weave(&["revoke", "--yes", "stolen"])?;
        stolen.power_off()?;
        hub.weave(&["set", "multicast=true"])?;

        hub.power_off()?;
        hub.wipe()?;
        hub.power_on()?;
        hub.found_locked(&[&tcp_port])?;
        restore(&hub, &backup)?;

        wait_members(&hub, &["hub", "plant", "shop"])?;
        eventually("the restore is accepted", || hub.weave(&["admin", "accept"]))?;
        wait_owners(&hub, &["hub", "plant", "shop"])?;
        wait_no_problems(&hub)?;
        let restored = Node::new(&hub)?;
        sites.iter().try_for_each(|site| site.wait_reaches(&restored))?;
        sites[0].wait_reaches(&sites[1])?;
        ensure!(run_json(&hub, "set")?["multicast"] == "true");
        let later = lab.host("later")?;
        later.join(&hub.invite(&[])?, &[])?;
        Node::new(&later)?.wait_reaches(&sites[1])
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_restored_clone_does_not_displace_the_original() {
    run_in_lab(|lab| {
        let [admin, member] = lab.locked_mesh(["admin", "member"], &[])?;
        let nodes = [Node::new(&admin)?, Node::new(&member)?];
        let connection = nodes[1].connect(&nodes[0])?;
        let clone = lab.host("clone")?;
        restore(&clone, &back_up(&admin)?)?;
        clone.launch(&AgentOptions::secured())?;
        clone.wait_not_ready("identity")?;
        admin.weave(&["set", "flow-readers=all"])?;
        ensure!(run_json(&member, "set")?["flow-readers"] == "all");
        ensure_lasted(connection)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_earlier_policies_stand_in_for_those_that_never_arrive() {
    run_in_lab(|lab| {
        let [admin, member] = lab.locked_mesh(["admin", "member"], &[])?;
        admin.weave(&["policy", "apply", "--yes", &policy(&admin, "blog", 0)?])?;
        let apply = ["policy", "apply", "--yes", &policy(&admin, "shop", 900_000)?];
        // The list fits into the quota, and the policies do not.
        let quota = "chain out { type filter hook output priority 0; quota over 200 kbytes drop; }";
        admin.ns()?.nft(&format!("table inet slow {{\n{quota}\n}}"))?;
        admin.try_weave(&apply)?;
        admin.power_off()?;
        wait_output(&member, &["status"], "enforces the earlier ones")?;
        Node::new(&member)?;

        admin.power_on()?;
        admin.resume()?;
        wait_output(&member, &["policy", "show"], "shop")?;
        wait_no_problems(&member)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn backup_in_place_of_the_key_works_without_a_restart() {
    run_in_lab(|lab| {
        let [admin] = lab.locked_mesh(["admin"], &[])?;
        let backup = back_up(&admin)?;
        let key = admin.data_dir().join("admin-key");
        admin.stop_agent()?;
        fs::remove_file(&key)?;
        admin.resume()?;
        admin.ensure_fails(&["invite"], "lacks the admin key")?;
        fs::copy(backup, key)?;
        eventually("the node invites", || admin.invite(&[])).map(drop)
    });
}
