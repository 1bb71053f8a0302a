//! A pod: a namespace that the shim has attached.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::cni::{self, Call, INTERFACE};
use crate::family::Family;
use crate::host::Host;
use crate::ns::Netns;
use crate::probe::{PORT, Server};

/// The newest CNI version that Debian's containerd supports.
const CNI_VERSION: &str = "1.0.0";

/// An attached pod. Dropping it deletes its namespace without a DEL, as a crash of the node does. See [`Self::detach`].
#[derive(Debug)]
pub struct Pod {
    name: String,
    namespace: Netns,
    address: Ipv4Addr,
    ip: IpAddr,
    result: Value,
    conf: Value,
}

impl Pod {
    /// Attaches `namespace` through the shim of `host` (ADD).
    pub fn attach(host: &Host, namespace: Netns, name: &str) -> Result<Self> {
        Self::attach_with(host, namespace, name, "")
    }

    /// Does the same with more `CNI_ARGS`, each after a semicolon.
    pub fn attach_with(host: &Host, namespace: Netns, name: &str, arguments: &str) -> Result<Self> {
        Self::attach_as(host, namespace, name, &format!(";K8S_POD_NAMESPACE=lab{arguments}"))
    }

    /// As [`Self::attach_with`], if `arguments` name the pod's namespace.
    pub fn attach_as(host: &Host, namespace: Netns, name: &str, arguments: &str) -> Result<Self> {
        let conf = cni::weave_conf(CNI_VERSION, host);
        let mut call = Call::new(host.shim_program(), "ADD", &namespace, &conf);
        call.args = Some(format!("IgnoreUnknown=1;K8S_POD_NAME={name}{arguments}"));
        let result = call.succeed(&*host.ns()?)?;
        let address = cni::first_address(&result)?;
        let mut pod = Self { name: name.to_owned(), namespace, address, ip: address.into(), result, conf };
        if host.family == Family::Ipv6 {
            pod.ip = pod.ipv6_service()?.ip();
        }
        Ok(pod)
    }

    /// Calls the shim with another verb and the result of ADD as `prevResult`.
    pub fn call(&self, host: &Host, verb: &str) -> Result<Value> {
        let mut conf = self.conf.clone();
        conf["prevResult"] = self.result.clone();
        Call::new(host.shim_program(), verb, &self.namespace, &conf).succeed(&*host.ns()?)
    }

    /// Detaches the pod (DEL) and deletes its namespace.
    pub fn detach(self, host: &Host) -> Result<()> {
        self.call(host, "DEL").map(drop)
    }

    /// Returns the pod's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the container id.
    pub fn container(&self) -> &str {
        self.namespace.name()
    }

    /// Returns the pod's address in the lab's family.
    pub const fn ip(&self) -> IpAddr {
        self.ip
    }

    /// Returns the pod's IPv4 address.
    pub const fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Returns the addresses in the result of ADD: one, or one of each family.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let ips = self.result["ips"].as_array().into_iter().flatten();
        ips.filter_map(|ip| ip["address"].as_str()?.split('/').next()?.parse().ok()).collect()
    }

    /// Returns the pod's IPv6 address with [`PORT`].
    pub fn ipv6_service(&self) -> Result<SocketAddr> {
        let address = self.addresses().into_iter().find(IpAddr::is_ipv6);
        Ok((address.with_context(|| format!("no IPv6 address in {}", self.result))?, PORT).into())
    }

    /// Returns the pod's namespace.
    pub const fn ns(&self) -> &Netns {
        &self.namespace
    }

    /// Returns the CNI result of ADD.
    pub const fn result(&self) -> &Value {
        &self.result
    }

    /// Returns the name of the veth device on the node's side, from the result of ADD.
    pub fn host_interface(&self) -> Result<String> {
        let interfaces = self.result["interfaces"].as_array().context("no interfaces in the result")?;
        let is_outside = |interface: &&Value| interface["sandbox"].as_str().unwrap_or_default().is_empty();
        interfaces
            .iter()
            .filter(is_outside)
            .filter_map(|interface| interface["name"].as_str())
            .find(|name| *name != "weave")
            .map(str::to_owned)
            .with_context(|| format!("no host interface in {}", self.result))
    }

    /// Returns the MAC address of the pod's interface.
    pub fn mac(&self) -> Result<[u8; 6]> {
        self.namespace.mac(INTERFACE)
    }

    /// Starts a server on the pod's [`Self::service`] address. See also [`Self::serve_ipv6`].
    pub fn serve(&self) -> Result<Server> {
        if self.ip.is_ipv6() { self.serve_ipv6() } else { Server::start(&self.namespace, &self.name, PORT) }
    }

    /// Starts a server on the pod's [`Self::ipv6_service`] address.
    pub fn serve_ipv6(&self) -> Result<Server> {
        Server::start_at(&self.namespace, &self.name, self.ipv6_service()?)
    }

    /// Returns [`Self::ip`] with [`PORT`].
    pub fn service(&self) -> SocketAddr {
        SocketAddr::from((self.ip, PORT))
    }

    /// Prevents that the pod's namespace is deleted when the pod is dropped.
    pub const fn keep(&mut self) {
        self.namespace.keep();
    }
}
