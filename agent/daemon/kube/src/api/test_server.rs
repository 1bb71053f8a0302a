//! An HTTP server that replies to the requests of [`super`] as a test decides. It keeps the responses to
//! watches open.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kube::{Client, Config};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use weave_lab::wait::deadline;
use weave_links::ProxySettings;
use weave_os::sync::lock;
use weave_os::task::{self, Task};

/// Time between two checks for a watch.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone)]
pub(crate) enum Reply {
    /// A status code and a body.
    Http(u16, String),
    /// A response that does not end, like that to a watch.
    Open,
    /// The response of an overloaded API server, with the seconds of Retry-After.
    Overloaded(u64),
    /// A closed connection.
    HangUp,
}

impl Reply {
    /// Returns the bytes to write. `None` if the connection is closed without any.
    fn to_http(&self) -> Option<String> {
        let (code, headers, body) = match self {
            Self::Http(code, body) => (*code, format!("content-length: {}\r\n", body.len()), body.as_str()),
            Self::Open => (200, String::new(), ""),
            Self::Overloaded(seconds) => {
                (429, format!("retry-after: {seconds}\r\ncontent-length: 4\r\n"), "busy")
            }
            Self::HangUp => return None,
        };
        Some(format!(
            "HTTP/1.1 {code} x\r\ncontent-type: application/json\r\nconnection: close\r\n{headers}\r\n{body}"
        ))
    }
}

/// A response that does not end.
struct OpenResponse {
    /// The first line of its request.
    request_line: String,
    stream: TcpStream,
}

impl OpenResponse {
    /// A client sends nothing after its request, so a read succeeds only at the end of the stream.
    fn is_closed(&self) -> bool {
        self.stream.try_read(&mut [0]).is_ok()
    }
}

/// What the server's task shares with the test.
#[derive(Default)]
struct ServerState {
    requests: Vec<(Instant, String)>,
    open: Vec<OpenResponse>,
}

pub(crate) struct TestServer {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<ServerState>>,
    _task: Task,
}

impl TestServer {
    /// Starts a server. `reply` receives the first line of each request.
    pub(crate) async fn start(reply: impl FnMut(&str) -> Reply + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::default();
        let task = task::spawn("test server", serve(listener, reply, Arc::clone(&state)));
        Self { address, state, _task: task }
    }

    pub(crate) fn client(&self) -> Client {
        let url = format!("http://{}", self.address).parse().unwrap();
        super::transport::client(Config::new(url), ProxySettings::default()).unwrap()
    }

    /// Returns the first lines of all requests, and when they arrived.
    pub(crate) fn requests(&self) -> Vec<(Instant, String)> {
        lock(&self.state).requests.clone()
    }

    /// Sends an event to the watches of the objects at `path`. Waits until there is one.
    pub(crate) async fn send_event(&self, path: &str, event: &str) {
        let send = async {
            while !self.try_send(path, event) {
                sleep(POLL_INTERVAL).await;
            }
        };
        assert!(timeout(deadline(), send).await.is_ok(), "no watch of {path}: {:?}", self.requests());
    }

    /// Returns whether any watch has got the event.
    fn try_send(&self, path: &str, event: &str) -> bool {
        let mut state = lock(&self.state);
        state.open.retain(|response| !response.is_closed());
        let line = format!("{event}\n");
        let mut is_sent = false;
        for OpenResponse { request_line, stream } in &state.open {
            if !request_line.contains(&format!("{path}?")) {
                continue;
            }
            match stream.try_write(line.as_bytes()) {
                Ok(written) => {
                    assert_eq!(written, line.len(), "the event does not fit into the socket's buffer");
                    is_sent = true;
                }
                Err(error) => tracing::debug!(%error, request_line, "cannot send an event to a watch"),
            }
        }
        is_sent
    }
}

/// Answers one connection after the other.
async fn serve(
    listener: TcpListener,
    mut reply_to: impl FnMut(&str) -> Reply,
    state: Arc<Mutex<ServerState>>,
) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let Some(request_line) = read_request(&mut stream).await else { continue };
        lock(&state).requests.push((Instant::now(), request_line.clone()));

        let reply = reply_to(&request_line);
        let Some(response) = reply.to_http() else { continue };
        // A client that has gone needs no response.
        let is_written = stream.write_all(response.as_bytes()).await.is_ok();
        if is_written && matches!(reply, Reply::Open) {
            lock(&state).open.push(OpenResponse { request_line, stream });
        }
    }
}

/// Reads a request that has no body, and returns its first line. `None` if the connection ends or fails, as
/// when a test drops its client.
async fn read_request(stream: &mut TcpStream) -> Option<String> {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        if stream.read_buf(&mut request).await.ok()? == 0 {
            return None;
        }
    }
    Some(String::from_utf8_lossy(&request).lines().next().unwrap_or_default().to_owned())
}
