//! Follows the member list: reports its problems, keeps its files up to date, and ends an agent whose attempt
//! to join is refused.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use tokio::sync::Mutex;
use weave_control_plane::ControlPlane;
use weave_event_loop::{EventLoopHandle, MembersReceiver};
use weave_members::MembersView;
use weave_proto::local::status::{ConnectionState, Status};
use weave_proto::peer::members::{Member, MemberList};
use weave_proto::peer::{Refusal, RefusalCode};
use weave_proto::text::abridged;
use weave_reporting::holds::{Hold, Holds};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_status::StatusReceiver;
use weave_status::membership::{label, settings_naming};
use weave_status::render::clean_lines;

use super::admin_key::{self, AdminKeyFile};

/// Time from the first refusal to the end of the agent. Another member may have a newer list, and admit the
/// node.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two checks while there is a problem, which can end without a change of the list.
const PROBLEM_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two checks of the admin key's file.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The most peers that a warning names.
const MAX_NAMED: usize = 5;

const WAITING: &str = "waiting for the admin node to admit this node";
/// Why a restored admin node is not ready. No member can end that wait: each may be as outdated as the backup,
/// or revoked since.
const RESTORED: &str =
    "this node is restored from a backup, so joins and new containers wait for `weave admin accept`";
const NOT_LOCKED: &str =
    "the mesh is not locked, because --locked (or WEAVE_LOCKED) only applies to a new mesh: run `weave lock`";

/// The task that follows the member list.
pub struct MembershipMonitor {
    pub event_loop: EventLoopHandle,
    pub members: MembersReceiver,
    pub status: StatusReceiver,
    pub holds: Holds,
    pub notes: Notes,
    pub key_file: Arc<Mutex<AdminKeyFile>>,
    /// Whether the agent has the option `--locked`.
    pub expects_lock: bool,
    /// See [`MembershipPlan::must_join`](super::MembershipPlan::must_join).
    pub must_join: bool,
}

/// What the member list makes this node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Admin,
    Member,
}

impl MembershipMonitor {
    /// Runs until the agent ends. Returns an error if the mesh refuses a node that has started in order to
    /// join it.
    pub async fn run(mut self) -> Result<()> {
        let mut last_role = Role::Member;
        let mut join_deadline = None;
        let mut is_key_in_place = true;
        loop {
            let file = self.key_file.lock().await;
            let view = self.members.borrow_and_update().clone();
            if let Some(list) = &view.list {
                let role = self.role_in(list);
                if last_role == Role::Admin && role == Role::Member {
                    self.delete_key(&file).await;
                }
                last_role = role;

                is_key_in_place = self.check_key(&file, &view, list, role).await;
                self.report_problems(&view, list, role).await;
            }
            drop(file);

            self.report_ignored_lock(&view);
            self.check_admission(&view, &mut join_deadline)?;

            let has_problem = view.is_restored || view.refusal.is_some() || !is_key_in_place;
            tokio::select! {
                Ok(()) = self.members.changed() => {}
                () = tokio::time::sleep(if has_problem { PROBLEM_INTERVAL } else { IDLE_INTERVAL }) => {}
            }
        }
    }

    fn role_in(&self, list: &MemberList) -> Role {
        if list.admin_node.value == self.status.borrow().name { Role::Admin } else { Role::Member }
    }

    /// Warns if the agent has `--locked`, but its mesh is not.
    fn report_ignored_lock(&self, view: &MembersView) {
        let is_ignored = self.expects_lock && view.admin_key.is_none();
        let warning = if is_ignored { Some(NOT_LOCKED.to_owned()) } else { None };
        self.notes.set(ProblemKind::NotLocked, warning);
    }

    /// Reports and returns whether the admin key is on the right node, and passes a key that has returned to the control plane.
    async fn check_key(
        &self,
        file: &AdminKeyFile,
        view: &MembersView,
        list: &MemberList,
        role: Role,
    ) -> bool {
        let problem = key_problem(file, list, role);
        let is_in_place = problem.is_none();
        let control_plane_lacks_key = role == Role::Admin && !view.is_admin;
        if control_plane_lacks_key && is_in_place {
            // The operator may have put the file back. If a step fails, the control plane still lacks the key, and
            // the next check tries again.
            if let Err(error) = self.pass_key_to_control_plane(file).await {
                tracing::debug!(%error, "cannot pass the admin key to the control plane");
            }
        }
        self.notes.set(ProblemKind::AdminKey, problem);
        is_in_place
    }

    async fn pass_key_to_control_plane(&self, file: &AdminKeyFile) -> Result<()> {
        let signer = file.read()?.map(admin_key::signer);
        self.event_loop.change(|control_plane, now| control_plane.set_admin_signer(signer, now)).await?;
        Ok(())
    }

    /// Raises or clears the problems that follow from the list.
    async fn report_problems(&self, view: &MembersView, list: &MemberList, role: Role) {
        self.notes.set(ProblemKind::LostChanges, loss_problem(view));

        let progress = if view.is_restored { Some(self.restore_progress(list).await) } else { None };
        self.notes.set(ProblemKind::RestoredAdmin, progress);

        self.notes.set(ProblemKind::OtherAdminKey, trust_problem(view, list));

        let revoked = if role == Role::Admin { revoked_in_settings(view) } else { None };
        self.notes.set(ProblemKind::SettingReferences, revoked);
    }

    /// Says which members have returned to a restored admin node.
    async fn restore_progress(&self, list: &MemberList) -> String {
        let reachable = match self.event_loop.read(ControlPlane::reachable_names).await {
            Ok(reachable) => reachable,
            Err(error) => return format!("{RESTORED} (cannot list the members that are back: {error})"),
        };
        let own_name = self.status.borrow().name;
        let others = list.members.iter().filter(|member| member.name != own_name);
        let (back, missing): (Vec<_>, Vec<_>) = others.partition(|member| reachable.contains(&member.name));
        let back = nicknames(&back);
        let missing = nicknames(&missing);
        format!(
            "{RESTORED}: run it once a member is back that was online until the loss, because only that one knows all revocations \
             and policies (back: {back}; missing: {missing}); members need the lost node's address and ports, and the present mesh secret"
        )
    }

    /// Shows why no peer accepts this node. Returns an error for a final refusal after the `join_deadline`.
    ///
    /// The first such refusal sets the deadline, and nothing extends it. Otherwise links that come up for a
    /// moment could keep a node running that never joins. Once the node has joined, no refusal is final.
    fn check_admission(&self, view: &MembersView, join_deadline: &mut Option<Instant>) -> Result<()> {
        let status = self.status.borrow().clone();
        let refusal = effective_refusal(view, &status);
        self.report_admission(view, refusal);

        if let Some(refusal) = refusal
            && self.ends_join(refusal, view, &status)
        {
            let now = Instant::now();
            let deadline = *join_deadline.get_or_insert(now + REFUSAL_TIMEOUT);
            if now >= deadline {
                bail!("{}", clean_lines(&refusal.text));
            }
        }
        Ok(())
    }

    /// Returns whether a refusal is final, because the node has started only in order to join, and never has.
    fn ends_join(&self, refusal: &Refusal, view: &MembersView, status: &Status) -> bool {
        let has_ring = status.ipam.as_ref().is_some_and(|ipam| ipam.universe.is_some());
        // A mesh without an admin key has no list. There, the ring of address ranges shows that a node is in.
        let has_joined = view.list.is_some() || (view.admin_key.is_none() && has_ring);
        self.must_join && !has_joined && refusal.code == RefusalCode::NotMember
    }

    /// Holds new containers while the node is refused, or waits for its admission.
    fn report_admission(&self, view: &MembersView, refusal: Option<&Refusal>) {
        if let Some(refusal) = refusal {
            return self.holds.set(Hold::Admission, Some(clean_lines(&refusal.text)));
        }

        let is_waiting = view.list.is_none() && view.admin_key.is_some();
        let reason = if is_waiting { Some(WAITING.to_owned()) } else { None };
        if is_waiting && self.holds.reason(Hold::Admission) != reason {
            tracing::info!("{WAITING}");
        }
        self.holds.set_quietly(Hold::Admission, reason);
    }

    /// Deletes the key after another node has become the admin node. With it, this node could undo its own
    /// revocation.
    async fn delete_key(&self, file: &AdminKeyFile) {
        // The control plane forgets the key even if the disk cannot be written. `key_problem` then reports the file.
        if let Err(error) =
            self.event_loop.change(|control_plane, now| control_plane.set_admin_signer(None, now)).await
        {
            tracing::debug!(%error, "the control plane has not confirmed that it has dropped the admin key");
        }
        match file.remove() {
            Ok(()) => tracing::info!("another node is the admin node now; deleted this node's admin key"),
            Err(error) => tracing::warn!(%error, "cannot delete this node's admin key"),
        }
    }
}

/// Returns why no peer accepts this node. A node with a link is admitted, and the line on failed connections
/// names the peers that disagree.
fn effective_refusal<'a>(view: &'a MembersView, status: &Status) -> Option<&'a Refusal> {
    let has_link = status.router.connections.iter().any(|link| link.state == ConnectionState::Established);
    if has_link { None } else { view.refusal.as_ref() }
}

fn nicknames(members: &[&Member]) -> String {
    if members.is_empty() {
        return "none".to_owned();
    }
    abridged(members.iter().map(|member| &member.nickname), MAX_NAMED)
}

/// Returns a warning if the admin node lacks the admin key, or another node has it.
fn key_problem(file: &AdminKeyFile, list: &MemberList, role: Role) -> Option<String> {
    if !list.locked.value {
        return None;
    }
    if list.is_revoked(list.admin_node.value) {
        return Some(format!(
            "the revoked node {} has used the admin key, and controls the mesh: follow \"The key is lost or stolen\" in \
             docs/tasks/locked-mesh.md",
            label(list, list.admin_node.value)
        ));
    }

    match role {
        Role::Admin => missing_key_problem(file, list),
        Role::Member => second_key_problem(file, list),
    }
}

/// Returns a warning if a node that is not the admin node has the admin key.
fn second_key_problem(file: &AdminKeyFile, list: &MemberList) -> Option<String> {
    let key = match file.read() {
        Ok(key) => key?,
        // A file that this node cannot read gives it no control.
        Err(error) => {
            tracing::debug!(%error, "ignoring an unreadable admin key on a member");
            return None;
        }
    };
    if key.key() != list.admin_key {
        return None;
    }
    let path = file.path().display();
    Some(format!(
        "two nodes can control the mesh: {} is the admin node, but this node also has the admin key; move {path} off this \
         node, or run `weave admin take-over {path}`",
        label(list, list.admin_node.value)
    ))
}

/// Returns a warning if the admin node's file does not have the admin key.
fn missing_key_problem(file: &AdminKeyFile, list: &MemberList) -> Option<String> {
    let path = file.path().display();
    let reason = match file.read() {
        Ok(Some(key)) if key.key() == list.admin_key => return None,
        Ok(Some(_)) => format!("{path} has another key"),
        Ok(None) => format!("{path} is missing"),
        Err(error) => error.to_string(),
    };
    Some(format!(
        "this is the admin node, but it lacks the admin key, which joins and changes need ({reason}): run \
         `weave admin take-over` with a backup, or else `weave admin new-key`"
    ))
}

/// Returns a warning while a change of the admin key has not reached all nodes.
fn trust_problem(view: &MembersView, list: &MemberList) -> Option<String> {
    let problem = if view.admin_key != Some(list.admin_key) {
        "no peer has sent a member list with the admin key that this node trusts".to_owned()
    } else if view.other_admin.is_empty() {
        return None;
    } else {
        let peers = abridged(view.other_admin.iter().map(|&peer| label(list, peer)), MAX_NAMED);
        format!("some peers trust another admin key, so changes do not reach all nodes ({peers})")
    };
    Some(format!(
        "{problem}: `weave admin` on the admin node shows the right key; run `weave admin trust` with it on each node that differs"
    ))
}

/// Returns a warning if a setting gives a task to a revoked node.
fn revoked_in_settings(view: &MembersView) -> Option<String> {
    let mesh = weave_status::membership::status(view)?;
    mesh.revoked.iter().find_map(|peer| {
        let setting = settings_naming(&mesh, peer.name).next()?;
        Some(format!(
            "the setting {setting} names the revoked node {}: change it with `weave set`",
            peer.nickname
        ))
    })
}

fn loss_problem(view: &MembersView) -> Option<String> {
    if view.losses.is_empty() {
        return None;
    }
    Some(format!(
        "an outdated admin node has undone changes ({}): repeat the commands that you want on the admin node, or run \
             `weave admin accept` on this node",
        view.losses.join(", ")
    ))
}
