//! Tests how the client detects an agent, and reads the answers to requests for policies.

use std::os::unix::net::UnixListener;
use std::thread;

use super::*;

/// Runs `request` against an agent that answers one request, with `answer`.
pub(crate) fn with_answer<T>(answer: Answer, request: impl FnOnce(&AgentClient) -> T) -> T {
    let run_dir = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(run_dir.path().join(SOCKET)).unwrap();
    let agent = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream).read_line(&mut String::new()).unwrap();
        writeln!(stream, "{}", serde_json::to_string(&answer).unwrap()).unwrap();
    });
    let result = request(&AgentClient::at(run_dir.path()));
    agent.join().unwrap();
    result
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
