//! The files of a locked mesh: a lost or misplaced one is reported, and never opens the mesh.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

fn wait_status(host: &Host, text: &str) -> Result<()> {
    eventually("the status has the text", || {
        let status = host.try_weave(&["status"])?.output();
        ensure!(status.contains(text), "{text:?} is not in {status}");
        Ok(())
    })
}

fn ensure_start_fails(host: &Host, options: &AgentOptions, reason: &str) -> Result<()> {
    host.launch(options)?;
    let (status, log) = host.wait_ended()?;
    ensure!(status.code() == Some(1) && log.contains(reason), "{status}: {log}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn reset_and_doctor_notice_that_the_agent_has_another_data_directory() {
    run_in_lab(|lab| {
        let [first, _second] = lab.locked_mesh(["first", "second"], &[])?;
        let [_, bin, conf] = first.folder_flags();
        let other = format!("--data-dir={}", first.folder().join("other").display());
        let agents_dir = first.data_dir().display().to_string();

        first
            .ensure_fails(&["reset", "--force", &other, &bin, &conf, &first.netavark_flag()], &agents_dir)?;
        wait_status(&first, "No problems")?;

        let findings = first.try_weave(&["doctor", &other, &bin, &conf])?.output();
        ensure!(findings.contains(&format!("state in {agents_dir}\n")), "{findings}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn admin_key_is_on_one_node_and_in_no_report() {
    run_in_lab(|lab| {
        let [first, second] = lab.locked_mesh(["first", "second"], &[])?;
        let (file, backup) = (first.data_dir().join("admin-key"), first.folder().join("backup"));
        let key = fs::read_to_string(&file)?;
        let refusal = first.reset().err().context("the reset has deleted the admin key")?;
        ensure!(format!("{refusal:#}").contains("--delete-admin-key"), "{refusal:#}");

        first.stop_agent()?;
        fs::rename(&file, &backup)?;
        first.resume()?;
        wait_status(&first, "lacks the admin key")?;
        first.ensure_fails(&["invite"], "take-over")?;
        let take_over = ["admin", "take-over", &backup.display().to_string()];
        first.weave(&take_over)?;
        wait_status(&first, "No problems")?;

        second.weave(&take_over)?;
        eventually("the former admin node deletes its key", || {
            ensure!(!file.exists(), "the file exists");
            Ok(())
        })?;
        fs::copy(&backup, &file)?;
        second.invite(&[])?;
        wait_status(&first, "two nodes can control the mesh")?;

        let digits = key.trim().rsplit('-').next().context("the file is empty")?;
        let shown = second.weave(&["report", "--bundle", "-"])? + &first.log() + &second.log();
        ensure!(shown.contains("admin_key") && !shown.contains(digits) && !shown.contains("weave-invite-"));

        second.weave(&["admin", "new-key", "--yes"])?;
        wait_status(&first, "some peers trust another admin key")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn member_never_starts_without_its_list() {
    run_in_lab(|lab| {
        let [admin, member] = lab.locked_mesh(["admin", "member"], &[])?;
        admin.weave(&["revoke", "--yes", "--no-wait", "member"])?;
        wait_status(&member, "Ready: no, the other side refused: this node was revoked")?;
        member.stop_agent()?;
        let options = AgentOptions { peers: vec![admin.address().to_string()], ..AgentOptions::secured() };
        fs::remove_file(member.data_dir().join("weave.redb"))?;
        ensure_start_fails(&member, &options, "has no member list")?;
        member.join(&admin.invite(&[])?, &[])
    });
}
