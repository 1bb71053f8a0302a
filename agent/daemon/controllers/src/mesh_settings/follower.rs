//! Makes this node follow the settings and policies in the member list.
//!
//! [`ListFollower`] passes new policies to the engine. For new settings it restarts the agent, once it has
//! checked that the next one can start. New containers wait until both are done.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::task::block_in_place;
use tokio::time::sleep;
use weave_dataplane::driver::TunnelError;
use weave_event_loop::MembersReceiver;
use weave_members::MembersView;
use weave_os::random::random_bytes;
use weave_proto::PeerName;
use weave_proto::peer::members::MemberList;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::resolve::Resolved;
use weave_settings::shared::SharedSettings;
use weave_settings::sources::{Invocation, MeshValues};
use weave_state_files::data_dir::DataFile;
use weave_status::applied::{Applied, AppliedHandle};

use super::published::PublishedSettings;
use super::restart::{self, Restart};
use super::start::StartSettings;
use weave_containers::ContainerUpdates;
use weave_exit_nodes::RouteFeed;
use weave_host_policies::{Interim, Joined, MeshPolicies};

/// The shortest delay of a restart. The agent passes the list on meanwhile, and finishes the attachments that
/// have begun.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(300);
/// Agents restart at random times, so that most links stay. The period has this length for each member, up to
/// [`MAX_SPREAD_MEMBERS`].
const SPREAD_PER_MEMBER: Duration = Duration::from_millis(100);
const MAX_SPREAD_MEMBERS: usize = 100;
/// The period is divided into one slot per value of a random byte.
const SPREAD_SLOTS: u32 = 256;
/// The time until a list is tried again that the node could not apply or save.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Checks whether an agent could start now, and changes nothing. Returns the values of the mesh that it would
/// find in the store.
pub type StartCheck = fn(Invocation) -> Result<Option<MeshValues>>;

/// The task that applies each new member list.
pub struct ListFollower {
    pub me: PeerName,
    pub start: StartSettings,
    pub published: PublishedSettings,
    pub check: StartCheck,
    /// Why the node has no encrypted tunnels.
    pub tunnel_error: Option<Arc<TunnelError>>,
    pub members: MembersReceiver,
    pub policies: MeshPolicies,
    pub routes: RouteFeed,
    /// `None` if the policy engine does not run.
    pub policy_updates: Option<ContainerUpdates>,
    /// Exists while the mesh is locked. It shows the next start that a list is missing.
    pub lock_mark: DataFile,
    pub applied: AppliedHandle,
    pub notes: Notes,
}

/// The result of applying a member list.
enum Progress {
    Applied,
    /// The same list must be applied again.
    Retry,
    /// The settings of the list need a restart, and it is this agent's turn.
    Restart(Restart),
}

/// What the settings of a member list mean for the running agent.
enum SettingsStep {
    /// The agent runs with these values already.
    Publish,
    Restart,
    Keep(KeepReason),
}

/// Why the agent keeps its settings, although the list has others.
#[derive(Debug, thiserror::Error)]
enum KeepReason {
    /// The error of the previous run, which had the new values.
    #[error("the agent has failed with the new values: {0}")]
    HasFailed(String),
    #[error("the agent keeps its settings, because it could not start again: {0:#}")]
    CannotStart(anyhow::Error),
}

impl ListFollower {
    /// Holds new containers at once if the mesh is locked. Returns the work, which ends when the agent must
    /// restart.
    pub fn start(self) -> impl Future<Output = Result<Restart>> {
        if self.start.resolved.settings.is_locked {
            self.applied.hold(Some("the agent waits for the settings of its mesh"));
        }
        self.run()
    }

    async fn run(mut self) -> Result<Restart> {
        loop {
            let view = self.members.borrow_and_update().clone();
            let is_marked = view.list.as_ref().is_none_or(|list| self.update_lock_mark(list.locked.value));
            let progress = match &view.list {
                Some(list) => self.follow(list, &view).await?,
                None => Progress::Applied,
            };
            let is_applied = match progress {
                Progress::Applied => true,
                Progress::Retry => false,
                Progress::Restart(restart) => return Ok(restart),
            };

            if !self.published.is_saved() {
                let current = self.published.current();
                block_in_place(|| self.published.publish(&current, &self.notes));
            }

            if is_applied && is_marked && self.published.is_saved() && self.policies.is_saved() {
                self.members.changed().await?;
            } else {
                tokio::select! {
                    changed = self.members.changed() => changed?,
                    () = sleep(RETRY_INTERVAL) => {}
                }
            }
        }
    }

    /// Creates or removes the mark of a locked mesh. Returns false if that must be retried.
    fn update_lock_mark(&self, is_locked: bool) -> bool {
        let mark = &self.lock_mark;
        if mark.exists() == is_locked {
            return true;
        }
        let updated = block_in_place(|| if is_locked { mark.write("") } else { mark.remove() });
        if let Err(error) = &updated {
            tracing::debug!(%error, "cannot update the file that marks the mesh as locked");
        }
        // The status shows a failed write. A mark that stays does no harm next to a list.
        updated.is_ok() || !is_locked
    }

    /// Applies a list, and publishes the result.
    async fn follow(&mut self, list: &MemberList, view: &MembersView) -> Result<Progress> {
        self.routes.follow_list(list);
        let mesh = MeshValues::from_list(list, self.me);
        let wanted = self.start.with_mesh(mesh.clone())?;
        self.start.forget_outdated_failure(&mesh.values);

        let kept = match self.settings_step(&mesh, &wanted) {
            SettingsStep::Restart => return Ok(Progress::Restart(self.wait_for_turn(list).await?)),
            SettingsStep::Keep(reason) => Some(reason),
            SettingsStep::Publish => {
                block_in_place(|| self.published.publish(&wanted, &self.notes));
                self.start.sources.saved = self.published.kept().clone();
                self.start.running = mesh.values;
                None
            }
        };
        let is_restart_blocked = matches!(kept, Some(KeepReason::CannotStart(_)));
        // The check may have failed only because the store has a newer list by now.
        if is_restart_blocked && self.members.has_changed()? {
            return Ok(Progress::Retry);
        }

        let errors = self.settings_errors(&wanted, kept);
        let progress = self.follow_policies(list, view, wanted.settings.has_mesh_policies, errors).await;
        Ok(if is_restart_blocked { Progress::Retry } else { progress })
    }

    /// Decides how the agent gets the `wanted` settings. Changes nothing.
    fn settings_step(&self, mesh: &MeshValues, wanted: &Resolved) -> SettingsStep {
        if let Some(failure) = self.start.failure() {
            return SettingsStep::Keep(KeepReason::HasFailed(failure.error.clone()));
        }
        if !self.start.resolved.needs_restart_for(wanted) {
            return SettingsStep::Publish;
        }
        match block_in_place(|| self.check_restart(mesh)) {
            Ok(()) => SettingsStep::Restart,
            Err(error) => SettingsStep::Keep(KeepReason::CannotStart(error)),
        }
    }

    /// Returns the ways in which this node departs from the `wanted` settings, for the operator.
    fn settings_errors(&self, wanted: &Resolved, kept: Option<KeepReason>) -> Vec<String> {
        let mut errors = wanted.refusals.clone();
        if let Some(reason) = kept {
            errors.push(reason.to_string());
        }
        if SharedSettings::parse(&self.start.running).encrypts()
            && let Some(error) = &self.tunnel_error
        {
            errors.push(format!("encrypt=true: {error}"));
        }
        errors
    }

    /// Fails unless the next agent would start, and would have these values.
    fn check_restart(&self, mesh: &MeshValues) -> Result<()> {
        let mut next = self.start.sources.own.clone();
        // An agent that restarts in place does not use the join token again.
        next.settings.identity.join = None;
        let stored = (self.check)(next)?;
        ensure!(stored.as_ref() == Some(mesh), "the new settings are not saved: is the disk full?");
        Ok(())
    }

    /// Waits for this agent's turn to restart. A random delay keeps the members from restarting together.
    async fn wait_for_turn(&self, list: &MemberList) -> Result<Restart> {
        let restart = Restart { last_good: self.start.running.clone(), failure: None };
        self.applied.hold(Some(restart::REASON));
        let members = u32::try_from(list.members.len().min(MAX_SPREAD_MEMBERS))?;
        let slot = u32::from(u8::from_ne_bytes(random_bytes()));
        sleep(MIN_RESTART_DELAY + SPREAD_PER_MEMBER * members * slot / SPREAD_SLOTS).await;
        Ok(restart)
    }

    /// Passes the policies to the engine, and publishes the result with the `errors` of the settings. Returns
    /// [`Progress::Retry`] if they have not arrived, or the engine has not confirmed them.
    async fn follow_policies(
        &mut self,
        list: &MemberList,
        view: &MembersView,
        has_policies: bool,
        mut errors: Vec<String>,
    ) -> Progress {
        if has_policies && view.policies.is_none() {
            self.await_policies(list);
            return Progress::Retry;
        }
        let bundle = if has_policies { view.policies.clone() } else { None };
        if let Err(error) = block_in_place(|| self.policies.set(bundle)) {
            errors.push(error.to_string());
        }

        self.applied.hold(self.hold_reason(list, view, has_policies));
        self.update_warnings(&errors);

        let mut progress = Progress::Applied;
        if has_policies && let Some(updates) = &self.policy_updates {
            // The engine has its own warnings, so its error is only in the published result.
            let updated = updates.update().await;
            if let Err(error) = updated {
                errors.push(error.to_string());
                progress = Progress::Retry;
            }
        }
        let result = if errors.is_empty() { Applied::Yes } else { Applied::Failed(errors.join("; ")) };
        self.applied.publish(list, result);
        progress
    }

    /// Returns why new containers must wait, although the list is applied.
    fn hold_reason(&self, list: &MemberList, view: &MembersView, has_policies: bool) -> Option<&'static str> {
        if has_policies && (self.policy_updates.is_none() || self.policies.is_missing()) {
            Some("the agent cannot enforce the policies of the mesh")
        } else if view.is_comparing && list.locked.value {
            Some("the agent asks its peers for the settings of the mesh")
        } else {
            None
        }
    }

    /// Holds new containers for a while, and then lets them start if the node has earlier policies.
    fn await_policies(&mut self, list: &MemberList) {
        const WAITING: &str = "the agent waits for a peer that has the new policies of the mesh";
        const REMEDY: &str = "start the admin node, or repeat `weave policy apply`";
        let joined = match list.member(self.me) {
            Some(own) if own.stamp < list.policies.stamp => Joined::BeforeChange,
            Some(_) | None => Joined::AfterChange,
        };
        if self.policy_updates.is_none() {
            return self.applied.hold(Some(WAITING));
        }
        let interim = self.policies.handle_missing_bundle(joined);
        if interim == Interim::HoldContainers {
            return self.applied.hold(Some(&format!("{WAITING}: if that lasts, {REMEDY}")));
        }
        let warning = format!("{WAITING}, and enforces the earlier ones: {REMEDY}");
        self.notes.set(ProblemKind::UnappliedSettings, Some(warning));
        self.applied.publish(list, Applied::Pending(WAITING.to_owned()));
        self.applied.hold(None);
    }

    fn update_warnings(&self, errors: &[String]) {
        if errors.is_empty() {
            return self.notes.set(ProblemKind::UnappliedSettings, None);
        }

        let warning = format!(
            "this node cannot follow the settings of the mesh: {}; remove the cause and restart the agent, or use `weave set` \
             on the admin node",
            errors.join("; ")
        );
        self.notes.set(ProblemKind::UnappliedSettings, Some(warning));
    }
}
