//! Makes a running agent leave its mesh and stop, before `weave reset` removes its state.

use std::path::Path;
use std::process::Command;

use weave_proto::PeerName;
use weave_proto::local::control::Request;
use weave_proto::local::status::Status;
use weave_proto::peer::members::Denial;
use weave_settings::DEFAULT_RUN_DIR;
use weave_status::peers::locked_membership;

use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult};
use crate::stop;

/// What became of a running agent's addresses and membership.
pub(super) struct Departure {
    pub(super) text: String,
    /// Whether the admin node is connected, and may still list this node.
    pub(super) is_late: bool,
}

/// Makes the agent leave the mesh and stop, if `force` is set. Returns what became of its addresses if an
/// agent was running.
pub(super) fn end_agent(
    agent: &AgentClient,
    force: bool,
    is_locked: bool,
    run_dir: &Path,
) -> CommandResult<Option<Departure>> {
    if !agent.is_running() {
        return Ok(None);
    }
    if !force {
        return Err(CommandError::failed(
            "the agent is running: use --force, so that it hands its addresses to another peer and stops",
        ));
    }

    let departure = agent.status().ok().map(|status| leave_mesh(agent, &status, is_locked));
    if run_dir == Path::new(DEFAULT_RUN_DIR) && systemctl("is-active") {
        // The next step reports an agent that still runs.
        systemctl("stop");
    }

    match stop::end(agent) {
        Ok(()) | Err(CommandError::Client(ClientError::NotRunning(_))) => Ok(departure),
        // An agent that runs again would restore what the reset removes, and lose its store.
        Err(error) => {
            let message = format!(
                "{error}. The reset is half done: the agent was asked to leave its mesh, but devices and files remain. Stop its \
                 service, and repeat the command\n{}",
                departure.map(|departure| departure.text).unwrap_or_default()
            );
            Err(CommandError::Message(error.exit(), message))
        }
    }
}

/// Runs a command for the unit `weave`. Returns whether it has succeeded.
fn systemctl(verb: &str) -> bool {
    Command::new("systemctl").args([verb, "weave"]).output().is_ok_and(|output| output.status.success())
}

/// Lets the agent hand its addresses to another peer.
fn leave_mesh(agent: &AgentClient, status: &Status, is_locked: bool) -> Departure {
    let name = status.name;
    // A revoked node gets no new list, so only the refusal of its peers shows the revocation. On the wire, all
    // denials have one code, and released agents tell them apart only by their texts.
    if status.waiting_for.iter().any(|reason| reason.contains(&Denial::Revoked.to_string())) {
        let text = format!("This peer was {name}; it is revoked, so it has no addresses to hand over.");
        return Departure { text, is_late: false };
    }

    let left = agent.execute(&Request::Leave {});
    let admin = locked_membership(status).and_then(|membership| membership.admin);
    let is_late = left.is_err() && admin.is_some_and(|admin| admin != name) && !misses_admin_node(status);
    let text = match left {
        Ok(done) if misses_admin_node(status) => format!(
            "This peer was {name}; {}. The admin node is not connected, and still lists this node: run `weave revoke {name}` there.",
            done.message
        ),
        Ok(done) => format!("This peer was {name}; {}.", done.message),
        Err(error) => format!("{error}\n{}", removal_advice(name, is_locked)),
    };
    Departure { text, is_late }
}

/// Returns whether the mesh is locked, and this node does not reach its admin node.
fn misses_admin_node(status: &Status) -> bool {
    let admin = locked_membership(status).and_then(|membership| membership.admin);
    admin.is_some_and(|admin| !status.router.peers.iter().any(|peer| peer.name == admin && peer.reachable))
}

/// Says how to free the addresses of a peer that has not handed them over.
pub(super) fn removal_advice(name: PeerName, is_locked: bool) -> String {
    if is_locked {
        return format!(
            "This peer was {name}; if the mesh still has it as a member, free its addresses with `weave revoke {name}` on the \
             admin node."
        );
    }
    format!(
        "This peer was {name}; the other peers still count its addresses as taken: run `weave rmpeer {name}` on one of them, \
         or in Kubernetes `kubectl weave rmpeer {name}`."
    )
}
