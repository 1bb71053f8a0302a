//! An imitation of the Kubernetes API server, from which agents get Nodes, pods and network policies.
//!
//! It serves lists, watches and patches over plain HTTP in the underlay. It checks no credentials, and ignores the
//! namespaces in paths. Tests of the real protocol are in `tests/k8s`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::command;
use crate::host::Host;
use crate::lab::{GATEWAY, Lab};
use crate::pod::Pod;
use crate::probe;
use crate::wait::pause;

const PORT: u16 = 6443;
/// How long a new connection or an event may wait for the server.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the server waits for a request. A paused agent must not prevent that the server ends.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A running server. It ends when dropped.
#[derive(Debug)]
pub struct ApiServer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    store: Mutex<Store>,
    stop: AtomicBool,
}

/// The objects. A resource is the plural in a path, such as `pods`.
#[derive(Debug, Default)]
struct Store {
    /// By resource and name.
    objects: BTreeMap<(String, String), Value>,
    /// All changes and their resources. A resource version is a length of this list.
    events: Vec<(String, Value)>,
}

impl ApiServer {
    /// Starts a server that has the empty ConfigMap of the manifest.
    pub fn start(lab: &Lab) -> Result<Self> {
        let listener = lab.underlay().enter(|| TcpListener::bind((GATEWAY, PORT)))??;
        listener.set_nonblocking(true)?;
        let shared = Arc::new(Shared::default());
        let serving = Arc::clone(&shared);
        let server = Self { shared, thread: Some(std::thread::spawn(move || serving.accept(&listener))) };
        server.put("configmaps", json!({ "metadata": { "name": "weave-net-universe" } }));
        Ok(server)
    }

    /// Creates the Node of `host`, and returns the flags with which its agent uses this server.
    pub fn add_node(&self, host: &Host) -> Result<Vec<String>> {
        self.put_node(host.name(), host.address().into());
        kubernetes_flags(host, &Self::url())
    }

    /// Creates a Node.
    pub fn put_node(&self, name: &str, address: IpAddr) {
        let addresses = json!([{ "type": "InternalIP", "address": address }]);
        self.put("nodes", json!({ "metadata": { "name": name }, "status": { "addresses": addresses } }));
    }

    /// Starts a pod in the namespace `lab`, with its name as the label `app`, and the named port `web`.
    pub fn start_pod(&self, host: &Host, name: &str) -> Result<Pod> {
        let containers =
            json!([{ "name": "main", "ports": [{ "name": "web", "containerPort": probe::PORT }] }]);
        let mut object = json!({
            "metadata": { "namespace": "lab", "name": name, "labels": { "app": name } },
            "spec": { "nodeName": host.name(), "containers": containers },
        });
        self.put("pods", object.clone());
        let pod = host.pod(name)?;
        let addresses: Vec<_> = pod.addresses().iter().map(|ip| json!({ "ip": ip })).collect();
        object["status"] = json!({ "podIPs": addresses });
        self.put("pods", object);
        Ok(pod)
    }

    /// Returns the address of the server in any lab.
    pub fn url() -> String {
        format!("http://{GATEWAY}:{PORT}")
    }

    /// Creates or replaces an object.
    pub fn put(&self, resource: &str, object: Value) {
        self.shared.store().record(resource, "MODIFIED", object);
    }

    /// Deletes an object if it exists.
    pub fn delete(&self, resource: &str, name: &str) {
        let mut store = self.shared.store();
        if let Some(object) = store.get(resource, name) {
            store.record(resource, "DELETED", object);
        }
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Writes the files of a service account, and returns the flags of an agent that uses the API server at `url`.
pub fn kubernetes_flags(host: &Host, url: &str) -> Result<Vec<String>> {
    let folder = host.folder().display();
    write_account(host.folder())?;
    Ok(vec![
        "--kubernetes".to_owned(),
        format!("--node-name={}", host.name()),
        format!("--api-server={url}"),
        format!("--service-account={folder}"),
        format!("--cni-bin-dir={}", host.cni_bin_dir().display()),
        format!("--cni-conf-dir={}", host.cni_conf_dir().display()),
    ])
}

/// Writes the files of a service account into a folder.
pub(crate) fn write_account(folder: &Path) -> Result<()> {
    let (request, shown) = ("openssl req -x509 -newkey ed25519 -nodes -subj /CN=lab", folder.display());
    command::succeed(command::line(&format!("{request} -keyout {shown}/ca.key -out {shown}/ca.crt")), "")?;
    std::fs::write(folder.join("token"), "token")?;
    Ok(std::fs::write(folder.join("namespace"), "kube-system")?)
}

impl Shared {
    fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accept(&self, listener: &TcpListener) {
        std::thread::scope(|scope| {
            while !self.stop.load(Ordering::Relaxed) {
                match listener.accept() {
                    // An error means that the agent is gone.
                    Ok((stream, _)) => drop(scope.spawn(move || drop(self.serve(&stream)))),
                    Err(_) => pause(POLL_INTERVAL),
                }
            }
        });
    }

    /// Serves one request. The end of the connection marks the end of the response.
    fn serve(&self, mut stream: &TcpStream) -> Result<()> {
        let request = Request::read(stream)?;
        let is_watch = request.parameter("watch").is_some();
        let (code, body) = if is_watch { (200, Value::Null) } else { self.store().respond(&request) };
        stream.write_all(format!("HTTP/1.1 {code} -\r\nConnection: close\r\n\r\n").as_bytes())?;
        if is_watch {
            self.watch(stream, &request)
        } else {
            Ok(stream.write_all(body.to_string().as_bytes())?)
        }
    }

    fn watch(&self, mut stream: &TcpStream, request: &Request) -> Result<()> {
        let mut version = request.parameter("resourceVersion").context("no version")?.parse()?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        while !self.stop.load(Ordering::Relaxed) {
            let events = self.store().events.get(version..).unwrap_or_default().to_vec();
            version += events.len();
            for (_, event) in events.iter().filter(|(of, event)| request.selects(of, &event["object"])) {
                stream.write_all(format!("{event}\n").as_bytes())?;
            }
            if !stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                break;
            }
        }
        Ok(())
    }
}

impl Store {
    fn get(&self, resource: &str, name: &str) -> Option<Value> {
        self.objects.get(&(resource.to_owned(), name.to_owned())).cloned()
    }

    /// Applies a change, and returns the object with its new version.
    fn record(&mut self, resource: &str, change: &str, mut object: Value) -> Value {
        object["metadata"]["resourceVersion"] = (self.events.len() + 1).to_string().into();
        let key = (resource.to_owned(), object["metadata"]["name"].as_str().unwrap_or_default().to_owned());
        if change == "DELETED" {
            self.objects.remove(&key);
        } else {
            self.objects.insert(key, object.clone());
        }
        self.events.push((resource.to_owned(), json!({ "type": change, "object": object })));
        object
    }

    /// Returns the status code and the body of the response.
    fn respond(&mut self, request: &Request) -> (u16, Value) {
        let failure = |code, reason| (code, json!({ "status": "Failure", "code": code, "reason": reason }));
        let Some(name) = &request.name else {
            if request.method == "POST" {
                return (201, request.body.clone());
            }
            let selected = self.objects.iter().filter(|((of, _), object)| request.selects(of, object));
            let items: Vec<_> = selected.map(|(_, object)| object).collect();
            let metadata = json!({ "resourceVersion": self.events.len().to_string() });
            // The same response serves as the list of API groups.
            return (200, json!({ "metadata": metadata, "items": items, "groups": [] }));
        };
        let Some(mut object) = self.get(&request.resource, name) else { return failure(404, "NotFound") };
        let expected = &request.body["metadata"]["resourceVersion"];
        if request.method != "PATCH" {
            (200, object)
        } else if expected.is_null() || *expected == object["metadata"]["resourceVersion"] {
            merge(&mut object, &request.body);
            (200, self.record(&request.resource, "MODIFIED", object))
        } else {
            failure(409, "Conflict")
        }
    }
}

/// Applies a merge patch (RFC 7386). Lists are a Node's conditions, which Kubernetes merges by their type.
fn merge(target: &mut Value, patch: &Value) {
    match (target, patch) {
        (Value::Array(old), Value::Array(new)) => {
            old.retain(|kept| new.iter().all(|item| item["type"] != kept["type"]));
            old.extend(new.iter().cloned());
        }
        (target, Value::Object(fields)) => {
            for (name, value) in fields {
                merge(&mut target[name], value);
            }
            if let Value::Object(merged) = target {
                merged.retain(|_, value| !value.is_null());
            }
        }
        (target, _) => *target = patch.clone(),
    }
}

struct Request {
    method: String,
    resource: String,
    /// `None` if the request is for all objects of the resource.
    name: Option<String>,
    query: String,
    body: Value,
}

impl Request {
    fn read(stream: &TcpStream) -> Result<Self> {
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let body = serde_json::from_reader(reader.take(length.unwrap_or(0))).unwrap_or_default();
        let mut words = head.first().context("no request")?.split(' ');
        let (method, target) = words.next().zip(words.next()).context("no path")?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segments: Vec<_> = path.split('/').skip_while(|segment| *segment != "v1").skip(1).collect();
        let (resource, name) = match segments[..] {
            ["namespaces", _, resource, ref rest @ ..] | [resource, ref rest @ ..] => {
                (resource, rest.first())
            }
            [] => ("", None),
        };
        let name = name.map(|name| (*name).to_owned());
        Ok(Self {
            method: method.to_owned(),
            resource: resource.to_owned(),
            name,
            query: query.to_owned(),
            body,
        })
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns whether a list or a watch includes an object.
    fn selects(&self, resource: &str, object: &Value) -> bool {
        let name = self.parameter("fieldSelector").and_then(|field| field.strip_prefix("metadata.name%3D"));
        resource == self.resource && name.is_none_or(|name| object["metadata"]["name"] == name)
    }
}
