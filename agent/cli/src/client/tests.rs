//! Tests how the client reads the answers to requests for policies.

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
fn bundle_is_missing_if_the_agent_says_so() {
    assert_eq!(bundle_from(Answer::Members(MembersAnswer::Policies(None))).unwrap(), None);
}

#[test]
fn other_answer_than_a_bundle_is_an_error() {
    let other = Answer::Members(MembersAnswer::Accepted(Vec::new()));
    assert!(matches!(bundle_from(other), Err(ClientError::Malformed { .. })));
    assert!(matches!(bundle_from(failure(FailureCode::Internal)), Err(ClientError::Refused(_))));
}
