//! Published ports: new connections and attachments on a node with 1,000 of them, against a node with 100.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use serde_json::{Value, json};
use weave_netns::cni::{self, Call};
use weave_netns::measure::Path;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Server};
use weave_netns::settings::Settings;
use weave_netns::{AgentOptions, Host, Lab};

use crate::rows::Row;
use crate::sizes::{Sizes, duration_ms};

const USUAL_PORTS: usize = 100;
/// The first port of the container that keeps running, and of the one that is attached and detached.
const FIRST_SERVER_PORT: u16 = 10_000;
const FIRST_NEW_PORT: u16 = 20_000;

/// A node with one container, whose ports a client in the underlay uses.
struct Node<'a> {
    host: Arc<Host>,
    ports: usize,
    client: &'a Netns,
    server: Netns,
    address: Ipv4Addr,
}

impl<'a> Node<'a> {
    fn start(lab: &'a Lab, ports: usize) -> Result<Self> {
        let host = lab.host(&format!("ports{ports}"))?;
        host.launch(&AgentOptions::founder(1, &[]))?;
        host.wait_ready()?;
        let server = host.bare_pod("server")?;
        let address = cni::first_address(&call_plugin(&host, "ADD", &server, FIRST_SERVER_PORT, ports)?)?;
        // The load generator listens on a port that the kernel chooses. This makes it a published one, and keeps it free.
        let last_port = usize::from(FIRST_SERVER_PORT) + USUAL_PORTS - 1;
        server.sysctl("net.ipv4.ip_local_port_range", &format!("{FIRST_SERVER_PORT} {last_port}"))?;
        server.sysctl("net.ipv4.tcp_max_tw_buckets", "0")?;
        Ok(Self { host, ports, client: lab.underlay(), server, address })
    }

    fn path(&self) -> Path<'_> {
        Path {
            service: Some(self.host.address().into()),
            ..Path::new(self.client, &self.server, self.address)
        }
    }

    /// Attaches a container with `ports` published ports, connects to it, and detaches it. Returns the milliseconds of the ADD.
    fn time_attach(&self, ports: usize) -> Result<f64> {
        let container = self.host.bare_pod("new")?;
        let call = |verb| call_plugin(&self.host, verb, &container, FIRST_NEW_PORT, ports).map(drop);
        let duration = duration_ms(|| call("ADD"))?;
        let _server = Server::start(&container, "new", FIRST_NEW_PORT)?;
        probe::ask_tcp(self.client, SocketAddr::from((self.host.address(), FIRST_NEW_PORT)))?;
        call("DEL").map(|()| duration)
    }
}

/// Calls the CNI plugin for a container that publishes `count` successive ports under their own numbers.
fn call_plugin(host: &Host, verb: &str, container: &Netns, first: u16, count: usize) -> Result<Value> {
    let mapping = |port| json!({ "hostPort": port, "containerPort": port, "protocol": "tcp" });
    let mut conf = cni::weave_conf("1.0.0", host);
    conf["runtimeConfig"] = json!({ "portMappings": Vec::from_iter((first..).take(count).map(mapping)) });
    Call::new(host.shim_program(), verb, container, &conf).succeed(&*host.ns()?)
}

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let nodes = Sizes::new(USUAL_PORTS, rounds, |ports| Node::start(&lab, ports))?;
    let reference = Node::start(&lab, 0)?;
    reference.host.ns()?.nft(&format!(
        "table ip hand_made {{ chain prerouting {{ type nat hook prerouting priority dstnat;\n\
         ip daddr {} meta l4proto tcp dnat to {}; }}\n}}\n",
        reference.host.address(),
        reference.address
    ))?;
    let goals = [("port_connect_rate", 0.88), ("port_connect_rate_1000", 0.87)];
    let mut rows = Vec::from(nodes.connection_rows(goals, reference.path(), Node::path)?);
    rows.push(nodes.compare("port_attach_next_to_1000", 1.45, |node| node.time_attach(1))?);
    rows.push(nodes.compare("port_attach_with_1000", 3.3, |node| node.time_attach(node.ports))?);
    Ok(rows)
}
