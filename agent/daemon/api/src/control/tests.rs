use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;
use weave_lab::wait::deadline;
use weave_proto::Nickname;
use weave_proto::local::control::{Answer, Done, FailureCode, MAX_REQUEST, PeerQuery, Request, SOCKET};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_status::peers::resolve_peer;
use weave_status::samples::{peer, sample};

use super::fake::FakeAgent;
use super::*;

/// A control socket that serves requests, in its own directory.
struct TestServer {
    dir: TempDir,
    agent: FakeAgent,
    runtime: tokio::runtime::Runtime,
}

fn start(agent: FakeAgent) -> TestServer {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let socket = runtime.block_on(async { ControlSocket::bind(dir.path()).unwrap() });
    let (status, control) = (agent.status(), agent.clone());
    runtime.spawn(async move { socket.serve(status, control).await });
    TestServer { dir, agent, runtime }
}

/// Sends bytes, closes the sending side, and returns the answer.
fn exchange(run_dir: &Path, bytes: &[u8]) -> String {
    let mut stream = UnixStream::connect(run_dir.join(SOCKET)).unwrap();
    stream.set_read_timeout(Some(deadline())).unwrap();
    // The agent may close the connection before it has read everything.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

fn request(server: &TestServer, line: &str) -> Answer {
    serde_json::from_str(&exchange(server.dir.path(), line.as_bytes())).unwrap()
}

fn done(answer: Answer) -> String {
    match answer {
        Answer::Done(Done { message }) => message,
        other @ (Answer::Status(_)
        | Answer::Policies(_)
        | Answer::Service(_)
        | Answer::Dns(_)
        | Answer::Groups(_)
        | Answer::Members(_)
        | Answer::Migration(_)
        | Answer::Peer(_)
        | Answer::Failed(_)) => {
            panic!("{other:?}")
        }
    }
}

fn failed(answer: Answer) -> (FailureCode, String) {
    match answer {
        Answer::Failed(failure) => (failure.code, failure.message),
        other @ (Answer::Status(_)
        | Answer::Policies(_)
        | Answer::Service(_)
        | Answer::Dns(_)
        | Answer::Groups(_)
        | Answer::Members(_)
        | Answer::Migration(_)
        | Answer::Peer(_)
        | Answer::Done(_)) => {
            panic!("{other:?}")
        }
    }
}

#[test]
fn status_returns_the_document() {
    let server = start(FakeAgent::new(sample()));
    assert_eq!(request(&server, "{\"command\":\"status\"}\n"), Answer::Status(Box::new(sample())));
}

#[test]
fn query_returns_one_line_per_peer_in_any_order() {
    let server = start(FakeAgent::new(sample()));
    let mut stream = UnixStream::connect(server.dir.path().join(SOCKET)).unwrap();
    let query = Query::Status { brief: false };
    let request = Request::Query(PeerQuery { peers: vec![peer(2), peer(8)], query, timeout: 5, parallel: 2 });
    stream.write_all(&[serde_json::to_vec(&request).unwrap(), b"\n".to_vec()].concat()).unwrap();
    let mut answers = String::new();
    stream.read_to_string(&mut answers).unwrap();

    let mut results: Vec<_> = answers
        .lines()
        .filter_map(|line| match serde_json::from_str(line).unwrap() {
            Answer::Peer(answer) => Some((answer.peer, answer.result.map_err(|failure| failure.code))),
            Answer::Done(_) => None,
            other @ (Answer::Status(_)
            | Answer::Policies(_)
            | Answer::Service(_)
            | Answer::Dns(_)
            | Answer::Groups(_)
            | Answer::Members(_)
            | Answer::Migration(_)
            | Answer::Failed(_)) => {
                panic!("{other:?}")
            }
        })
        .collect();
    assert!(answers.lines().last().unwrap().starts_with("{\"done\":"), "{answers}");
    results.sort_by_key(|(peer, _)| *peer);
    let answer = serde_json::json!({ "name": peer(2) });
    assert_eq!(results, [(peer(2), Ok(answer)), (peer(8), Err(FailureCode::Unreachable))]);
}

#[test]
fn closed_stream_ends_a_request_without_a_line_end() {
    let server = start(FakeAgent::new(sample()));
    assert!(matches!(request(&server, "{\"command\":\"status\"}"), Answer::Status(_)));
}

#[test]
fn connect_and_forget_change_the_targets_and_report_it() {
    let server = start(FakeAgent::new(sample()));
    let message =
        done(request(&server, "{\"command\":\"connect\",\"peers\":[\"10.0.0.7\",\"[fd00::7]:1\"]}\n"));
    assert_eq!(message, "looking for 10.0.0.7, [fd00::7]:1");
    let message = done(request(&server, "{\"command\":\"forget\",\"peers\":[\"10.0.0.7\",\"node5\"]}\n"));
    assert_eq!(message, "looking for 10.0.0.7 no longer (node5: no such target)");
    let message = done(request(&server, "{\"command\":\"connect\",\"peers\":[],\"replace\":true}\n"));
    assert!(message.starts_with("looking for no peer any more"), "{message}");
    assert_eq!(server.agent.status().borrow().router.targets, []);
}

#[test]
fn one_invalid_address_refuses_the_whole_request() {
    let server = start(FakeAgent::new(sample()));
    let answer = request(&server, "{\"command\":\"connect\",\"peers\":[\"10.0.0.7\",\"10.0.0.300\"]}\n");
    let (code, message) = failed(answer);
    assert_eq!(code, FailureCode::Invalid);
    assert!(message.contains("10.0.0.300"), "{message}");
    assert_eq!(server.agent.requests(), Vec::<String>::new());
}

#[test]
fn connect_without_peers_is_refused_unless_it_replaces() {
    let server = start(FakeAgent::new(sample()));
    let (code, _) = failed(request(&server, "{\"command\":\"connect\",\"peers\":[]}\n"));
    assert_eq!(code, FailureCode::Invalid);
    let (code, _) = failed(request(&server, "{\"command\":\"forget\",\"peers\":[]}\n"));
    assert_eq!(code, FailureCode::Invalid);
}

#[test]
fn unreachable_peer_is_removed_by_name_or_nickname() {
    let server = start(FakeAgent::new(sample()));
    let message = done(request(&server, "{\"command\":\"rmpeer\",\"peer\":\"node3\"}\n"));
    assert_eq!(message, "349526 IPs taken over from node3");
    let message = done(request(&server, "{\"command\":\"rmpeer\",\"peer\":\"7A:3F:00:00:00:03\"}\n"));
    assert_eq!(message, "349526 IPs taken over from 7A:3F:00:00:00:03");
    assert_eq!(
        server.agent.requests(),
        ["remove 7a:3f:00:00:00:03", "remove 7a:3f:00:00:00:03"].map(str::to_owned)
    );
}

#[test]
fn reachable_unknown_and_own_peer_are_not_removed() {
    let server = start(FakeAgent::new(sample()));
    let remove =
        |peer: &str| failed(request(&server, &format!("{{\"command\":\"rmpeer\",\"peer\":\"{peer}\"}}\n")));
    assert_eq!(remove("node2").0, FailureCode::Refused);
    assert_eq!(remove("node8").0, FailureCode::NotFound);
    assert_eq!(remove("7a:3f:00:00:00:08").0, FailureCode::NotFound);
    let (code, message) = remove("node1");
    assert_eq!(code, FailureCode::Refused);
    assert!(message.contains("weave reset"), "{message}");
}

#[test]
fn ambiguous_nickname_is_refused_with_both_names() {
    let mut status = sample();
    status.router.peers[2].nickname = Nickname::lossy("node2");
    let error = resolve_peer(&status, "node2").unwrap_err().to_string();
    assert!(error.contains("7a:3f:00:00:00:02 and 7a:3f:00:00:00:03"), "{error}");
}

#[test]
fn unreachable_owner_of_addresses_is_found() {
    let mut status = sample();
    status.router.peers.clear();
    assert_eq!(resolve_peer(&status, "node3"), Ok(peer(3)));
    status.ipam.as_mut().unwrap().shares.clear();
    assert_eq!(resolve_peer(&status, &peer(1).to_string()), Ok(peer(1)));
}

#[test]
fn malformed_requests_get_an_error_and_do_not_stop_the_server() {
    let server = start(FakeAgent::new(sample()));
    let invalid: [&[u8]; 7] = [
        b"hello\n",
        b"{}\n",
        b"{\"command\":\"reboot\"}\n",
        b"{\"command\":\"status\",\"x\":1}\n",
        b"\xff\xfe\n",
        b"GET / HTTP/1.1\r\n\r\n",
        b"[[[[[[[[[[[[[[[[[[",
    ];
    for bytes in invalid {
        let answer = exchange(server.dir.path(), bytes);
        let (code, message) = failed(serde_json::from_str(&answer).unwrap());
        assert_eq!(code, FailureCode::Invalid, "{message}");
        assert!(message.starts_with("the request is invalid"), "{message}");
    }
    assert_eq!(exchange(server.dir.path(), b""), "");
    assert_eq!(exchange(server.dir.path(), b"\n"), "");
    assert!(matches!(request(&server, "{\"command\":\"status\"}\n"), Answer::Status(_)));
}

#[test]
fn too_long_request_is_refused() {
    let server = start(FakeAgent::new(sample()));
    let (code, message) = failed(request(&server, &"x".repeat(MAX_REQUEST + 10)));
    assert_eq!(code, FailureCode::Invalid);
    assert!(message.contains("longer than 8388608 bytes"), "{message}");
}

#[tokio::test]
async fn silent_client_gets_an_error_after_the_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let (mut socket, agent) = (ControlSocket::bind(dir.path()).unwrap(), FakeAgent::new(sample()));
    socket.timeouts.request = Duration::from_millis(20);
    let mut silent = tokio::net::UnixStream::connect(socket.path()).await.unwrap();
    let mut answer = String::new();
    tokio::select! {
        () = socket.serve(agent.status(), agent.clone()) => unreachable!(),
        read = tokio::io::AsyncReadExt::read_to_string(&mut silent, &mut answer) => { read.unwrap(); }
    }
    let (code, message) = failed(serde_json::from_str(&answer).unwrap());
    assert_eq!(code, FailureCode::Invalid);
    assert!(message.contains("no complete request"), "{message}");
}

#[tokio::test]
async fn blocked_event_loop_is_reported_and_status_still_works() {
    let dir = tempfile::tempdir().unwrap();
    let (mut socket, agent) = (ControlSocket::bind(dir.path()).unwrap(), FakeAgent::hanging(sample()));
    socket.timeouts.work = Duration::from_millis(50);
    let exchange = async |line: &str| {
        let mut stream = tokio::net::UnixStream::connect(dir.path().join(SOCKET)).await.unwrap();
        tokio::io::AsyncWriteExt::write_all(&mut stream, line.as_bytes()).await.unwrap();
        let mut answer = String::new();
        tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut answer).await.unwrap();
        serde_json::from_str::<Answer>(&answer).unwrap()
    };
    let both = async {
        tokio::join!(exchange("{\"command\":\"shutdown\"}\n"), exchange("{\"command\":\"status\"}\n"))
    };
    let (shutdown, status) = tokio::select! {
        () = socket.serve(agent.status(), agent.clone()) => unreachable!(),
        both = both => both,
    };
    assert_eq!(failed(shutdown).0, FailureCode::TimedOut);
    assert!(matches!(status, Answer::Status(_)));
}

#[test]
fn only_the_owner_can_open_the_socket() {
    let server = start(FakeAgent::new(sample()));
    let mode = std::fs::metadata(server.dir.path().join(SOCKET)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn second_agent_is_refused() {
    let server = start(FakeAgent::new(sample()));
    let _guard = server.runtime.enter();
    let error = ControlSocket::bind(server.dir.path()).unwrap_err();
    assert!(error.to_string().contains("another agent is already running"), "{error}");
    assert!(matches!(request(&server, "{\"command\":\"status\"}\n"), Answer::Status(_)));
}

#[tokio::test]
async fn socket_of_a_dead_agent_is_replaced_and_removed_at_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deeper").join(SOCKET);
    let run_dir = path.parent().unwrap();
    std::fs::create_dir(run_dir).unwrap();
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists());
    let socket = ControlSocket::bind(run_dir).unwrap();
    drop(socket);
    assert_eq!(std::fs::read_dir(run_dir).unwrap().count(), 0);
}

#[tokio::test]
async fn stopping_agent_keeps_the_socket_of_its_successor() {
    let dir = tempfile::tempdir().unwrap();
    let first = ControlSocket::bind(dir.path()).unwrap();
    std::fs::remove_file(first.path()).unwrap();
    let second = ControlSocket::bind(dir.path()).unwrap();
    drop(first);
    assert!(second.path().exists());
}

#[tokio::test]
async fn unusable_run_directory_is_an_error_that_names_the_path() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let error = ControlSocket::bind(&file).unwrap_err().to_string();
    assert!(error.contains("creating its directory") && error.contains("file/weave.sock"), "{error}");
}

#[test]
fn starting_agent_returns_its_status() {
    let starting = Status::starting(peer(1), Nickname::lossy("a"), weave_proto::PeerUid(1));
    let server = start(FakeAgent::new(starting.clone()));
    assert_eq!(request(&server, "{\"command\":\"status\"}\n"), Answer::Status(Box::new(starting)));
}
