//! A locked mesh, as docs/tasks/locked-mesh.md describes it. This file has what its tests share.

mod admin;
mod bad_days;
mod configuration;
mod fleet;
mod invitations;
mod locking;
mod overview;
mod policies;
mod recipes;
mod revocation;
mod verdicts;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::probe::{Flow, Server};
use weave_netns::{AgentOptions, Host, Pod, eventually};

use crate::datagrams::{Delivery, ensure_none_arrives};

/// A node with a pod that runs a server.
struct Node {
    host: Arc<Host>,
    pod: Pod,
    _server: Server,
}

impl Node {
    fn new(host: &Arc<Host>) -> Result<Self> {
        let pod = host.pod(&format!("{}-pod", host.name()))?;
        Ok(Self { host: Arc::clone(host), _server: pod.serve()?, pod })
    }

    /// Waits until the pods exchange datagrams in both directions.
    fn wait_reaches(&self, other: &Self) -> Result<()> {
        self.delivery_to(other)?.wait()?;
        other.delivery_to(self)?.wait()
    }

    /// Checks that no datagram arrives, in either direction. The test must also call [`Self::wait_reaches`], as a control.
    fn ensure_cut_off_from(&self, others: &[&Self]) -> Result<()> {
        let both_ways = others.iter().flat_map(|other| [self.delivery_to(other), other.delivery_to(self)]);
        ensure_none_arrives(&both_ways.collect::<Result<Vec<_>>>()?)
    }

    fn delivery_to(&self, other: &Self) -> Result<Delivery<'_>> {
        Delivery::open(self.pod.ns(), other.pod.ns(), other.pod.address().into())
    }

    /// Opens a TCP connection that stays in use until [`ensure_lasted`].
    fn connect(&self, other: &Self) -> Result<Flow> {
        eventually("the pods connect", || {
            Flow::tcp(self.pod.ns(), other.pod.service(), Duration::from_millis(100))
        })
    }
}

fn ensure_lasted(connection: Flow) -> Result<()> {
    let has_echoes = connection.wait_echoes(2);
    connection.finish().and(has_echoes)
}

/// Waits until the member list of `host` has exactly the nodes with these host names.
fn wait_members(host: &Host, expected: &[&str]) -> Result<()> {
    eventually(&format!("{} knows the members", host.name()), || {
        ensure_nicknames(&host.status(&[])?["membership"]["members"], expected)
    })
}

/// Waits until exactly the nodes with these host names own addresses.
fn wait_owners(host: &Host, expected: &[&str]) -> Result<()> {
    eventually(&format!("{} knows the owners", host.name()), || {
        ensure_nicknames(&host.status(&["ipam"])?["shares"], expected)
    })
}

fn ensure_nicknames(list: &Value, expected: &[&str]) -> Result<()> {
    let entries = list.as_array().context("the status has no such list")?;
    let has_all = expected.iter().all(|name| entries.iter().any(|entry| entry["nickname"] == *name));
    ensure!(has_all && entries.len() == expected.len(), "expected {expected:?} in {list}");
    Ok(())
}

fn wait_no_problems(host: &Host) -> Result<()> {
    eventually(&format!("{} has no problems", host.name()), || {
        let problems = &host.status(&[])?["problems"];
        ensure!(*problems == json!([]), "{problems}");
        Ok(())
    })
}

/// Waits until the output of a command contains `text`, whatever its exit code.
fn wait_output(host: &Host, arguments: &[&str], text: &str) -> Result<()> {
    eventually(&format!("{arguments:?} on {} prints {text:?}", host.name()), || {
        let output = host.try_weave(arguments)?.output();
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
}

/// Changes the member list just after the agent of `absent` has ended, and returns the output. The exit status must be 4 if
/// that node still counted as connected.
fn change_without(host: &Host, absent: &Host, arguments: &[&str]) -> Result<String> {
    let finished = host.try_weave(arguments)?;
    let is_offline = finished.stdout.contains(&format!("{}: offline", absent.name()));
    let is_late = finished.stdout.contains(&format!("{}: has not confirmed", absent.name()));
    ensure!(is_offline || is_late, "{finished:?}");
    ensure!(finished.code == Some(if is_late { 4 } else { 0 }), "{finished:?}");
    Ok(finished.stdout)
}

/// Lets a revoked node dial an address, and waits until the agent there has refused it.
fn wait_refused_at(revoked: &Host, address: Ipv4Addr) -> Result<()> {
    eventually("the agent dials", || revoked.weave(&["connect", &address.to_string()]))?;
    eventually(&format!("{address} refuses {}", revoked.name()), || {
        let shown = revoked.try_weave(&["status", "connections"])?.stdout;
        let is_refusal = |line: &str| line.contains(&format!("{address}:")) && line.contains("revoked");
        ensure!(shown.lines().any(is_refusal), "{shown}");
        Ok(())
    })
}

/// Starts an agent with a token, and checks that it exits and gives this reason.
fn ensure_cannot_join(host: &Host, token: &str, reason: &str) -> Result<()> {
    let earlier = host.log().len();
    host.launch(&AgentOptions::joining(token))?;
    let (status, log) = host.wait_ended()?;
    let log = &log[earlier..];
    ensure!(!status.success() && log.contains(reason), "expected {reason:?}; {status}: {log}");
    ensure!(!log.contains(token), "the log contains the token");
    Ok(())
}
