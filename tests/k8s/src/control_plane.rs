//! The control plane of the test cluster: etcd and the API server, and controllers for tests with pods.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_netns::command;
use weave_netns::host::UPLINK;
use weave_netns::lab::{BRIDGE, GATEWAY};
use weave_netns::userland::Userland;
use weave_netns::{Host, Lab};

use crate::daemon::Daemon;
use crate::kubectl::Kubectl;
use crate::programs::{self, PROGRAMS, program};
use crate::wait::eventually;

pub const SERVICE_RANGE: &str = "10.96.0.0/16";
/// Address of the API server's Service: the first of the range.
pub const API_SERVICE: &str = "10.96.0.1";
const SERVICE_RANGE6: &str = "fd00:96::/112";
pub const API_PORT: u16 = 6443;
/// The API server of the oldest Kubernetes for which the manifest is valid.
pub(crate) const OLDEST_API_SERVER: &str = "kube-apiserver-oldest";
pub(crate) const API_SERVER: &str = "kube-apiserver";
/// Port of [`ControlPlane::start_registry`].
const REGISTRY_PORT: u16 = 5000;

/// The node that a test can add to a running cluster. The API server reads credentials only at its start.
pub const NEW_NODE: &str = "new-node";
/// Users and their groups. [`token`] returns the token of each. Nodes are added to this list.
const USERS: [(&str, &str); 4] = [
    ("admin", "system:masters"),
    ("system:kube-controller-manager", ""),
    ("system:kube-scheduler", ""),
    ("system:kube-proxy", ""),
];

/// The families of the addresses of nodes and Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Families {
    Ipv4,
    /// Both. The API server and the kubelets are reached by IPv6.
    Ipv6First,
    /// The hosts have no IPv4 address.
    Ipv6,
}

impl Families {
    /// Returns the values for the cluster's families, in its order.
    pub fn select<T>(self, ipv4: T, ipv6: T) -> Vec<T> {
        match self {
            Self::Ipv4 => vec![ipv4],
            Self::Ipv6First => vec![ipv6, ipv4],
            Self::Ipv6 => vec![ipv6],
        }
    }

    /// Returns a host's addresses in the cluster's order.
    pub fn addresses(self, host: &Host) -> Vec<IpAddr> {
        self.select(host.address().into(), underlay_ipv6(host.address()).into())
    }

    /// Gives a host its IPv6 addresses and a default route, if it needs them.
    pub(crate) fn configure(self, host: &Host) -> Result<()> {
        if self == Self::Ipv6 {
            host.ns()?.ip(&format!("-4 addr flush dev {UPLINK}"))?;
        }
        if self != Self::Ipv4 {
            let (own, gateway) = (underlay_ipv6(host.address()), underlay_ipv6(GATEWAY.parse()?));
            host.ns()?.ip_batch(&format!(
                "addr add {own}/64 dev {UPLINK} nodad\naddr add fe80::{}/64 dev {UPLINK} nodad\nroute add ::/0 via {gateway}\n",
                host.address()
            ))?;
        }
        Ok(())
    }
}

/// Returns the IPv6 address of the host with this IPv4 address.
fn underlay_ipv6(ipv4: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(0x2001_0db8 << 96 | u128::from(ipv4.to_bits()))
}

/// A control plane. It stops when this is dropped.
#[derive(Debug)]
pub struct ControlPlane {
    host: Arc<Host>,
    folder: PathBuf,
    userland: Userland,
    api_server: &'static str,
    families: Families,
    kubectl: PathBuf,
    api: Mutex<Option<Daemon>>,
    others: Mutex<Vec<Daemon>>,
}

impl ControlPlane {
    /// Starts etcd and the API server on a new host `control`, and waits until they respond. `nodes` get credentials.
    pub fn start(lab: &Lab, nodes: &[&str]) -> Result<Self> {
        Self::start_with(lab, nodes, API_SERVER, Families::Ipv4)
    }

    /// Like [`Self::start`], with another program as API server, or other families.
    pub(crate) fn start_with(
        lab: &Lab,
        nodes: &[&str],
        api_server: &'static str,
        families: Families,
    ) -> Result<Self> {
        let host = lab.host("control")?;
        if families != Families::Ipv4 {
            lab.underlay()
                .ip(&format!("addr add {}/64 dev {BRIDGE} nodad", underlay_ipv6(GATEWAY.parse()?)))?;
        }
        families.configure(&host)?;
        let folder = host.folder().join("kubernetes");
        fs::create_dir_all(folder.join("certificates")).context("creating the control plane's folder")?;
        let (userland, kubectl) = (programs::userland(&host)?, program("kubectl")?);
        let plane = Self {
            host,
            folder,
            userland,
            api_server,
            families,
            kubectl,
            api: Mutex::default(),
            others: Mutex::default(),
        };
        plane.write_credentials(nodes)?;
        plane.start_etcd()?;
        plane.start_api()?;
        Ok(plane)
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    pub const fn families(&self) -> Families {
        self.families
    }

    /// Returns the API server's address.
    pub fn address(&self) -> IpAddr {
        self.families.addresses(&self.host)[0]
    }

    pub fn url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.address(), API_PORT))
    }

    /// Returns the file with the API server's CA certificate.
    pub fn ca_certificate(&self) -> PathBuf {
        self.folder.join("certificates/apiserver.crt")
    }

    /// Writes a kubeconfig for a user: `admin`, `system:node:NAME` or a component of the control plane.
    pub fn kubeconfig(&self, user: &str) -> Result<PathBuf> {
        let file = self.folder.join(format!("{}.kubeconfig", user.replace(':', "-")));
        let document = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "lab", "cluster": {"server": self.url(), "certificate-authority": self.ca_certificate()}}],
            "users": [{"name": user, "user": {"token": token(user)}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": user}}],
            "current-context": "lab",
        });
        // Replace the file in one step, because another program may read it.
        weave_files::replace(&file, document.to_string().as_bytes(), 0o600)
            .context("writing a kubeconfig")?;
        Ok(file)
    }

    /// Returns kubectl with administrator rights, on the control plane's host.
    pub fn kubectl(&self) -> Result<Kubectl> {
        Ok(Kubectl {
            program: self.kubectl.clone(),
            kubeconfig: self.kubeconfig("admin")?,
            netns: self.host.ns()?,
        })
    }

    /// Returns Helm with the rights and the environment of [`Self::kubectl`].
    pub fn helm(&self) -> Result<Kubectl> {
        Ok(Kubectl { program: program("helm")?, ..self.kubectl()? })
    }

    /// Returns a token of a service account. With `pod`, it is bound to that pod like the token in its filesystem.
    pub fn account_token(&self, namespace: &str, account: &str, pod: Option<&str>) -> Result<String> {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let bound = pod.map(|name| json!({"apiVersion": "v1", "kind": "Pod", "name": name}));
        let spec = json!({"boundObjectRef": bound});
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
        let response = self.kubectl()?.post(&path, &request)?;
        response["status"]["token"].as_str().map(str::to_owned).context("a TokenRequest without a token")
    }

    /// Starts the API server after [`Self::stop_api`], and waits until it responds.
    pub fn start_api(&self) -> Result<()> {
        let mut api = self.api.lock().unwrap_or_else(PoisonError::into_inner);
        ensure!(api.is_none(), "the API server is already running");
        let program = format!("{PROGRAMS}/{}", self.api_server);
        let daemon = Daemon::start(&self.userland, &self.folder, API_SERVER, &program, &self.api_flags())?;
        let daemon = api.insert(daemon);
        let kubectl = self.kubectl()?;
        eventually("the API server is ready", || {
            daemon.ensure_running()?;
            kubectl.run(&["get", "--raw", "/readyz"])?;
            kubectl.run(&["get", "namespace", "kube-system"]).map(drop)
        })
        .with_context(|| daemon.tail())
    }

    /// Stops the API server with `TERM` or `KILL`.
    pub fn stop_api(&self, signal: &str) -> Result<()> {
        let api = self.api.lock().unwrap_or_else(PoisonError::into_inner).take();
        api.context("the API server does not run")?.stop(&self.userland, signal)
    }

    /// Pauses the API server until the result is dropped. Connections stay open, but no request is answered.
    pub fn pause_api(&self) -> Result<PausedApi<'_>> {
        let api = self.api.lock().unwrap_or_else(PoisonError::into_inner);
        api.as_ref().context("the API server does not run")?.signal(&self.userland, "STOP")?;
        Ok(PausedApi(self))
    }

    /// Starts the controllers and the scheduler, which pods need.
    pub fn start_controllers(&self) -> Result<()> {
        let manager = self.kubeconfig("system:kube-controller-manager")?;
        let scheduler = self.kubeconfig("system:kube-scheduler")?;
        self.run(
            PROGRAMS,
            "kube-controller-manager",
            &flags(&[
                ("kubeconfig", &path_text(&manager)),
                ("service-account-private-key-file", &path_text(&self.folder.join("accounts.key"))),
                ("root-ca-file", &path_text(&self.ca_certificate())),
                ("use-service-account-credentials", "true"),
                ("allocate-node-cidrs", "false"),
                ("leader-elect", "false"),
                ("secure-port", "0"),
                // The default is in /usr, which all tests share.
                ("flex-volume-plugin-dir", "/run/volume-plugins"),
            ]),
        )?;
        let options =
            [("kubeconfig", &*path_text(&scheduler)), ("leader-elect", "false"), ("secure-port", "0")];
        self.run(PROGRAMS, "kube-scheduler", &flags(&options))
    }

    /// Starts an empty image registry with the API server's certificate. Returns its address and port.
    pub fn start_registry(&self) -> Result<String> {
        let (file, address) =
            (self.folder.join("registry.json"), format!("{}:{REGISTRY_PORT}", self.host.address()));
        let tls =
            json!({"certificate": self.ca_certificate(), "key": self.ca_certificate().with_extension("key")});
        let configuration = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": "/var/lib/registry"}},
            "http": {"addr": address, "tls": tls},
        });
        fs::write(&file, configuration.to_string()).context("writing the registry's configuration")?;
        self.run("/usr/bin", "docker-registry", &["serve".to_owned(), path_text(&file)])?;
        let request = format!("curl -fsS --cacert {} https://{address}/v2/", self.ca_certificate().display());
        eventually("the registry responds", || self.host.ns()?.run(&request))
            .with_context(|| self.diagnosis())?;
        Ok(address)
    }

    /// Returns the ends of all logs.
    pub fn diagnosis(&self) -> String {
        let api = self.api.lock().unwrap_or_else(PoisonError::into_inner);
        let others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        api.iter().chain(others.iter()).map(Daemon::tail).collect::<Vec<_>>().join("\n---\n")
    }

    fn run(&self, folder: &str, name: &'static str, arguments: &[String]) -> Result<()> {
        let daemon =
            Daemon::start(&self.userland, &self.folder, name, &format!("{folder}/{name}"), arguments)?;
        self.others.lock().unwrap_or_else(PoisonError::into_inner).push(daemon);
        Ok(())
    }

    /// Writes the tokens of all users, and the key that signs the tokens of service accounts.
    fn write_credentials(&self, nodes: &[&str]) -> Result<()> {
        let nodes =
            nodes.iter().chain(&[NEW_NODE]).map(|name| (format!("system:node:{name}"), "system:nodes"));
        let users = USERS.iter().map(|(user, group)| ((*user).to_owned(), *group)).chain(nodes);
        let lines: Vec<_> =
            users.map(|(user, group)| format!("{},{user},{user},{group}\n", token(&user))).collect();
        fs::write(self.folder.join("tokens.csv"), lines.concat()).context("writing the tokens")?;
        let key = self.folder.join("accounts.key");
        let mut command = command::line("openssl genrsa -out");
        command.arg(key).arg("2048");
        command::succeed(command, "").map(drop).context("is openssl missing? run `make tools`")
    }

    fn start_etcd(&self) -> Result<()> {
        self.run(
            "/usr/bin",
            "etcd",
            &flags(&[
                // This directory is in memory, because the disk of a test machine may be slow.
                ("data-dir", "/var/lib/etcd"),
                ("listen-client-urls", "http://127.0.0.1:2379"),
                ("advertise-client-urls", "http://127.0.0.1:2379"),
                ("listen-peer-urls", "http://127.0.0.1:2380"),
                ("log-level", "warn"),
            ]),
        )
    }

    fn api_flags(&self) -> Vec<String> {
        let key = path_text(&self.folder.join("accounts.key"));
        flags(&[
            ("etcd-servers", "http://127.0.0.1:2379"),
            ("cert-dir", &path_text(&self.folder.join("certificates"))),
            ("bind-address", "0.0.0.0"),
            ("secure-port", &API_PORT.to_string()),
            ("advertise-address", &self.address().to_string()),
            ("service-cluster-ip-range", &self.families.select(SERVICE_RANGE, SERVICE_RANGE6).join(",")),
            ("token-auth-file", &path_text(&self.folder.join("tokens.csv"))),
            ("authorization-mode", "Node,RBAC"),
            ("enable-admission-plugins", "NodeRestriction"),
            ("service-account-key-file", &key),
            ("service-account-signing-key-file", &key),
            ("service-account-issuer", "https://kubernetes.default.svc"),
            ("allow-privileged", "true"),
            // Otherwise exec and logs resolve the names of nodes with DNS.
            ("kubelet-preferred-address-types", "InternalIP"),
        ])
    }
}

/// Resumes the API server when dropped.
#[derive(Debug)]
pub struct PausedApi<'a>(&'a ControlPlane);

impl Drop for PausedApi<'_> {
    fn drop(&mut self) {
        let api = self.0.api.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(api) = api.as_ref() {
            api.resume(&self.0.userland);
        }
    }
}

pub fn token(user: &str) -> String {
    format!("token-of-{}", user.replace(':', "-"))
}

/// Returns `--name=value` for each pair, and `--name` for an empty value.
pub(crate) fn flags(pairs: &[(&str, &str)]) -> Vec<String> {
    let one = |(name, value): &(&str, &str)| match *value {
        "" => format!("--{name}"),
        value => format!("--{name}={value}"),
    };
    pairs.iter().map(one).collect()
}

pub(crate) fn path_text(path: &Path) -> String {
    path.display().to_string()
}
