use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::Value;
use weave_lab::wait::deadline;
use weave_proto::local::status::Status;
use weave_settings::access_key::AccessKeyFile;
use weave_status::render::{self, View};
use weave_status::samples::sample;

use super::*;
use crate::control::fake::FakeAgent;

struct TestServer {
    agent: FakeAgent,
    address: SocketAddr,
    run_dir: tempfile::TempDir,
    _runtime: tokio::runtime::Runtime,
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn port(address: &ListenAddress) -> SocketAddr {
    match address {
        ListenAddress::Tcp(address) => *address,
        ListenAddress::Off | ListenAddress::Unix(_) => panic!("{address} is no port"),
    }
}

fn start(agent: FakeAgent) -> TestServer {
    let runtime = runtime();
    let _entered = runtime.enter();
    let server = HttpServer::bind(Content::Status, &"127.0.0.1:0".parse().unwrap()).unwrap().unwrap();
    let address = port(server.listener.address());
    let run_dir = tempfile::tempdir().unwrap();
    runtime.spawn(server.serve(agent.status(), MapSource::new(run_dir.path())));
    drop(_entered);
    TestServer { agent, address, run_dir, _runtime: runtime }
}

struct Answer {
    code: u16,
    head: String,
    body: String,
}

fn exchange(mut stream: impl Read + Write, request: &str) -> Answer {
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    Answer { code, head: head.to_owned(), body: body.to_owned() }
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(deadline())).unwrap();
    stream
}

fn request(address: SocketAddr, method: &str, path: &str, headers: &str) -> Answer {
    let host = if headers.to_ascii_lowercase().contains("host:") { "" } else { "Host: 127.0.0.1\r\n" };
    exchange(
        connect(address),
        &format!("{method} {path} HTTP/1.1\r\n{host}Connection: close\r\n{headers}\r\n"),
    )
}

fn get(server: &TestServer, path: &str) -> Answer {
    request(server.address, "GET", path, "")
}

#[test]
fn silent_and_slow_clients_block_others_only_until_the_timeout() {
    let server = start(FakeAgent::new(sample()));
    let slow_clients: Vec<TcpStream> = (0..listener::MAX_CONNECTIONS)
        .map(|number| {
            let mut stream = connect(server.address);
            match number % 3 {
                0 => {}
                1 => stream.write_all(b"GET /status HTTP/1.1\r\nHost: 127.0.0.1\r\n").unwrap(),
                _ => {
                    stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n").unwrap();
                    let mut first = [0];
                    stream.read_exact(&mut first).unwrap();
                }
            }
            stream
        })
        .collect();
    assert_eq!(get(&server, "/healthz").code, 200);
    drop(slow_clients);
}

#[test]
fn status_pages_equal_the_command_lines_output() {
    let server = start(FakeAgent::new(sample()));
    let views = [
        ("/status", View::Summary),
        ("/status/connections", View::Connections),
        ("/status/peers", View::Peers),
        ("/status/ipam", View::Ipam),
        ("/status/targets", View::Targets),
    ];
    for (path, view) in views {
        let answer = get(&server, path);
        assert_eq!((answer.code, answer.body), (200, render::text(&sample(), view)), "{path}");
        let answer = request(server.address, "GET", path, "Accept: application/json\r\n");
        assert_eq!((answer.code, answer.body), (200, render::json(&sample(), view).unwrap()), "{path}");
        assert!(answer.head.contains("content-type: application/json"), "{}", answer.head);
    }
}

#[test]
fn status_of_an_agent_that_is_not_ready_has_code_503() {
    let server = start(FakeAgent::new(sample()));
    server.agent.change(|status| status.waiting_for = vec!["waiting for an address".to_owned()]);
    let answer = get(&server, "/status");
    assert_eq!(answer.code, 503);
    assert!(answer.body.contains("Ready: no, waiting for an address"), "{}", answer.body);
    let answer = get(&server, "/readyz");
    assert_eq!((answer.code, answer.body.as_str()), (503, "waiting for an address\n"));
    assert_eq!(get(&server, "/healthz").code, 200);
    assert_eq!(get(&server, "/status/peers").code, 200);
    server.agent.change(|status| status.waiting_for.clear());
    assert_eq!(get(&server, "/readyz").code, 200);
}

#[test]
fn report_returns_the_document_or_one_value() {
    let server = start(FakeAgent::new(sample()));
    let whole: Status = serde_json::from_str(&get(&server, "/report").body).unwrap();
    assert_eq!(whole, render::for_output(&sample()));
    assert_eq!(get(&server, "/report?format=/ipam/range").body, "10.32.0.0/12\n");
    let refused = get(&server, "/report?format=%7B%7B.IPAM%7D%7D");
    assert_eq!(refused.code, 400);
    assert!(refused.body.contains("JSON pointer"), "{}", refused.body);
}

#[test]
fn addresses_have_weave_nets_format() {
    let server = start(FakeAgent::new(sample()));
    let answer: Value = serde_json::from_str(&get(&server, "/ip").body).unwrap();
    assert_eq!(answer["owned"][0]["containerid"], "weave:expose");
    assert_eq!(answer["owned"][0]["addrs"][0], "10.32.0.1/12");
    assert_eq!(get(&server, "/ip/weave:expose").body, "10.32.0.1/12\n");
    assert_eq!(get(&server, "/ip/a1b2c3d4e5f60123456789").body, "10.32.0.2/12\n");
    let missing = get(&server, "/ip/a1b2");
    assert_eq!(missing.code, 404);
    assert!(missing.body.contains("no container \"a1b2\""), "{}", missing.body);
}

#[test]
fn report_for_the_page_has_the_details_of_one_peer() {
    use weave_status::samples::large::{mesh, name};
    let server = start(FakeAgent::new(mesh(5000)));
    for (query, detailed) in [(String::new(), 1), (name(7).to_string().replace(':', "%3A"), 2)] {
        let status: Status =
            serde_json::from_str(&get(&server, &format!("/ui/report?peer={query}")).body).unwrap();
        assert_eq!(status.router.peers.len(), 5000);
        assert_eq!(status.router.peers.iter().filter(|peer| !peer.links.is_empty()).count(), detailed);
    }
}

#[test]
fn flow_log_needs_the_key_in_the_file() {
    let server = start(FakeAgent::new(sample()));
    let code_for = |key: &str| {
        request(server.address, "GET", "/ui/flows", &format!("Authorization: Bearer {key}\r\n")).code
    };
    let file = AccessKeyFile::at(server.run_dir.path());
    let key = file.read_or_create().unwrap();
    assert_eq!(file.read_or_create().unwrap(), key);
    assert_eq!(std::fs::metadata(file.path()).unwrap().permissions().mode() & 0o777, 0o600);
    // The key is accepted, but this server has no flow log.
    assert_eq!(code_for(&key), 503);

    let refused = get(&server, "/ui/flows");
    assert!(refused.code == 401 && refused.body.contains("`weave ui`"), "{}", refused.body);
    for wrong in ["", &key[..31], &format!("{}0", key.as_str()), &format!("{}x", &key[..31])] {
        assert_eq!(code_for(wrong), 401, "{wrong}");
    }

    std::fs::write(file.path(), "").unwrap();
    assert_eq!((code_for(""), code_for(&key)), (401, 401));
    std::fs::remove_file(file.path()).unwrap();
    assert_eq!(code_for(&key), 401);
    assert_ne!(file.read_or_create().unwrap(), key);
}

#[test]
fn ring_waits_until_the_range_is_split() {
    let server = start(FakeAgent::new(sample()));
    assert_eq!(get(&server, "/ring").code, 200);
    server.agent.change(|status| status.ipam = None);
    let address = server.address;
    let waiting = std::thread::spawn(move || request(address, "GET", "/ring", ""));
    server.agent.change(|status| status.ipam = sample().ipam);
    assert_eq!(waiting.join().unwrap().code, 200);
}

#[test]
fn requests_other_than_get_and_head_are_refused() {
    let server = start(FakeAgent::new(sample()));
    for method in ["POST", "PUT", "DELETE", "PATCH", "OPTIONS", "CONNECT"] {
        for path in ["/connect", "/ip/x", "/status", "/peer"] {
            let answer = request(server.address, method, path, "Content-Length: 0\r\n");
            assert_eq!(answer.code, 405, "{method} {path}");
            assert!(answer.body.contains("weave connect"), "{method} {path}: {}", answer.body);
            assert!(answer.head.contains("allow: GET, HEAD"), "{}", answer.head);
        }
    }
    assert_eq!(server.agent.requests(), Vec::<String>::new());
    assert_eq!(request(server.address, "HEAD", "/status", "").code, 200);
}

#[test]
fn unknown_path_returns_the_list_of_paths() {
    let server = start(FakeAgent::new(sample()));
    let answer = get(&server, "/statsu");
    assert_eq!(answer.code, 404);
    assert!(answer.body.contains("nothing at \"/statsu\"") && answer.body.contains("/status/connections"));
}

#[test]
fn other_host_names_are_refused() {
    let server = start(FakeAgent::new(sample()));
    let code_for = |host: &str| request(server.address, "GET", "/status", &format!("Host: {host}\r\n")).code;
    for host in ["127.0.0.1:6784", "localhost", "LOCALHOST:6784", "[::1]:6784", "10.0.0.7", "[fd00::1]"] {
        assert_eq!(code_for(host), 200, "{host}");
    }
    for host in
        ["evil.example", "evil.example:6784", "127.0.0.1.evil.example", "localhost.evil", "[::1]x", "a:b"]
    {
        assert_eq!(code_for(host), 403, "{host}");
    }
    let absolute = exchange(
        connect(server.address),
        "GET http://evil.example/status HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n",
    );
    assert_eq!(absolute.code, 403);
}

#[test]
fn malformed_requests_do_not_stop_the_server() {
    let server = start(FakeAgent::new(sample()));
    for invalid in ["\0\0\0\0\r\n\r\n", "{\"command\":\"status\"}\n\r\n\r\n", "GET\r\n\r\n"] {
        assert_eq!(exchange(connect(server.address), invalid).code, 400, "{invalid:?}");
    }
    let huge = format!("GET /{} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n", "x".repeat(1_000_000));
    let mut stream = connect(server.address);
    // The server may close before all of it is written.
    let _ = stream.write_all(huge.as_bytes());
    drop(stream);
    assert_eq!(get(&server, "/status").code, 200);
}

#[test]
fn connections_above_the_limit_wait() {
    let server = start(FakeAgent::new(sample()));
    let idle: Vec<_> = (0..listener::MAX_CONNECTIONS).map(|_| connect(server.address)).collect();
    let mut late = connect(server.address);
    late.write_all(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n").unwrap();
    drop(idle);
    let mut answer = String::new();
    late.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[test]
fn metrics_server_serves_only_metrics() {
    let runtime = runtime();
    let _entered = runtime.enter();
    let agent = FakeAgent::new(sample());
    let server = HttpServer::bind(Content::Metrics, &"127.0.0.1:0".parse().unwrap()).unwrap().unwrap();
    let address = port(server.listener.address());
    runtime.spawn(server.serve(agent.status(), MapSource::new(Path::new("/nonexistent"))));
    // Scrapers in the cluster may use any host name.
    let answer = request(address, "GET", "/metrics", "Host: node1.example:6782\r\n");
    assert_eq!(answer.code, 200);
    assert!(answer.head.contains("text/plain; version=0.0.4"), "{}", answer.head);
    assert!(answer.body.contains("\nweave_max_ips 1048576.0\n"), "{}", answer.body);
    for path in ["/status", "/report", "/ip", "/ui/flows", "/"] {
        assert_eq!(request(address, "GET", path, "").code, 404, "{path}");
    }
    assert_eq!(request(address, "POST", "/metrics", "Content-Length: 0\r\n").code, 405);
}

#[test]
fn unused_unix_socket_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("metrics");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let runtime = runtime();
    let _entered = runtime.enter();
    let agent = FakeAgent::new(sample());
    let server = HttpServer::bind(Content::Metrics, &ListenAddress::Unix(path.clone())).unwrap().unwrap();
    runtime.spawn(server.serve(agent.status(), MapSource::new(Path::new("/nonexistent"))));
    let stream = UnixStream::connect(&path).unwrap();
    let answer = exchange(stream, "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    assert_eq!(answer.code, 200);
}

#[tokio::test]
async fn address_in_use_is_an_error_that_names_the_flag() {
    let first = HttpServer::bind(Content::Status, &"127.0.0.1:0".parse().unwrap()).unwrap().unwrap();
    let error = HttpServer::bind(Content::Status, first.listener.address()).unwrap_err().to_string();
    assert!(
        error.contains(&first.listener.address().to_string()) && error.contains("--http-addr"),
        "{error}"
    );
    assert!(HttpServer::bind(Content::Status, &ListenAddress::Off).unwrap().is_none());
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "precious").unwrap();
    assert!(HttpServer::bind(Content::Metrics, &ListenAddress::Unix(file.clone())).is_err());
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "precious");
}

#[test]
fn released_routes_answer() {
    let server = start(FakeAgent::new(sample()));
    let help = get(&server, "/nothing").body;
    let listed = help.split([' ', '\n', ',', ':', ';']).filter(|word| word.starts_with('/'));
    let answers = |path: &&str| get(&server, &path.replace("CONTAINER", "weave:expose")).code == 200;
    weave_lab::releases::assert_kept("route", listed.filter(answers).map(str::to_owned));
    let addresses = serde_json::from_str(&get(&server, "/ip").body).unwrap();
    weave_lab::releases::assert_kept("json /ip", weave_lab::releases::fields(&addresses));
}
