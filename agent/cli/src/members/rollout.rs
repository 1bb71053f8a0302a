//! Waits until a change of the member list has reached the nodes.

mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::local::configuration::Author;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::peer::members::ListVersion;
use weave_status::answers::list_progress::ListProgress;
use weave_status::applied::Applied;
use weave_status::peers::{member_names, reachable_peers, unique_labels};

use self::progress::{NodeProgress, NodeState};
use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

pub(crate) use self::progress::{Goal, Rollout};

/// How long a list may take to reach all connected nodes.
pub(super) const GOSSIP_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, a node that has never answered and is unreachable is no longer awaited. All restarts are
/// over by then.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between two rounds of queries. An agent accepts about six per second from one peer.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Seconds for one node's answer. A lost query is repeated after one second.
const QUERY_TIMEOUT: u32 = 2;
/// The number of nodes that are asked at the same time. The answers are short.
const PARALLEL_QUERIES: u32 = 500;

/// Asks the members until they have caught up with this node's list, or `limit` is over.
///
/// A change can restart agents, also this one. So the function waits for all nodes that were reachable
/// `before` the change.
pub(crate) fn wait_for_nodes(
    agent: &AgentClient,
    before: &Status,
    goal: Goal,
    limit: Duration,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Rollout> {
    wait(agent, before, Wait { goal, limit, author: None }, terminal)
}

/// What a command waits for.
pub(crate) struct Wait {
    pub goal: Goal,
    pub limit: Duration,
    /// Who has changed the configuration. Each node learns that with the first query that it answers.
    pub author: Option<Author>,
}

/// Like [`wait_for_nodes`].
pub(crate) fn wait(
    agent: &AgentClient,
    before: &Status,
    wait: Wait,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Rollout> {
    let Wait { goal, limit, author } = wait;
    let start = Instant::now();
    let deadline = start + limit;
    let (status, version) = wait_for_own_list(agent, deadline)?;
    let online = &reachable_peers(before) | &reachable_peers(&status);
    let names = unique_labels(member_names(&status));
    let waiting: BTreeSet<_> = names.keys().copied().filter(|peer| online.contains(peer)).collect();
    let mut tracker = Tracker::new(goal, version, start, waiting);

    loop {
        tracker.poll(agent, before, author.as_ref()).inspect_err(|_| terminal.clear_progress())?;
        if tracker.waiting.is_empty() || Instant::now() >= deadline {
            break;
        }
        terminal.progress(&format!("waiting for {} of {} nodes", tracker.waiting.len(), names.len()));
        sleep(POLL_INTERVAL);
    }
    terminal.clear_progress();
    Ok(tracker.finish(names))
}

/// Follows the members' answers while a command waits for them.
struct Tracker {
    goal: Goal,
    /// The list that all nodes must get.
    version: ListVersion,
    start: Instant,
    /// The nodes that are asked again.
    waiting: BTreeSet<PeerName>,
    /// The nodes that have never answered.
    silent: BTreeSet<PeerName>,
    /// The last state of each node. One without a state counts as offline.
    states: BTreeMap<PeerName, NodeState>,
}

impl Tracker {
    fn new(goal: Goal, version: ListVersion, start: Instant, waiting: BTreeSet<PeerName>) -> Self {
        Self { goal, version, start, silent: waiting.clone(), waiting, states: BTreeMap::new() }
    }

    /// Asks the awaited nodes once, and updates their states. `before` is the status before the change.
    fn poll(&mut self, agent: &AgentClient, before: &Status, author: Option<&Author>) -> CommandResult {
        let (first, again) =
            self.waiting.iter().partition(|peer| author.is_some() && self.silent.contains(peer));
        let mut answers = ask(agent, first, author)?;
        answers.extend(ask(agent, again, None)?);
        self.silent.retain(|peer| !answers.contains_key(peer));

        let has_overdue_nodes = !self.silent.is_empty() && self.start.elapsed() >= SILENCE_TIMEOUT;
        if has_overdue_nodes && let Some(now) = unless_restarting(agent.status())? {
            self.give_up_unreachable(before, &now);
        }
        self.handle_answers(answers);
        Ok(())
    }

    /// Stops waiting for silent nodes that are unreachable `now`. A node that had just lost its power still
    /// counted as connected `before` the change.
    fn give_up_unreachable(&mut self, before: &Status, now: &Status) {
        let old_settings = before.membership.as_ref().map(|membership| &membership.settings);
        let new_settings = now.membership.as_ref().map(|membership| &membership.settings);
        for peer in self.silent.difference(&reachable_peers(now)) {
            self.waiting.remove(peer);
            // New settings may have cut the node off, so it keeps its pending state and fails the command.
            // Otherwise it is merely offline.
            if old_settings == new_settings {
                self.states.remove(peer);
            }
        }
    }

    fn handle_answers(&mut self, mut answers: BTreeMap<PeerName, ListProgress>) {
        for peer in std::mem::take(&mut self.waiting) {
            let answer = answers.remove(&peer);
            let has_other_key =
                answer.as_ref().is_some_and(|progress| progress.admin_key != self.version.admin_key);
            // Such a node needs `weave admin trust`, unless the operator has run that a moment ago.
            let needs_operator = has_other_key && self.start.elapsed() >= GOSSIP_TIMEOUT;

            let state = node_state(answer, &self.version, self.goal);
            if matches!(state, NodeState::Pending(_)) && !needs_operator {
                self.waiting.insert(peer);
            }
            self.states.insert(peer, state);
        }
    }

    fn finish(mut self, names: BTreeMap<PeerName, String>) -> Rollout {
        let mut nodes = Vec::new();
        for (peer, name) in names {
            let state = self.states.remove(&peer).unwrap_or(NodeState::Offline);
            nodes.push(NodeProgress { state, name, peer });
        }
        nodes.sort();
        Rollout { goal: self.goal, nodes }
    }
}

/// Waits until this node's agent has a list. Returns its status, and the version of that list.
fn wait_for_own_list(agent: &AgentClient, deadline: Instant) -> CommandResult<(Status, ListVersion)> {
    loop {
        if let Some(own) = request_own_list(agent)? {
            return Ok(own);
        }
        if Instant::now() >= deadline {
            return Err(CommandError::failed(
                "the change is saved, but this node's agent no longer answers: see its log",
            ));
        }
        sleep(POLL_INTERVAL);
    }
}

/// Returns `None` while the agent restarts, or has not loaded its list.
fn request_own_list(agent: &AgentClient) -> CommandResult<Option<(Status, ListVersion)>> {
    let Some(status) = unless_restarting(agent.status())? else { return Ok(None) };
    if status.membership.is_none() {
        return Ok(None);
    }
    let own = ask(agent, vec![status.name], None)?.remove(&status.name);
    Ok(own.map(|own| (status, own.version())))
}

/// Returns `None` for an error that a restart of this node's agent can cause. The next poll repeats the request.
fn unless_restarting<T>(result: Result<T, ClientError>) -> CommandResult<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_transient() => Ok(None),
        Err(error) => Err(CommandError::failed(format!("the change is saved, but not confirmed: {error}"))),
    }
}

/// Returns the progress of the peers that report one.
///
/// No failure of a peer is final, because the change may be restarting its agent. The next poll asks it again,
/// and [`node_state`] reports it as unconfirmed until then.
fn ask(
    agent: &AgentClient,
    peers: Vec<PeerName>,
    author: Option<&Author>,
) -> CommandResult<BTreeMap<PeerName, ListProgress>> {
    let mut answers = BTreeMap::new();
    if peers.is_empty() {
        return Ok(answers);
    }
    let query = PeerQuery {
        peers,
        query: Query::Rollout { author: author.cloned() },
        timeout: QUERY_TIMEOUT,
        parallel: PARALLEL_QUERIES,
    };
    let asked = agent.ask(query, |PeerAnswer { peer, result }| {
        if let Ok(Ok(progress)) = result.map(serde_json::from_value) {
            answers.insert(peer, progress);
        }
    });
    unless_restarting(asked)?;
    Ok(answers)
}

fn node_state(answer: Option<ListProgress>, version: &ListVersion, goal: Goal) -> NodeState {
    let Some(progress) = answer else {
        return NodeState::Pending("has not confirmed it; see `weave status` there".to_owned());
    };
    if progress.admin_key != version.admin_key {
        return NodeState::Pending(
            "has the list of another admin key; see `weave admin trust --help`".to_owned(),
        );
    }
    if !progress.seen.contains(version.stamp) {
        return NodeState::Pending("has not received it yet".to_owned());
    }
    // The node's own reason for a failure says more than the guess about its disk.
    let has_own_reason = goal == Goal::Applied && matches!(progress.applied, Applied::Failed(_));
    if progress.is_unsaved && !has_own_reason {
        return NodeState::Failed(
            "it cannot save the change, so a restart may lose it: is the disk full?".to_owned(),
        );
    }
    match (goal, progress.applied) {
        (Goal::Known, _) | (Goal::Applied, Applied::Yes) => NodeState::Done,
        (Goal::Applied, Applied::Pending(reason)) => NodeState::Pending(reason),
        (Goal::Applied, Applied::Failed(reason)) => NodeState::Failed(reason),
    }
}

#[cfg(test)]
mod tests {
    use weave_proto::PeerKey;
    use weave_proto::peer::members::SeenStamps;

    use super::*;
    use crate::error::Exit;
    use weave_status::samples::peer;

    fn progress(key: u8, writer: u64, number: u64) -> ListProgress {
        let seen = SeenStamps { floor: 0, writers: [(writer, number)].into() };
        ListProgress { admin_key: PeerKey([key; 32]), seen, applied: Applied::Yes, is_unsaved: false }
    }

    #[test]
    fn older_lists_forks_and_other_keys_are_not_done() {
        let version = progress(1, 7, 5).version();
        for answer in [None, Some(progress(1, 7, 4)), Some(progress(1, 8, 6)), Some(progress(2, 7, 5))] {
            assert!(matches!(node_state(answer, &version, Goal::Known), NodeState::Pending(_)));
        }
        assert_eq!(node_state(Some(progress(1, 7, 6)), &version, Goal::Applied), NodeState::Done);
    }

    #[test]
    fn late_node_is_no_success_unless_it_was_offline() {
        let late = NodeState::Pending("the agent is starting".to_owned());
        for (state, exit) in [(late, Some(Exit::NotReady)), (NodeState::Offline, None)] {
            for goal in [Goal::Known, Goal::Applied] {
                let nodes =
                    vec![NodeProgress { state: state.clone(), name: "node1".to_owned(), peer: peer(1) }];
                assert_eq!(
                    Rollout { goal, nodes }.result().err().map(|error| error.exit()),
                    exit,
                    "{goal:?}"
                );
            }
        }
    }

    #[test]
    fn node_that_cannot_apply_a_change_fails_the_command() {
        let answer =
            ListProgress { applied: Applied::Failed("no\nIPv6\x1b".to_owned()), ..progress(1, 7, 5) };
        let version = answer.version();
        assert_eq!(node_state(Some(answer.clone()), &version, Goal::Known), NodeState::Done);
        let state = node_state(Some(answer), &version, Goal::Applied);
        let nodes = vec![NodeProgress { state, name: "node1".to_owned(), peer: peer(1) }];
        let rollout = Rollout { goal: Goal::Applied, nodes };
        assert!(rollout.to_string().ends_with("Not yet:\n  node1: failed: no IPv6?\n"), "{rollout}");
        assert_eq!(rollout.result().unwrap_err().exit(), Exit::Failed);
    }
}
