//! Makes a running agent leave its mesh and stop, before `weave reset` removes its state.

use std::io;
use std::path::Path;
use std::process::Command;

use weave_proto::PeerName;
use weave_proto::local::control::Request;
use weave_proto::local::status::Status;
use weave_proto::peer::members::Denial;
use weave_settings::DEFAULT_RUN_DIR;
use weave_status::peers::{host_names, locked_membership};

use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult};
use crate::stop;
use crate::terminal::Terminal;

#[derive(Clone, Copy)]
pub(super) enum MeshKind {
    /// An admin node keeps a list of the members.
    Locked,
    /// Every node with the mesh secret can join.
    Unlocked,
}

/// What became of a running agent's addresses and membership.
pub(super) struct Departure {
    pub(super) text: String,
    /// Whether the admin node is connected, but has not confirmed that this node has left.
    pub(super) is_unconfirmed: bool,
}

/// Makes the running agent leave the mesh and stop. `None` if it has sent no status, and was only stopped.
pub(super) fn end_agent(
    agent: &AgentClient,
    mesh: MeshKind,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Option<Departure>> {
    let departure = match agent.status() {
        Ok(status) => Some(leave_mesh(agent, &status, mesh)),
        Err(error) => {
            terminal.print_notes([format!("the agent cannot hand its addresses over: {error}")]);
            None
        }
    };

    // The unit would restart its agent. An agent with another directory is not that of the unit.
    if run_dir == Path::new(DEFAULT_RUN_DIR) {
        let stopped = stop_unit();
        if let Err(error) = stopped {
            terminal.print_notes([format!("cannot stop the systemd unit weave: {error}")]);
        }
    }

    match stop::shut_down_and_wait(agent) {
        Ok(()) | Err(CommandError::Client(ClientError::NotRunning { .. })) => Ok(departure),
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

/// Stops the unit `weave`, if the node has systemd and the unit is active.
fn stop_unit() -> io::Result<()> {
    let systemctl = |verb: &str| Command::new("systemctl").args([verb, "weave"]).output();
    let is_active = match systemctl("is-active") {
        Ok(output) => output.status.success(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(error),
    };
    if !is_active {
        return Ok(());
    }

    let output = systemctl("stop")?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(())
}

/// Lets the agent hand its addresses to another peer.
fn leave_mesh(agent: &AgentClient, status: &Status, mesh: MeshKind) -> Departure {
    let name = status.name;
    // A revoked node gets no new list, so only the refusal of its peers shows the revocation. On the wire, all
    // denials have one code, and released agents tell them apart only by their texts.
    if status.waiting_for.iter().any(|reason| reason.contains(&Denial::Revoked.to_string())) {
        let text = format!("This peer was {name}; it is revoked, so it has no addresses to hand over.");
        return Departure { text, is_unconfirmed: false };
    }

    let left = agent.execute(&Request::Leave {});
    let admin = locked_membership(status).and_then(|membership| membership.admin);
    let is_unconfirmed =
        left.is_err() && admin.is_some_and(|admin| admin != name) && !misses_admin_node(status);
    let text = match left {
        Ok(done) if misses_admin_node(status) => format!(
            "This peer was {name}; {}. The admin node is not connected, and still lists this node: run `weave revoke {name}` there.",
            done.message
        ),
        Ok(done) => format!("This peer was {name}; {}.", done.message),
        Err(ClientError::Refused(_)) if is_alone(status) => {
            format!("This peer was {name}; it knows no other peer, so no addresses were handed over.")
        }
        Err(error) => format!("{error}\n{}", removal_advice(name, mesh)),
    };
    Departure { text, is_unconfirmed }
}

/// Returns whether this node knows no other peer or member, present or absent.
fn is_alone(status: &Status) -> bool {
    let mut members = status.membership.iter().flat_map(|membership| &membership.members);
    status.router.absent_peers.is_empty()
        && host_names(status).keys().all(|&peer| peer == status.name)
        && members.all(|member| member.name == status.name)
}

/// Returns whether the mesh is locked, and this node does not reach its admin node.
fn misses_admin_node(status: &Status) -> bool {
    let admin = locked_membership(status).and_then(|membership| membership.admin);
    admin.is_some_and(|admin| !status.router.peers.iter().any(|peer| peer.name == admin && peer.reachable))
}

/// Says how to free the addresses of a peer that has not handed them over.
pub(super) fn removal_advice(name: PeerName, mesh: MeshKind) -> String {
    match mesh {
        MeshKind::Locked => format!(
            "This peer was {name}; if the mesh still has it as a member, free its addresses with \
             `weave revoke {name}` on the admin node."
        ),
        MeshKind::Unlocked => format!(
            "This peer was {name}; the other peers still count its addresses as taken: \
             run `weave rmpeer {name}` on one of them, or in Kubernetes `kubectl weave rmpeer {name}`."
        ),
    }
}
