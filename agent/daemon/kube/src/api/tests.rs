//! Requests to a local server that fails in different ways. The tests in tests/k8s use a real API server.

use kube::api::ListParams;
use kube::runtime::watcher;
use tokio::sync::watch;
use tokio::time::sleep;
use weave_lab::wait::deadline;
use weave_os::task::{self, Task};
use weave_policy::v1;

use super::test_server::{Reply, TestServer};
use super::*;
use crate::nodes::Node;
use crate::watcher::{ObjectCache, run_watcher};

const ONE: &str = r#"{"metadata":{"resourceVersion":"20"},"items":[{"metadata":{"name":"a"}}]}"#;

/// A server that sends one reply per request, and the last one to all further requests.
struct Server(TestServer);

impl Server {
    async fn start(replies: Vec<Reply>) -> Self {
        let mut number = 0;
        Self(
            TestServer::start(move |_| {
                number += 1;
                replies.get(number - 1).or_else(|| replies.last()).unwrap().clone()
            })
            .await,
        )
    }

    fn nodes(&self) -> Api<v1::Node> {
        Api::all(self.0.client())
    }

    fn watch_nodes(&self) -> (watch::Receiver<ObjectCache<Node>>, Task) {
        let (cache, reader) = watch::channel(ObjectCache::default());
        (reader, task::spawn("node watcher", run_watcher(self.nodes(), watcher::Config::default(), cache)))
    }

    /// Waits for so many requests. Returns `L` for each list and `W` for each watch.
    async fn wait_for_requests(&self, count: usize) -> String {
        let wait = async {
            while self.0.requests().len() < count {
                sleep(Duration::from_millis(10)).await;
            }
        };
        assert!(
            timeout(deadline(), wait).await.is_ok(),
            "expected {count} requests: {:?}",
            self.0.requests()
        );
        let requests = self.0.requests();
        requests.iter().map(|(_, line)| if line.contains("watch=true") { 'W' } else { 'L' }).collect()
    }
}

fn http(code: u16, body: &str) -> Reply {
    Reply::Http(code, body.to_owned())
}

#[tokio::test]
async fn forgotten_version_is_listed_again_and_objects_remain_meanwhile() {
    let event =
        r#"{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired","message":"too old"}}"#;
    let status = r#"{"kind":"Status","status":"Failure","code":410,"reason":"Expired","message":"too old"}"#;
    let check = async |gone: Reply| {
        let server = Server::start(vec![http(200, ONE), gone, http(200, ONE), Reply::Open]).await;
        let (mut cache, _task) = server.watch_nodes();
        cache.wait_for(|cache| cache.last_error.is_some()).await.unwrap();
        assert!(cache.borrow().current().is_none());
        assert!(cache.borrow().objects.as_ref().unwrap().contains_key("a"));
        cache.wait_for(|cache| cache.current().is_some()).await.unwrap();
        assert_eq!(server.wait_for_requests(4).await, "LWLW");
    };
    tokio::join!(check(http(200, event)), check(http(410, status)));
}

#[tokio::test]
async fn objects_are_current_after_an_outage_only_if_the_server_responds() {
    let replies = vec![http(200, ONE), Reply::HangUp, Reply::Open, http(200, ONE)];
    let server = Server::start(replies).await;
    let (mut cache, _task) = server.watch_nodes();
    cache.wait_for(|cache| cache.last_error.is_some()).await.unwrap();
    cache.wait_for(|cache| cache.current().is_some()).await.unwrap();
    assert_eq!(server.wait_for_requests(4).await, "LWWL");
}

#[tokio::test]
async fn retry_after_is_respected() {
    let busy = r#"{"kind":"Status","status":"Failure","code":429,"reason":"TooManyRequests","message":"slow down","details":{"retryAfterSeconds":2}}"#;
    let server = Server::start(vec![http(429, busy), http(200, ONE), Reply::Open]).await;
    let (mut cache, _task) = server.watch_nodes();
    cache.wait_for(|cache| cache.objects.is_some()).await.unwrap();
    let requests = server.0.requests();
    assert!(requests[1].0 - requests[0].0 >= Duration::from_secs(2));
}

#[tokio::test]
async fn failed_requests_are_repeated_with_delays_and_explained() {
    let server = Server::start(vec![Reply::HangUp]).await;
    let (mut cache, _task) = server.watch_nodes();
    cache.wait_for(|cache| cache.last_error.is_some()).await.unwrap();
    let error = cache.borrow().last_error.clone().unwrap();
    assert_eq!(error.kind, ApiErrorKind::Unreachable);
    let text = error.to_string();
    assert!(text.contains("watch nodes") && text.contains("KUBERNETES_SERVICE_HOST"), "{text}");
    server.wait_for_requests(3).await;
    let requests = server.0.requests();
    assert!(requests[2].0 - requests[0].0 >= Duration::from_secs(2), "{requests:?}");
}

#[tokio::test]
async fn error_for_missing_permission_names_the_remedy() {
    let forbidden = r#"{"kind":"Status","status":"Failure","code":403,"reason":"Forbidden","message":"nodes is forbidden"}"#;
    let server = Server::start(vec![http(403, forbidden)]).await;
    let nodes = server.nodes();
    let error = request("list nodes", nodes.list(&ListParams::default())).await.unwrap_err().to_string();
    assert!(error.contains("nodes is forbidden") && error.contains("ClusterRole"), "{error}");
}

#[tokio::test]
async fn error_for_a_refused_token_advises_no_role() {
    let refused = r#"{"kind":"Status","status":"Failure","code":401,"message":"Unauthorized"}"#;
    let server = Server::start(vec![http(401, refused)]).await;
    let nodes = server.nodes();
    let error = request("list nodes", nodes.list(&ListParams::default())).await.unwrap_err().to_string();
    assert!(error.ends_with("Unauthorized (401)"), "{error}");
}

#[tokio::test]
async fn undecodable_response_is_not_blamed_on_kube_proxy() {
    let server = Server::start(vec![http(200, "<html>")]).await;
    let nodes = server.nodes();
    let error = request("list nodes", nodes.list(&ListParams::default())).await.unwrap_err();
    assert_eq!(error.kind, ApiErrorKind::Malformed);
    assert!(!error.to_string().contains("kube-proxy"), "{error}");
}

#[tokio::test]
async fn refused_page_is_repeated_after_the_headers_delay() {
    let first = r#"{"metadata":{"resourceVersion":"20","continue":"b"},"items":[{"metadata":{"name":"b"}}]}"#;
    let page = |body: &str| Reply::Http(200, body.to_owned());
    let server = Server::start(vec![page(first), Reply::Overloaded(1), page(ONE), Reply::Open]).await;
    let (cache, _task) = server.watch_nodes();
    assert_eq!(server.wait_for_requests(4).await, "LLLW");
    let requests = server.0.requests();
    assert!(requests[1].1.contains("continue=b") && requests[2].1 == requests[1].1, "{requests:?}");
    assert!(requests[2].0 - requests[1].0 >= Duration::from_secs(1));
    assert_eq!(cache.borrow().current().unwrap().len(), 2);
}

#[tokio::test]
async fn error_of_an_overloaded_server_has_the_headers_delay() {
    let server = Server::start(vec![Reply::Overloaded(20)]).await;
    let error = request("list Nodes", server.nodes().list(&ListParams::default())).await.unwrap_err();
    assert_eq!(error.retry_after(), Duration::from_secs(20));
    assert_eq!(error.to_string(), "cannot list Nodes: the API server is overloaded (429)");
}
