//! Checks that a command of a locked mesh runs on a node that can perform it. Each error says what to do
//! instead.

use weave_proto::local::members::{LockPreview, MembersAnswer, MembersRequest};
use weave_proto::local::status::{MembershipStatus, Status};
use weave_status::peers::{self, locked_membership, reachable_peers};

use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

const NOT_LOCKED: &str = "this mesh is not locked: every node with the command of `weave token` can join. \
                          `weave lock` locks it";

const MAY_BE_OUTDATED: &str = "this node reaches no other member, so it may be out of date. When they meet, \
                               `weave status` names the changes that are lost";

/// Returns what locking would do. In Kubernetes, fails with `kubernetes_advice`.
pub(super) fn lock_preview(agent: &AgentClient, kubernetes_advice: &str) -> CommandResult<LockPreview> {
    let MembersAnswer::Preview(preview) = agent.members(MembersRequest::Preview {})? else {
        return Err(agent.malformed("it sent no list of peers").into());
    };
    if preview.kubernetes {
        return Err(CommandError::failed(format!(
            "this mesh belongs to a Kubernetes cluster: {kubernetes_advice}"
        )));
    }
    Ok(preview)
}

/// Returns the status of a node that has nothing to do with Kubernetes.
pub(super) fn standalone_status(agent: &AgentClient, kubernetes_advice: &str) -> CommandResult<Status> {
    let status = agent.status()?;
    ensure_standalone(agent, &status, kubernetes_advice)?;
    Ok(status)
}

/// Fails with `kubernetes_advice` if the mesh belongs to a Kubernetes cluster.
pub(crate) fn ensure_standalone(
    agent: &AgentClient,
    status: &Status,
    kubernetes_advice: &str,
) -> CommandResult {
    // A cluster never has a member list. For a mesh without one, the preview says whether it is a cluster.
    if status.membership.is_none() {
        lock_preview(agent, kubernetes_advice)?;
    }
    Ok(())
}

/// Returns the status of a node in a locked mesh.
pub(crate) fn locked_status(agent: &AgentClient, kubernetes_advice: &str) -> CommandResult<Status> {
    let status = standalone_status(agent, kubernetes_advice)?;
    if membership(&status)?.admin.is_none() {
        return Err(CommandError::not_ready("this node has no member list yet: `weave status` says why"));
    }
    if locked_membership(&status).is_none() {
        return Err(CommandError::failed(NOT_LOCKED));
    }
    Ok(status)
}

/// Returns this node's status if it is the admin node of a locked mesh. Prints the [`outdated_list_note`].
pub(crate) fn admin_status(
    agent: &AgentClient,
    kubernetes_advice: &str,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Status> {
    let status = locked_status(agent, kubernetes_advice)?;
    let membership = membership(&status)?;
    if membership.admin != Some(status.name) {
        return Err(CommandError::failed(format!(
            "only the admin node {} can change this mesh: run the command there. If that node is lost, see `weave admin --help`",
            admin_name(&status)
        )));
    }
    terminal.print_notes(outdated_list_note(&status));
    Ok(status)
}

/// Returns a note if no other member can confirm that this node has the newest list.
pub(super) fn outdated_list_note(status: &Status) -> Option<&'static str> {
    let mesh = status.membership.as_ref()?;
    // A list from a backup lacks the members that have joined since.
    let may_have_others = mesh.restored || mesh.members.len() > 1;
    let is_alone = reachable_peers(status).iter().all(|peer| *peer == status.name);
    if may_have_others && is_alone { Some(MAY_BE_OUTDATED) } else { None }
}

/// Returns the member list of a mesh that is locked, or was locked before.
pub(super) fn membership(status: &Status) -> CommandResult<&MembershipStatus> {
    status.membership.as_deref().ok_or_else(|| CommandError::failed(NOT_LOCKED))
}

/// Refuses a mesh that was never locked.
pub(super) fn ensure_member_list(status: &Status) -> CommandResult {
    membership(status)?;
    Ok(())
}

/// Returns the admin node's name for a message, or the word "unknown".
pub(super) fn admin_name(status: &Status) -> String {
    peers::admin_name(status).unwrap_or_else(|| "unknown".to_owned())
}
