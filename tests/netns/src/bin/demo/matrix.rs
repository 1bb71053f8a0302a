//! The matrix of connections between all pods.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, bail};
use weave_netns::probe::{Outcome, Probe, Server};
use weave_netns::{Host, Pod, eventually};

/// A pod with a server.
pub(crate) struct ServingPod {
    name: String,
    node: String,
    server: Server,
    pod: Pod,
}

impl ServingPod {
    /// Attaches a pod with the label `team=NAME`, and starts its server.
    pub(crate) fn attach(host: &Host, name: &str) -> Result<Self> {
        let pod = Pod::attach_with(host, host.bare_pod(name)?, name, &format!(";WEAVE_LABELS=team={name}"))?;
        let server = pod.serve()?;
        Ok(Self { name: format!("{}/{name}", host.name()), node: host.name().to_owned(), server, pod })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    pub(crate) fn address(&self) -> Ipv4Addr {
        self.pod.address()
    }

    pub(crate) fn service(&self) -> SocketAddr {
        self.pod.service()
    }

    pub(crate) fn netns(&self) -> &str {
        self.pod.ns().name()
    }

    /// Keeps the pod without its server.
    pub(crate) fn keep(self) {
        let Self { mut pod, server, .. } = self;
        drop(server);
        pod.keep();
    }

    /// Returns `ok`, or what does not work.
    pub(crate) fn probe(&self, other: &Self) -> Result<&'static str> {
        let has_ping = Probe::ping(self.pod.ns(), other.address()).send()?.is_reply();
        let tcp = Probe::tcp(self.pod.ns(), other.pod.service()).send()?;
        let has_tcp = matches!(tcp, Outcome::Reply(Some(answer)) if answer.server == other.pod.name());
        Ok(match (has_ping, has_tcp) {
            (true, true) => "ok",
            (true, false) => "no TCP",
            (false, true) => "no ping",
            (false, false) => "-",
        })
    }
}

/// Waits until every pod reaches every other, and prints the matrix.
pub(crate) fn wait_connected(pods: &[ServingPod]) -> Result<()> {
    let mut shown = String::new();
    let result = eventually("every pod reaches every other", || {
        let (text, gaps) = matrix(pods)?;
        shown = text;
        if gaps > 0 {
            bail!("{gaps} of {} pairs fail", pods.len() * pods.len())
        }
        Ok(())
    });
    print!("{shown}");
    result
}

fn matrix(pods: &[ServingPod]) -> Result<(String, usize)> {
    let width = pods.iter().map(|pod| pod.name().len()).max().unwrap_or(0);
    let row = |head: &str, cells: &[&str]| {
        let cells: String = cells.iter().map(|cell| format!("  {cell:<width$}")).collect();
        format!("{head:<width$}{}\n", cells.trim_end())
    };
    let names: Vec<_> = pods.iter().map(ServingPod::name).collect();
    let (mut text, mut gaps) = (row("", &names), 0);
    for from in pods {
        let cells: Vec<_> = pods.iter().map(|to| from.probe(to)).collect::<Result<_>>()?;
        gaps += cells.iter().filter(|cell| **cell != "ok").count();
        text.push_str(&row(from.name(), &cells));
    }
    Ok((text, gaps))
}
