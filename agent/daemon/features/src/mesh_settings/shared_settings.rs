//! Makes this node follow the settings and policies in the member list.
//!
//! [`SharedStart::apply`] gives a start the stored settings. Then [`ListFollower`] passes new policies to the engine, and restarts
//! the agent for new settings. New containers wait until both are done.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};
use weave_base::notes::{Notes, ProblemKind};
use weave_base::random::random_bytes;
use weave_event_loop::MembersReceiver;
use weave_members::{Lists, MembersView};
use weave_peer::Secrets;
use weave_proto::peer::members::{MemberList, PolicyBundle};
use weave_settings::Settings;
use weave_settings::shared::{PROTECTIONS, Values};
use weave_status::applied::{Applied, AppliedHandle};
use weave_store::Loaded;

use super::restart::{FailedStart, Fallback, Restart};
use crate::identity::ContainerUpdates;
use crate::policy_dir::MeshPolicies;

/// The shortest delay of a restart. The agent passes the list on meanwhile, and finishes the attachments that have begun.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(300);
/// Agents restart at random times, so that most links stay. The period has this length for each member, up to the next limit.
const SPREAD_PER_MEMBER: Duration = Duration::from_millis(100);
const MAX_SPREAD_MEMBERS: usize = 100;
/// The time until policies are offered again that the engine has not confirmed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The settings of this start, before and after the shared ones were applied.
pub struct SharedStart {
    own: Settings,
    running: Settings,
    failure: Option<FailedStart>,
    /// What to do if the agent fails with these settings.
    pub fallback: Option<Fallback>,
    /// The last policies that have arrived, if the mesh's policies apply. The list may name newer ones.
    pub policies: Option<Arc<PolicyBundle>>,
    /// Why the node has no encrypted tunnels.
    pub tunnel_error: Option<String>,
}

impl SharedStart {
    /// Applies the stored settings, or those of a new locked mesh if the node `founds` one.
    pub fn apply(settings: &mut Settings, loaded: &Loaded, founds: bool) -> Self {
        let own = settings.clone();
        let mut start = Self {
            running: own.clone(),
            own,
            failure: None,
            fallback: None,
            policies: None,
            tunnel_error: None,
        };
        if settings.option_against_lock().is_some() {
            return start;
        }
        if let Some(list) =
            Lists::new(Arc::new(loaded.identity.clone()), loaded.members.lists.clone()).current()
        {
            *settings = start.begin_with(list, Restart::of_this_run());
            start.policies = loaded.members.policies.clone().filter(|_| settings.shared.has_policies);
            warn_of_replaced_options(&start.own, settings);
        } else if founds {
            settings.shared.is_locked = true;
            settings.share(&settings.founding_values());
            settings.shared.for_lock = settings.shared.values.clone();
        } else if settings.identity.join.as_ref().is_some_and(|token| token.invitation.is_some()) {
            // An invitation lacks this option. Most locked meshes have it, so assuming it saves a restart.
            settings.shared.is_locked = true;
            settings.share(&[("no-gateway".to_owned(), "true".to_owned())].into());
        }
        start.running = settings.clone();
        start
    }

    fn begin_with(&mut self, list: &MemberList, restart: Option<Restart>) -> Settings {
        let tried = options_of(list);
        let Restart { last_good, failure } = restart.unwrap_or_else(|| {
            let mut last_good = tried.clone();
            last_good.retain(|key, _| PROTECTIONS.iter().any(|(protection, _)| protection == key));
            Restart { last_good, failure: None }
        });
        self.failure = failure.filter(|failure| failure.values == tried);
        let (safe, wanted) = (self.settings_for(list, &last_good).0, self.settings_for(list, &tried).0);
        if self.failure.is_some() {
            return safe;
        }
        let has_alternative = safe.running_values() != wanted.running_values();
        self.fallback = has_alternative.then_some(Fallback { tried, last_good });
        wanted
    }

    /// Returns the settings of this node with these values, and why some are left out.
    fn settings_for(&self, list: &MemberList, values: &Values) -> (Settings, Vec<String>) {
        let mut settings = self.own.clone();
        let has_own_choice = settings.policies.policy_dir.is_some() || settings.policies.no_policies;
        settings.shared.is_locked = list.locked.value;
        settings.shared.has_policies =
            list.policies.value.is_some() && (list.locked.value || !has_own_choice);
        let refusals = settings.share(values);
        (settings, refusals)
    }

    /// Returns what the running agent must do for a list.
    fn plan(&mut self, list: &MemberList) -> ListPlan {
        let values = options_of(list);
        let (wanted, mut errors) = self.settings_for(list, &values);
        self.failure.take_if(|failure| failure.values != values);
        let failure = self.failure.as_ref();
        errors.extend(failure.map(|it| format!("the agent has failed with the new values: {}", it.error)));
        if wanted.shared.values.get("encrypt").is_some_and(|value| value == "true") {
            errors.extend(self.tunnel_error.iter().map(|error| format!("encrypt=true: {error}")));
        }
        let has_new_values = failure.is_none() && wanted.running_values() != self.running.running_values();
        let lacks_engine = wanted.has_container_policies() && !self.running.has_container_policies();
        let mut needs_restart = has_new_values || lacks_engine;
        // A running agent outlasts the loss of this file, but a new one would not start.
        if needs_restart
            && let Some(Err(error)) = self.own.identity.secret_file.as_deref().map(Secrets::from_file)
        {
            errors.push(format!("the agent could not start again: {error}"));
            needs_restart = false;
        }
        ListPlan { needs_restart, has_policies: wanted.shared.has_policies, errors }
    }
}

fn warn_of_replaced_options(own: &Settings, running: &Settings) {
    for ((key, given), shared) in own.running_values().iter().zip(running.running_values().values()) {
        if given != shared && own.explicit.contains(key) {
            tracing::warn!(
                "--{key}={given} has no effect, because the mesh has {key}={shared}: `weave set` changes that"
            );
        }
    }
}

/// Returns the values that need a restart.
fn options_of(list: &MemberList) -> Values {
    let mut values = list.settings.value.clone();
    values.remove("flow-readers");
    values
}

struct ListPlan {
    needs_restart: bool,
    has_policies: bool,
    errors: Vec<String>,
}

/// The task that applies each new member list.
pub struct ListFollower {
    pub start: SharedStart,
    pub members: MembersReceiver,
    pub policies: MeshPolicies,
    /// `None` if the policy engine does not run.
    pub engine: Option<ContainerUpdates>,
    pub applied: AppliedHandle,
    pub notes: Notes,
}

impl ListFollower {
    /// Holds new containers at once if the mesh is locked. Returns the work, which ends with the error [`Restart`].
    pub fn start(self) -> impl Future<Output = Result<()>> {
        if self.start.running.shared.is_locked {
            self.applied.hold(Some("the agent waits for the settings of its mesh"));
        }
        self.run()
    }

    async fn run(mut self) -> Result<()> {
        loop {
            let view = self.members.borrow_and_update().clone();
            let is_settled = match &view.list {
                Some(list) => self.follow(list, &view).await?,
                None => true,
            };
            if is_settled {
                self.members.changed().await?;
            } else if let Ok(changed) = timeout(RETRY_INTERVAL, self.members.changed()).await {
                changed?;
            }
        }
    }

    /// Applies a list, and publishes the result. Returns false if that must be repeated.
    async fn follow(&mut self, list: &MemberList, view: &MembersView) -> Result<bool> {
        let ListPlan { needs_restart, has_policies, mut errors } = self.start.plan(list);
        if needs_restart {
            let restart = Restart { last_good: self.start.running.shared.values.clone(), failure: None };
            self.applied.hold(Some(&restart.to_string()));
            let members = u32::try_from(list.members.len().min(MAX_SPREAD_MEMBERS))?;
            let share = u32::from(u8::from_ne_bytes(random_bytes()));
            sleep(MIN_RESTART_DELAY + SPREAD_PER_MEMBER * members * share / 256).await;
            bail!(restart);
        }
        if has_policies && view.policies.is_none() {
            self.applied.hold(Some("the agent waits for a peer that has the new policies of the mesh"));
            return Ok(true);
        }
        let bundle = view.policies.clone().filter(|_| has_policies);
        errors.extend(block_in_place(|| self.policies.set(bundle)).err());
        self.applied.hold(if has_policies && (self.engine.is_none() || self.policies.is_missing()) {
            Some("the agent cannot enforce the policies of the mesh")
        } else {
            (view.is_comparing && list.locked.value)
                .then_some("the agent asks its peers for the settings of the mesh")
        });
        self.update_warnings(&errors, has_policies);

        // The engine has its own warnings.
        let engine_error = match &self.engine {
            Some(engine) if has_policies => engine.update().await.err(),
            Some(_) | None => None,
        };
        errors.extend(engine_error.clone());
        let result = if errors.is_empty() { Applied::Yes } else { Applied::Failed(errors.join("; ")) };
        self.applied.publish(list, result);
        Ok(engine_error.is_none())
    }

    fn update_warnings(&self, errors: &[String], has_policies: bool) {
        let unapplied = (!errors.is_empty()).then(|| {
            format!(
                "this node cannot follow the settings of the mesh: {}; remove the cause and restart the agent, or use `weave set` \
                 on the admin node",
                errors.join("; ")
            )
        });
        self.notes.set(ProblemKind::UnappliedSettings, unapplied);
        let folder = self.start.own.policies.policy_dir.as_ref().filter(|_| has_policies).map(|folder| {
            format!(
                "the folder {} has no effect, because the mesh has the policies of `weave policy apply`: remove --policy-dir (or \
                 WEAVE_POLICY_DIR)",
                folder.display()
            )
        });
        self.notes.set(ProblemKind::UnusedPolicyDir, folder);
    }
}
