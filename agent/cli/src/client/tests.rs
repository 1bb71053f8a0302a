//! Tests how the client detects an agent, and reads the answers to requests for policies.

use std::os::unix::net::UnixListener;
use std::thread;

use weave_proto::peer::Query;
use weave_status::samples::peer;

use super::*;

/// Runs `request` against an agent that answers one request, with `answer`.
pub(crate) fn with_answer<T>(answer: Answer, request: impl FnOnce(&AgentClient) -> T) -> T {
    with_answers(vec![vec![answer]], request)
}

/// Runs `request` against an agent that accepts one connection for each list of answers.
fn with_answers<T>(connections: Vec<Vec<Answer>>, request: impl FnOnce(&AgentClient) -> T) -> T {
    let run_dir = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(run_dir.path().join(SOCKET)).unwrap();
    // The thread is not awaited, because a client that makes too few requests would block the test.
    thread::spawn(move || {
        for answers in connections {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).read_line(&mut String::new()).unwrap();
            for answer in answers {
                writeln!(stream, "{}", serde_json::to_string(&answer).unwrap()).unwrap();
            }
        }
    });
    request(&AgentClient::at(run_dir.path()))
}

fn announce_restart(agent: &AgentClient) {
    std::fs::write(agent.run_dir().join(restart::MARKER), "").unwrap();
}

pub(crate) fn failure(code: FailureCode) -> Answer {
    Answer::Failed(Failure::new(code, "the reason"))
}

fn bundle_from(answer: Answer) -> Result<Option<PolicyBundle>, ClientError> {
    with_answer(answer, |agent| agent.policy_bundle(MembersRequest::ShowPolicies {}))
}

#[test]
fn inaccessible_socket_does_not_count_as_a_stopped_agent() {
    let run_dir = tempfile::tempdir().unwrap();
    let agent = AgentClient::at(run_dir.path());
    assert!(!agent.is_running().unwrap());

    // Unlike a file mode, a link to itself also stops root.
    std::os::unix::fs::symlink(SOCKET, run_dir.path().join(SOCKET)).unwrap();
    assert!(matches!(agent.is_running(), Err(ClientError::Broken { .. })));
}

#[test]
fn bundle_is_missing_if_the_agent_says_so() {
    assert_eq!(bundle_from(Answer::Members(MembersAnswer::Policies(None))).unwrap(), None);
}

#[test]
fn other_answer_than_a_bundle_is_an_error() {
    let other = Answer::Members(MembersAnswer::Accepted(Vec::new()));
    assert!(matches!(bundle_from(other), Err(ClientError::Malformed { .. })));
    assert!(matches!(bundle_from(failure(FailureCode::Internal)), Err(ClientError::Refused(_))));
}

fn reply(number: u8) -> Answer {
    Answer::Peer(PeerAnswer { peer: peer(number), result: Ok(number.into()) })
}

fn done() -> Answer {
    Answer::Done(Done { message: String::new() })
}

/// Asks the peers 1 and 2, and returns the answers that the caller gets.
fn ask_two_peers(agent: &AgentClient) -> Vec<Answer> {
    let query =
        PeerQuery { peers: vec![peer(1), peer(2)], query: Query::Version {}, timeout: 1, parallel: 2 };
    let mut answers = Vec::new();
    agent.ask(query, |answer| answers.push(Answer::Peer(answer))).unwrap();
    answers
}

#[test]
fn busy_peer_is_asked_again() {
    let busy = PeerAnswer { peer: peer(2), result: Err(Failure::new(FailureCode::Busy, "busy")) };
    let connections = vec![vec![Answer::Peer(busy), reply(1), done()], vec![reply(2), done()]];
    assert_eq!(with_answers(connections, ask_two_peers), [reply(1), reply(2)]);
}

#[test]
fn query_continues_after_a_restart_of_the_agent() {
    let answers = with_answers(vec![vec![reply(1)], vec![reply(2), done()]], |agent| {
        announce_restart(agent);
        ask_two_peers(agent)
    });
    assert_eq!(answers, [reply(1), reply(2)]);
}

#[test]
fn edit_whose_answer_is_lost_in_a_restart_is_repeated() {
    let author = weave_proto::local::configuration::Author { user: "root".to_owned(), message: None };
    let request = MembersRequest::Configure { edit: Edit::default(), author };
    let changed = Answer::Members(MembersAnswer::Changed(Box::default()));
    let repeated = with_answers(vec![Vec::new(), vec![changed]], |agent| {
        announce_restart(agent);
        agent.configure(&request)
    });
    assert!(repeated.is_ok(), "{repeated:?}");

    let crashed = with_answers(vec![Vec::new()], |agent| agent.configure(&request));
    assert!(matches!(crashed, Err(ClientError::Unconfirmed(_))), "{crashed:?}");
}
