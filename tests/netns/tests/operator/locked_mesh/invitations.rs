//! Invitations end, and members do not.

use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::clock::{set_clock, with_own_clock};
use weave_netns::{AgentOptions, Host, run_in_lab};

use super::{Node, ensure_cannot_join, wait_members, wait_output, wait_owners};

struct Invitation {
    id: String,
    token: String,
}

fn invite(admin: &Host, option: &str) -> Result<Invitation> {
    let printed: Value = serde_json::from_str(&admin.weave(&["invite", "--json", option])?)?;
    let id = printed["id"].as_str().context("no ID")?;
    let token =
        printed["command"].as_str().and_then(|line| line.split(' ').next_back()).context("no token")?;
    Ok(Invitation { id: id.to_owned(), token: token.to_owned() })
}

fn check_default_invitation(admin: &Host) -> Result<()> {
    let tomorrow = || UNIX_EPOCH.elapsed().map(|now| now.as_secs() + 24 * 3600);
    let earliest = tomorrow()?;
    let printed: Value = serde_json::from_str(&admin.weave(&["invite", "--json"])?)?;
    let expires_at = printed["expires_at"].as_u64().context("no time")?;
    ensure!(printed["uses"] == 1 && (earliest..=tomorrow()? + 1).contains(&expires_at), "{printed}");
    Ok(())
}

fn with_typo(token: &str) -> String {
    let (start, end) = token.split_at(token.len() / 2);
    format!("{start}{}{}", if end.starts_with('a') { 'b' } else { 'a' }, &end[1..])
}

#[test]
#[ignore = "needs root: make test"]
fn refused_invitations_say_why() {
    run_in_lab(|lab| {
        let [admin] = lab.locked_mesh(["admin"], &[])?;
        let (one, two, late) = (lab.host("one")?, lab.host("two")?, lab.host("late")?);
        let (brief, cancelled, twice) =
            (invite(&admin, "--for=1s")?, invite(&admin, "--for=7d")?, invite(&admin, "--uses=2")?);
        check_default_invitation(&admin)?;
        admin.weave(&["invite", "--cancel", &cancelled.id])?;

        // The same command at the next boot costs no use.
        one.join(&twice.token, &[])?;
        one.kill_agent()?;
        one.join(&twice.token, &[])?;
        two.join(&twice.token, &[])?;
        let nodes: Vec<Value> = serde_json::from_str(&two.weave(&["nodes", "--json"])?)?;
        let invited = nodes.iter().filter(|node| node["member"]["invitation"] == twice.id.as_str());
        ensure!(invited.count() == 2, "{nodes:?}");

        wait_output(&admin, &["invite", "--list"], "expired")?;
        ensure_cannot_join(&late, &twice.token, "has already been used")?;
        ensure_cannot_join(&late, &brief.token, "has expired")?;
        ensure_cannot_join(&late, &cancelled.token, "was cancelled")?;
        // This invitation leads to an ordinary member. The refused node needs no reset to use it.
        let valid = admin.invite(&[&one.address().to_string()])?;
        ensure_cannot_join(&late, &with_typo(&valid), "mistyped")?;
        late.join(&valid, &[])?;
        late.wait_connected(&[&admin])?;

        admin.weave(&["revoke", "--yes", "--no-wait", "--invitation", &twice.id])?;
        wait_members(&late, &["admin", "late"])?;
        wait_owners(&late, &["admin", "late"])?;
        late.reset()?;
        wait_members(&admin, &["admin"])
    });
}

#[test]
#[ignore = "needs libfaketime: make test-system"]
fn node_with_a_wrong_clock_joins_and_returns_after_years() {
    run_in_lab(|lab| {
        let (admin, member) = (lab.host("admin")?, lab.host("member")?);
        let options = AgentOptions::secured().flag("--locked");
        admin.launch(&AgentOptions { wrapper: with_own_clock(lab, &admin)?, ..options })?;
        admin.wait_ready()?;
        let file = member.folder().join("invitation");
        std::fs::write(&file, admin.invite(&[])?)?;
        let unused = admin.invite(&[])?;

        // By the new node's clock, the invitation has expired long ago.
        let options = AgentOptions::secured().flag(&format!("--token-file={}", file.display()));
        let options = AgentOptions { wrapper: with_own_clock(lab, &member)?, ..options };
        set_clock(&member, "+3650d")?;
        member.launch(&options)?;
        member.wait_ready()?;
        member.power_off()?;

        set_clock(&admin, "+800d")?;
        wait_output(&admin, &["invite", "--list"], "expired")?;
        ensure_cannot_join(&*lab.host("late")?, &unused, "has expired")?;
        set_clock(&member, "-3650d")?;
        member.power_on()?;
        member.relaunch()?;
        member.wait_ready()?;
        Node::new(&member)?.wait_reaches(&Node::new(&admin)?)
    });
}
