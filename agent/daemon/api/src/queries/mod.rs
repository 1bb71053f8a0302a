//! Answers queries: questions that an operator sends to any peer of the mesh, through the agent of their own
//! node.
//!
//! ```text
//!   weave … ──unix socket──> control ──> event_loop ── messages ──> event_loop ──> this module
//! ```
//!
//! [`weave_control_plane`] forwards the messages, repeats lost ones and limits how many queries others have here at
//! a time. This module runs one task per query and cancels it when nobody waits for the answer any more.
//!
//! To add a query:
//!
//! 1. Add a variant to [`Query`], with a doc that says what the answer is. Fields may be added later, with
//!    `#[serde(default)]`. Agents of earlier versions answer with [`FailureCode::Unsupported`].
//! 2. Answer it in [`Responder::answer`] by any value that `serde` can write. Every member can ask, so the
//!    answer must not contain a secret, and the work must be limited. Say in docs/development/security.md
//!    what a member can read or cause. If only the readers of a locked mesh may have the answer, add the
//!    query to [`shows_connections`].
//! 3. Send it by `AgentClient::ask` from a command, or by [`EventLoopHandle::ask`] from the agent.
//! 4. Describe it in docs/development/wire.md.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use serde::Serialize;
use tokio::sync::{mpsc, watch};
use weave_containers::{ContainerUpdates, Identities, confirm_listing};
use weave_control_plane::{QueryId, QueryResult};
use weave_diagnose::check::Checker;
use weave_diagnose::trace::Tracer;
use weave_event_loop::{EventLoopHandle, MembersReceiver, QueryEvent};
use weave_exit_nodes::ExitsHandle;
use weave_flow_collector::{FlowLogHandle, LogAccess, shows_connections};
use weave_links::MeshTrust;
use weave_os::sync::lock;
use weave_os::task::{self, Task};
use weave_os::time::unix_time;
use weave_proto::PeerName;
use weave_proto::local::configuration::Author;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::{NodeStatus, RouteStatus, Status};
use weave_proto::peer::Query;
use weave_proto::peer::query::SignedQuery;
use weave_settings::advice::Deployment;
use weave_settings::logging;
use weave_settings::resolve::Resolved;
use weave_status::answers::list_progress::ListProgress;
use weave_status::answers::policies::FoundContainer;
use weave_status::answers::{health, settings};
use weave_status::applied::AppliedHandle;
use weave_status::{StatusReceiver, complete_status, render, selection};

/// The task that answers queries, with the parts of the agent that know the answers.
#[derive(Clone)]
pub struct Responder {
    pub status: StatusReceiver,
    pub members: MembersReceiver,
    pub settings: watch::Receiver<Resolved>,
    pub applied: AppliedHandle,
    /// Whether the last write to the store has failed.
    pub is_unsaved: watch::Receiver<bool>,
    pub event_loop: EventLoopHandle,
    pub checker: Arc<Checker>,
    pub trust: MeshTrust,
    pub access: LogAccess,
    pub tracer: Tracer,
    pub flow_log: FlowLogHandle,
    pub exits: ExitsHandle,
    pub identities: Identities,
    /// Brings the rules for containers up to date.
    pub policy_updates: ContainerUpdates,
    pub traced: TracedDestination,
}

/// The destination of the last [`Query::Send`] from any peer. Clones share it.
///
/// In a large mesh, the answer to [`Query::Status`] lists only some peers, and that query's released format
/// cannot ask for a certain one. So the answer includes the peer of this address, whose path `weave trace`
/// reads next. Of two concurrent traces, one may show its path's method as unknown.
#[derive(Clone, Default)]
pub struct TracedDestination(Arc<Mutex<Option<IpAddr>>>);

impl TracedDestination {
    fn set(&self, address: IpAddr) {
        *lock(&self.0) = Some(address);
    }

    fn get(&self) -> Option<IpAddr> {
        *lock(&self.0)
    }
}

impl Responder {
    /// Answers queries until the sender of the events is gone.
    pub async fn run(self, mut events: mpsc::UnboundedReceiver<QueryEvent>) {
        let mut running: BTreeMap<(PeerName, QueryId), Task> = BTreeMap::new();
        while let Some(event) = events.recv().await {
            running.retain(|_, task| !task.is_finished());
            match event {
                QueryEvent::Received { from, id, text } => {
                    tracing::debug!(%from, text, "answering a query");
                    let responder = self.clone();
                    let work = async move {
                        let result = responder.respond(from, &text).await;
                        responder.event_loop.answer(from, id, result).await;
                    };
                    running.insert((from, id), task::spawn("query", work));
                }
                // Dropping a task cancels it.
                QueryEvent::Ended { from, id } => drop(running.remove(&(from, id))),
            }
        }
    }

    /// Parses a query and answers it. A signed query is unwrapped first, and its answer is encrypted.
    async fn respond(&self, from: PeerName, text: &str) -> QueryResult {
        let query = parse(text)?;
        let Query::Signed(signed) = query else { return self.answer(from, query, None).await };
        let answer = self.answer(from, parse(&signed.text)?, Some(&signed)).await?;
        self.access.seal(&signed, answer)
    }

    async fn status_excerpt(&self, is_brief: bool) -> Status {
        let status = complete_status(&self.status).await;
        if is_brief {
            return health::brief(&status);
        }
        selection::excerpt(&status, self.traced.get())
    }

    /// Returns how far this node has applied the member list. `None` if it has no list.
    fn list_progress(&self) -> Option<ListProgress> {
        let status = self.status.borrow().clone();
        let list = self.members.borrow().list.clone()?;
        Some(ListProgress {
            admin_key: list.admin_key,
            seen: list.seen.clone(),
            applied: self.applied.state(&list, &status),
            is_unsaved: *self.is_unsaved.borrow(),
        })
    }

    /// Logs who has changed the configuration, if the admin node says so. That node has logged it already.
    fn log_author(&self, from: PeerName, Author { user, message }: &Author) {
        let admin = self.members.borrow().list.as_ref().map(|list| list.admin_node.value);
        if admin == Some(from) && from != self.status.borrow().name {
            // The field cannot be called `message`, which is the text of the entry.
            let comment = message.as_deref().map(render::clean);
            tracing::info!(
                user = render::clean(user),
                comment,
                "the admin node has changed the configuration"
            );
        }
    }

    /// Returns this node's containers that have this name or ID.
    async fn find_containers(&self, container: String) -> Vec<FoundContainer> {
        let status = complete_status(&self.status).await;
        let mut found = Vec::new();
        for allocation in render::allocations(&status, &[container]) {
            let published_ports = Vec::from_iter(self.identities.published_ports_at(allocation.address));
            found.push(FoundContainer { allocation: allocation.clone(), published_ports });
        }
        found
    }

    /// Answers a query. `signed` is its envelope, if it has arrived with a signature.
    async fn answer(&self, from: PeerName, query: Query, signed: Option<&SignedQuery>) -> QueryResult {
        if shows_connections(&query)
            && let Err(denial) = self.access.check(from, signed)
        {
            // A member that may not see connections still gets a part of the status.
            let Query::Status { brief } = query else { return Err(denial) };
            return to_json(&only_paths(self.status_excerpt(brief).await, &denial));
        }

        match query {
            Query::Signed(_) => Err(Failure::new(FailureCode::Invalid, "the query is signed twice")),
            Query::Status { brief } => to_json(&self.status_excerpt(brief).await),
            Query::Log {} => to_json(&logging::recent_lines()),
            Query::Clock {} => to_json(&unix_time()),
            Query::Version {} => to_json(&weave_os::VERSION),
            Query::Settings {} => {
                let list = self.members.borrow().list.clone();
                to_json(&settings::describe(
                    &self.settings.borrow(),
                    list.as_deref(),
                    Deployment::of_this_node(),
                ))
            }
            Query::Rollout { author } => {
                author.inspect(|author| self.log_author(from, author));
                to_json(&self.list_progress())
            }
            Query::Check { peers, only } => {
                // The command asks for the state of the routes next.
                let (report, ()) = tokio::join!(self.checker.check(peers, &only), self.exits.retest());
                to_json(&report?)
            }
            Query::Probe { send_to } => to_json(&self.checker.answer_probe(from, send_to).await?),
            Query::Find { container } => to_json(&self.find_containers(container).await),
            Query::Send(packet) => {
                self.traced.set(self.status.borrow().node.to_ipv4(packet.to));
                to_json(&self.tracer.send(from, packet).await?)
            }
            Query::Watch { source, content } => to_json(&self.tracer.watch(source, content).await?),
            Query::Flows(filter) => to_json(&self.flow_log.flows(filter).await?),
            Query::Holders { addresses } => to_json(&self.flow_log.holders(&addresses)?),
            Query::Handover { address, until_ms } => {
                to_json(&self.flow_log.hand_over(address, until_ms).await?)
            }
            Query::Secrets {} => to_json(&self.trust.list_fingerprint()),
            Query::ClosedBridge { address } => to_json(&is_on_closed_bridge(address).await?),
            Query::ListingInForce(version) => {
                let confirmed = confirm_listing(&self.identities, &self.policy_updates, from, version).await;
                to_json(&confirmed.map_err(weave_event_loop::internal)?)
            }
            Query::Unknown => Err(Failure::new(
                FailureCode::Unsupported,
                format!(
                    "its agent has version {}, which does not know the query: update it",
                    weave_os::VERSION
                ),
            )),
        }
    }
}

async fn is_on_closed_bridge(address: IpAddr) -> Result<bool, Failure> {
    // The lookup waits for the kernel's lock, which another program may hold for long.
    let lookup = tokio::task::spawn_blocking(move || weave_node::net::is_on_closed_bridge(address));
    let result = lookup.await.map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))?;
    result.map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))
}

fn parse(text: &str) -> Result<Query, Failure> {
    serde_json::from_str(text)
        .map_err(|error| Failure::new(FailureCode::Invalid, format!("the query is invalid: {error}")))
}

/// Returns the part of a status that every member may read, and that `weave trace` and `weave policy why` need.
/// Problems and counters name containers and their destinations.
fn only_paths(status: Status, denial: &Failure) -> Status {
    let routes = status.node.routes.into_iter().map(|route| RouteStatus {
        problems: Vec::new(),
        unattached: Vec::new(),
        ..route
    });
    Status {
        node: NodeStatus {
            routes: routes.collect(),
            hidden: status.node.hidden,
            local_only: status.node.local_only,
            ..NodeStatus::default()
        },
        version: status.version,
        started_at: status.started_at,
        router: status.router,
        omitted_peers: status.omitted_peers,
        waiting_for: status.waiting_for,
        warnings: vec![format!("this status has only the paths to other nodes: {denial}")],
        ..Status::starting(status.name, status.nickname, status.uid)
    }
}

fn to_json(answer: &impl Serialize) -> QueryResult {
    serde_json::to_string(answer).map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))
}

#[cfg(test)]
mod tests;
