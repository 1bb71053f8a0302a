//! An HTTP server that replies to the requests of [`super`] as a test decides. It keeps the responses to watches open.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kube::{Client, Config};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use weave_os::sync::lock;
use weave_os::task::{self, Task};
use weave_peer::ProxySettings;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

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

/// The first line and the connection of each response that does not end.
type OpenResponses = Arc<Mutex<Vec<(String, TcpStream)>>>;

pub(crate) struct TestServer {
    pub(super) address: SocketAddr,
    requests: Arc<Mutex<Vec<(Instant, String)>>>,
    open: OpenResponses,
    _task: Task,
}

impl TestServer {
    /// Starts a server. `reply` receives the first line of each request.
    pub(crate) async fn start(mut reply: impl FnMut(&str) -> Reply + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, requests) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
        let (log, open) = (Arc::clone(&requests), OpenResponses::default());
        let responses = Arc::clone(&open);
        let task = task::spawn("test server", async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let Some(line) = read_request(&mut stream).await else { continue };
                lock(&log).push((Instant::now(), line.clone()));
                if send_reply(&mut stream, reply(&line)).await {
                    lock(&responses).push((line, stream));
                }
            }
        });
        Self { address, requests, open, _task: task }
    }

    pub(crate) fn client(&self) -> Client {
        super::client(
            Config::new(format!("http://{}", self.address).parse().unwrap()),
            ProxySettings::default(),
        )
        .unwrap()
    }

    /// Returns the first lines of all requests, and when they arrived.
    pub(crate) fn requests(&self) -> Vec<(Instant, String)> {
        lock(&self.requests).clone()
    }

    /// Sends an event to the watches of the objects at `path`. Waits until there is one.
    pub(crate) async fn send_event(&self, path: &str, event: &str) {
        let send = async {
            while !self.try_send(path, event) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TEST_TIMEOUT, send).await.unwrap();
    }

    fn try_send(&self, path: &str, event: &str) -> bool {
        let mut open = lock(&self.open);
        // Drop closed connections. A client sends nothing after its request, so a read succeeds only at the end of the stream.
        open.retain(|(_, stream)| stream.try_read(&mut [0]).is_err());
        let watches = open.iter().filter(|(line, _)| line.contains(&format!("{path}?")));
        watches.filter(|(_, stream)| stream.try_write(format!("{event}\n").as_bytes()).is_ok()).count() > 0
    }
}

/// Returns the first line of a request. `None` if the connection ends.
async fn read_request(stream: &mut TcpStream) -> Option<String> {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        if stream.read_buf(&mut request).await.ok()? == 0 {
            return None;
        }
    }
    Some(String::from_utf8_lossy(&request).lines().next().unwrap_or_default().to_owned())
}

/// Returns true if the response does not end.
async fn send_reply(stream: &mut TcpStream, reply: Reply) -> bool {
    let (code, length, body) = match reply {
        Reply::Http(code, body) => (code, format!("content-length: {}\r\n", body.len()), body),
        Reply::Open => (200, String::new(), String::new()),
        Reply::Overloaded(seconds) => {
            (429, format!("retry-after: {seconds}\r\ncontent-length: 4\r\n"), "busy".to_owned())
        }
        Reply::HangUp => return false,
    };
    let head =
        format!("HTTP/1.1 {code} x\r\ncontent-type: application/json\r\nconnection: close\r\n{length}\r\n");
    stream.write_all(format!("{head}{body}").as_bytes()).await.is_ok() && length.is_empty()
}
