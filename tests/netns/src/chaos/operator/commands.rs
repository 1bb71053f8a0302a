//! Types the operator's commands, and passes their claims to the model.

use anyhow::{Context as _, Result, ensure};

use super::fleet::{Fleet, next_site, wait_for};
use super::model::{Claim, Subject, Values};
use super::probes::OPEN_PORT;
use super::schedule::{Command, GUARDED_PORTS, HUB, NODES};
use crate::command::Finished;
use crate::program::Version;

impl Fleet<'_> {
    /// Runs a command. If it is not possible now, runs the one that makes it possible.
    pub(super) fn perform(&mut self, planned: &Command) -> Result<()> {
        let substitute = match *planned {
            Command::Invite { site } => Command::Revoke { site },
            Command::Revoke { site } | Command::Reset { site } => Command::Invite { site },
            Command::GoBack => Command::Apply { port: GUARDED_PORTS[0], padding: 0 },
            Command::Set(_) | Command::Apply { .. } | Command::Backup | Command::Update { .. } => {
                planned.clone()
            }
        };
        let Some(command) = self.choose_site(planned).or_else(|| self.choose_site(&substitute)) else {
            return Ok(());
        };
        let claim = match command {
            Command::Set(ref settings) => self.set(settings)?,
            Command::Apply { port, padding } => self.apply(port, padding)?,
            Command::GoBack => self.go_back()?,
            Command::Invite { site } => self.invite(site)?,
            Command::Revoke { site } => self.revoke(site)?,
            Command::Reset { site } => self.reset(site)?,
            Command::Backup => self.back_up()?,
            Command::Update { node } => self.update(node)?,
        };
        ensure!(claim == Claim::Confirmed || self.fault.is_some(), "{command:?} fails without a fault");
        if matches!(claim, Claim::Refused | Claim::Unknown) {
            self.failed_commands.push(command);
        }
        Ok(())
    }

    /// Repeats the commands that the fault has prevented. They must succeed now.
    pub(super) fn repeat_failed_commands(&mut self) -> Result<()> {
        // An agent notices free space only at its next attempt to write.
        wait_for("the hub can write again", || {
            let problems = self.nodes[HUB].problems()?.concat();
            ensure!(!problems.contains("cannot write to the store"), "{problems}");
            Ok(())
        })?;
        for command in std::mem::take(&mut self.failed_commands) {
            if self.choose_site(&command).as_ref() == Some(&command) {
                self.perform(&command)?;
                self.settle()?;
            }
        }
        Ok(())
    }

    /// Returns the command with a site that fits it. `None` if it is not possible. One site always stays, because a
    /// restored hub learns from it.
    fn choose_site(&self, planned: &Command) -> Option<Command> {
        let may_leave = |site| self.is_member(site) && self.members().len() > 2;
        let is_healthy = |node| self.is_member(node) && self.fault.is_none_or(|fault| fault.node != node);
        Some(match *planned {
            Command::Invite { site } => {
                Command::Invite { site: next_site(site, |site| self.is_stranger(site))? }
            }
            Command::Revoke { .. } if !self.may_revoke() => return None,
            Command::Revoke { site } => Command::Revoke { site: next_site(site, may_leave)? },
            Command::Reset { site } => {
                Command::Reset { site: next_site(site, |site| may_leave(site) && is_healthy(site))? }
            }
            Command::Update { node } => Command::Update { node: next_site(node, is_healthy)? },
            Command::GoBack if self.previous_policies.is_none() => return None,
            Command::Set(_) | Command::Apply { .. } | Command::GoBack | Command::Backup => planned.clone(),
        })
    }

    fn set(&mut self, settings: &[(&'static str, &'static str)]) -> Result<Claim> {
        let assignments = Vec::from_iter(settings.iter().map(|(key, value)| format!("{key}={value}")));
        let mut arguments = vec!["set"];
        arguments.extend(assignments.iter().map(String::as_str));
        let change = settings.iter().map(|(key, value)| (Subject::Setting(key), (*value).to_owned()));
        self.change(&arguments, &change.collect())
    }

    fn apply(&mut self, port: u16, padding: usize) -> Result<Claim> {
        let file = self.lab.scratch().join(format!("{port}.yaml")).display().to_string();
        let policy = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: ports, namespace: lab}}\nspec:\n  \
             podSelector: {{}}\n  ingress: [{{ports: [{{protocol: UDP, port: {OPEN_PORT}}}, {{protocol: UDP, port: {port}}}]}}]\n"
        );
        std::fs::write(&file, policy + &"#".repeat(padding))?;
        self.change_policies(&[&file], port.to_string())
    }

    fn go_back(&mut self) -> Result<Claim> {
        let previous = self.previous_policies.clone().context("the previous policies are unknown")?;
        self.change_policies(&["--previous", "--allow-empty"], previous)
    }

    fn change_policies(&mut self, arguments: &[&str], new: String) -> Result<Claim> {
        let old =
            self.model.certain_value(Subject::Policies).filter(|old| *old != new && !self.is_absent(HUB));
        let arguments = [&["policy", "apply", "--yes"], arguments].concat();
        let claim = self.change(&arguments, &[(Subject::Policies, new)].into())?;
        match claim {
            Claim::Confirmed | Claim::Saved => self.previous_policies = old,
            Claim::Unknown => self.previous_policies = None,
            Claim::Refused => {}
        }
        Ok(claim)
    }

    fn revoke(&mut self, site: usize) -> Result<Claim> {
        let peer = self.nodes[site].peer.clone();
        self.announce(&format!("{} is {peer}", NODES[site]));
        self.change(&["revoke", "--yes", "--no-wait", &peer], &membership(site, "0"))
    }

    /// Invites a site, and starts it. An invitation claims that the site will be admitted, at the latest after the fault.
    fn invite(&mut self, site: usize) -> Result<Claim> {
        let (answer, claim) = self.run(HUB, &["invite"])?;
        if claim == Claim::Confirmed {
            let token = answer.stdout.split_whitespace().find(|word| word.starts_with("weave-invite-"));
            self.announce(&format!("{} joins", NODES[site]));
            let node = &mut self.nodes[site];
            node.reinstall()?;
            node.has_snapshot = false;
            node.launch_with_token(token.context("`weave invite` has printed no token")?)?;
            self.model.handle_claim(&membership(site, "1"), Claim::Saved);
        }
        Ok(claim)
    }

    /// Resets a site. If the answer asks for a revocation, that follows after the fault.
    fn reset(&mut self, site: usize) -> Result<Claim> {
        let host = &self.nodes[site].host;
        let [data, bin, conf] = host.folder_flags();
        let netavark = format!("--netavark-dir={}", host.netavark_dir().display());
        let (answer, _) = self.run(site, &["reset", "--force", &data, &bin, &conf, &netavark])?;
        if answer.output().contains("Nothing was removed") {
            return Ok(Claim::Refused);
        }
        ensure!(!answer.stderr.contains("cannot remove"), "{}", answer.stderr);
        self.nodes[site].container = None;
        self.model.handle_claim(&membership(site, "0"), Claim::Saved);
        if answer.output().contains("weave revoke") {
            self.advised_revocations.push(site);
        }
        Ok(Claim::Confirmed)
    }

    pub(super) fn back_up(&mut self) -> Result<Claim> {
        let file = self.backup_file() + ".new";
        let (_, claim) = self.run(HUB, &["admin", "backup", &file])?;
        if claim == Claim::Confirmed {
            std::fs::rename(file, self.backup_file())?;
            self.nodes.iter_mut().for_each(|node| node.has_snapshot = false);
        }
        Ok(claim)
    }

    fn update(&mut self, position: usize) -> Result<Claim> {
        let version =
            if self.nodes[position].version == Version::Today { Version::Released } else { Version::Today };
        self.announce(&format!("{} gets the version {version:?}", NODES[position]));
        self.nodes[position].install(version)?;
        if position == HUB {
            self.nodes[HUB].install(Version::Today)?;
        }
        Ok(Claim::Confirmed)
    }

    /// Runs a command on the hub that changes the member list.
    fn change(&mut self, arguments: &[&str], change: &Values) -> Result<Claim> {
        let (answer, claim) = self.run(HUB, arguments)?;
        self.model.handle_claim(change, claim);
        if claim == Claim::Confirmed {
            self.check_confirmed(change, &answer.output())?;
        }
        Ok(claim)
    }

    fn run(&self, node: usize, arguments: &[&str]) -> Result<(Finished, Claim)> {
        let (answer, killed) = self.run_with_fault(node, arguments)?;
        let claim = Claim::from_answer(&answer, killed == Some(node));
        let words = Vec::from_iter(arguments.iter().copied().filter(|word| !word.contains("-dir=")));
        self.announce(&format!("{}# weave {}: {claim:?}", NODES[node], words.join(" ")));
        self.nodes[node].log(&answer.output());
        self.nodes[HUB].wait_answers()?;
        Ok((answer, claim))
    }
}

fn membership(site: usize, count: &str) -> Values {
    [(Subject::Members(NODES[site]), count.to_owned())].into()
}
