//! Takes an edit through the preview, the commit and the rollout.

use std::time::Duration;

use weave_proto::local::configuration::{Author, Configuration, Edit, Transition};
use weave_proto::local::control::FailureCode;
use weave_proto::local::members::MembersRequest;
use weave_proto::local::status::Status;
use weave_proto::peer::members::PolicyBundle;
use weave_proto::routes::Route;

use super::preview::{Preview, Removals};
use crate::change_args::{ChangeArgs, ReviewArgs};
use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult, Exit};
use crate::members::{Details, Goal, Outcome, Wait, wait};
use crate::terminal::Terminal;

/// How long a command waits for the nodes. The agents of a large mesh spread their restarts over ten seconds.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(45);

pub(super) const IN_KUBERNETES: &str = "keep the values of the Helm chart and the manifests of the policies in git, and use `helm` and `kubectl apply`";

/// What a command replaces.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// The settings or the route that the operator has typed. The command does not ask.
    Values,
    Policies(&'a ReviewArgs),
    Everything(&'a ReviewArgs),
}

impl Scope<'_> {
    const fn review(&self) -> Option<&ReviewArgs> {
        match self {
            Self::Values => None,
            Self::Policies(review) | Self::Everything(review) => Some(review),
        }
    }
}

/// The mesh as a command has found it.
pub(crate) struct Mesh<'a> {
    pub agent: &'a AgentClient,
    pub status: Status,
    pub configuration: Configuration,
}

/// An edit that is saved, or that a dry run has previewed.
pub(crate) struct Submitted<'a> {
    mesh: &'a Mesh<'a>,
    pub transition: Transition,
    outcome: Outcome,
    is_dry_run: bool,
    /// `None` unless the edit has changed something.
    author: Option<Author>,
}

impl<'a> Mesh<'a> {
    /// Requests the configuration of a locked mesh. `status` is that of this node.
    pub(crate) fn read(agent: &'a AgentClient, status: Status) -> CommandResult<Self> {
        Ok(Self { agent, status, configuration: agent.configuration()? })
    }

    /// Returns an edit of this configuration that names nothing yet.
    pub(crate) fn edit(&self) -> Edit {
        Edit { base: self.configuration.clone(), ..Edit::default() }
    }

    /// Returns the files of this configuration's policies.
    pub(super) fn applied_policies(&self) -> CommandResult<PolicyBundle> {
        let bundle = self.agent.policy_bundle(MembersRequest::ShowPolicies {})?;
        if self.agent.configuration()?.policies != self.configuration.policies {
            return Err(CommandError::failed(
                "nothing was changed, because another command has just changed the policies: repeat this one",
            ));
        }
        if bundle.is_none() && self.configuration.policies.is_some() {
            return Err(CommandError::not_ready(
                "the policies of the mesh have not reached this node: start a node that has them, or repeat \
                 `weave policy apply`",
            ));
        }
        Ok(bundle.unwrap_or_default())
    }

    /// Checks and previews an edit. Unless this is a dry run, asks the operator and commits it.
    pub(crate) fn submit(
        &self,
        edit: Edit,
        args: &ChangeArgs,
        scope: Scope<'_>,
        terminal: &mut Terminal<'_>,
    ) -> CommandResult<Submitted<'_>> {
        let transition = self.check(&edit)?;
        // The commit must find the state of the preview.
        let edit = Edit { base: transition.before.clone(), ..edit };
        let is_change = transition.before != transition.after;
        let review = scope.review();

        let mut preview = Preview::new(self.agent, &self.status, &transition, terminal)?;
        if is_change && (args.dry_run || review.is_some()) {
            // `weave policy apply` is released with the rule that only its effects make a removal an opening.
            let removals =
                if matches!(scope, Scope::Policies(_)) { Removals::ByEffect } else { Removals::Open };
            preview.show(edit.bundle(), removals, review.and_then(|review| review.since), terminal)?;
        }
        let checked = match review {
            Some(review) if review.fail_on_opening => preview.refuse_openings(),
            Some(_) | None => Ok(()),
        };

        let author = Author { user: login_name(), message: args.message.clone() };
        let outcome = if args.dry_run {
            let error =
                if is_change { checked.and_then(|()| judge_dry_run(&preview, scope)).err() } else { None };
            let details = Details::DryRun { findings: preview.findings, would_change: is_change };
            let mut outcome = Outcome::unchanged().with_details(details);
            outcome.error = error;
            outcome
        } else {
            checked?;
            match scope {
                Scope::Policies(review) if is_change => {
                    terminal.confirm("Replace the policies of all nodes?", review.yes)?;
                }
                Scope::Everything(review) if is_change => terminal.confirm("Change the mesh?", review.yes)?,
                Scope::Values | Scope::Policies(_) | Scope::Everything(_) => {}
            }
            // A value that the operator repeats is signed again, so that it wins against a member list that this
            // node lacks. A directory is applied routinely, and must then leave the list alone.
            if is_change || !matches!(scope, Scope::Everything(_)) {
                self.agent.configure(&MembersRequest::Configure { edit, author: author.clone() })?;
            }
            Outcome::changed_if(is_change).with_details(Details::Findings(preview.findings))
        };
        Ok(Submitted {
            mesh: self,
            transition,
            outcome,
            is_dry_run: args.dry_run,
            author: is_change.then_some(author),
        })
    }

    /// Lets the agent check an edit. Settings that contradict each other are a mistake in the command's input.
    fn check(&self, edit: &Edit) -> CommandResult<Transition> {
        match self.agent.try_edit(edit.clone()) {
            Err(ClientError::Refused(failure))
                if failure.code == FailureCode::Invalid && !edit.settings.is_empty() =>
            {
                Err(CommandError::usage(failure.message))
            }
            result => Ok(result?),
        }
    }
}

impl Submitted<'_> {
    /// Returns the routes before and after the edit.
    pub(crate) fn routes(&self) -> (Vec<Route>, Vec<Route>) {
        (self.transition.before.routes.clone(), self.transition.after.routes.clone())
    }

    /// Waits until the nodes have applied the edit, unless this is a dry run. Returns the command's outcome.
    pub(crate) fn finish(self, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
        if self.is_dry_run {
            return Ok(self.outcome);
        }
        let Mesh { agent, status, .. } = self.mesh;
        let applied = Wait { goal: Goal::Applied, limit: ROLLOUT_TIMEOUT, author: self.author };
        Ok(self.outcome.with_rollout(wait(agent, status, applied, terminal)?))
    }
}

/// Returns the end of a dry run that has found a difference.
fn judge_dry_run(preview: &Preview<'_>, scope: Scope<'_>) -> CommandResult {
    match (preview.judge_policies(), scope) {
        // The exit status of `weave policy apply` says whether the policies are safe.
        (verdict, Scope::Policies(_)) => verdict,
        (Err(error), _) if error.exit() == Exit::Failed || preview.lacks_flows() => Err(error),
        // The preview has shown the doubts, which are common for an application that does not run yet.
        (Ok(()) | Err(_), _) => Err(CommandError::Printed(Exit::WouldChange)),
    }
}

/// Returns the name of the operator, also behind sudo.
fn login_name() -> String {
    let mut names = ["SUDO_USER", "LOGNAME", "USER"].into_iter().filter_map(std::env::var_os);
    match names.find(|name| !name.is_empty()) {
        Some(name) => name.to_string_lossy().into_owned(),
        None => format!("uid {}", rustix::process::getuid().as_raw()),
    }
}
