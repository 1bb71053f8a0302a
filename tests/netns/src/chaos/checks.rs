//! The checks after each round.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::cluster::{Cluster, Node, colour};
use super::schedule::Fault;
use super::traffic::{CLOSED_PORT, GUARDED_PORT, OPEN_PORT, SEND_INTERVAL};
use crate::capture::Capture;
use crate::lab::BRIDGE;
use crate::wait::{pause, within};
use crate::{Lab, Pod, eventually, probe};

/// How long after healing all pods must reach each other, and the present policy must be in force.
const HEALING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the flows are compared with the policy. Each sends several datagrams in this time.
const POLICY_WINDOW: Duration = SEND_INTERVAL.saturating_mul(4);
/// The size of a TCP transfer: many packets of the full MTU.
const TRANSFER_BYTES: usize = 256 << 10;
/// Packets of pods without a tunnel, and VXLAN packets from or to the nodes that encrypt, whose addresses are even.
const OUTSIDE_OVERLAY: &str = "net 10.32.0.0/12 or (udp port 6784 and (ip[15] & 1 = 0 or ip[19] & 1 = 0))";
/// How many findings an error names.
const MAX_FINDINGS: usize = 12;

/// Watches the underlay for packets that have left the overlay.
pub(super) struct UnderlayWatch {
    capture: Capture,
    reported: usize,
}

impl UnderlayWatch {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        Ok(Self { capture: Capture::start(lab.underlay(), BRIDGE, OUTSIDE_OVERLAY)?, reported: 0 })
    }

    /// Checks that there was no such packet since the last call.
    pub(super) fn check(&mut self) -> Result<()> {
        let packets = self.capture.lines().split_off(self.reported);
        self.reported += packets.len();
        ensure_none("packets in the underlay", &packets)
    }
}

impl Cluster<'_> {
    /// Checks that an agent has cached packets since its start.
    pub(super) fn check_flow_cache(&self) -> Result<()> {
        eventually("a status counts cached packets", || {
            let cached = |node: &Node| node.host.status(&[]).ok()?["node"]["flow_cache"]["packets"].as_u64();
            let counts: Vec<_> = self.nodes.iter().map(cached).collect();
            ensure!(counts.iter().any(|count| *count > Some(0)), "{counts:?}");
            Ok(())
        })
    }

    /// Checks that a datagram of each pod reaches each other pod within [`HEALING_TIMEOUT`] after `healed`.
    pub(super) fn check_reachability(&self, healed: Instant) -> Result<()> {
        within(HEALING_TIMEOUT.saturating_sub(healed.elapsed()), "all pods reach each other", || {
            let silent = self.pairs(|from, to| !self.traffic.has_arrived(from, to, OPEN_PORT, healed));
            ensure_none("pairs without a datagram", &silent)
        })
    }

    /// Checks that a pod of each node exchanges large packets with a pod of the next node.
    pub(super) fn check_transfers(&self) -> Result<()> {
        let pods: Vec<_> = self.nodes.iter().filter_map(|node| node.pods.last()).collect();
        for (from, to) in pods.iter().zip(pods.iter().cycle().skip(1)) {
            let _server = to.serve()?;
            probe::transfer(from.ns(), to.service(), TRANSFER_BYTES)?;
        }
        Ok(())
    }

    /// Checks that exactly the flows that the present policy allows arrive, within [`HEALING_TIMEOUT`] after `healed`.
    pub(super) fn check_present_policy(&self, healed: Instant) -> Result<()> {
        within(HEALING_TIMEOUT.saturating_sub(healed.elapsed()), "the policy is in force", || {
            let since = Instant::now();
            pause(POLICY_WINDOW);
            let has_arrived = |from: &Pod, to: &Pod, port| self.traffic.has_arrived(from, to, port, since);
            let is_admitted = |from: &Pod| colour(from) == self.admitted_colour();
            let passed = self.pairs(|from, to| {
                has_arrived(from, to, CLOSED_PORT)
                    || (!is_admitted(from) && has_arrived(from, to, GUARDED_PORT))
            });
            ensure_none("forbidden flows that arrive", &passed)?;
            let blocked = self.pairs(|from, to| is_admitted(from) && !has_arrived(from, to, GUARDED_PORT));
            ensure_none("allowed flows that do not arrive", &blocked)
        })
    }

    /// Checks that no datagram has reached a closed port since the last call, also during the faults. A node whose rules were
    /// flushed is exempt: it has none until its agent restores them.
    pub(super) fn check_closed_port(&self, faults: &[Fault]) -> Result<()> {
        let flushed =
            self.nodes.iter().enumerate().filter(|&(node, _)| faults.contains(&Fault::FlushRules { node }));
        let exempt: Vec<_> = flushed.map(|(_, node)| node.host.name()).collect();
        let mut breaches = self.traffic.take_breaches();
        breaches.retain(|(_, to)| !exempt.iter().any(|node| to.ends_with(node)));
        let breaches: Vec<_> = breaches.iter().map(|(from, to)| format!("{from} > {to}")).collect();
        ensure_none("flows that have reached the closed port", &breaches)
    }

    /// Checks that no two pods or nodes have the same address.
    pub(super) fn check_unique_addresses(&self) -> Result<()> {
        let mut users = BTreeMap::new();
        for node in self.nodes.iter().filter(|node| node.is_on()) {
            let shown = node.host.ns()?.ip("-4 -o addr show label weave*")?;
            let own = shown.lines().filter_map(|line| line.split_whitespace().nth(3)?.split('/').next());
            let own = own.map(|address| (address.to_owned(), node.host.name()));
            let pods = node.pods.iter().chain(&node.terminating);
            for (address, user) in pods.map(|pod| (pod.address().to_string(), pod.name())).chain(own) {
                let other = *users.entry(address.clone()).or_insert(user);
                ensure!(other == user, "{other} and {user} have {address}");
            }
        }
        Ok(())
    }

    /// Checks that each agent runs, and has allocated exactly the addresses of its pods.
    pub(super) fn check_allocations(&self) -> Result<()> {
        self.nodes.iter().try_for_each(|node| {
            let used = node.pods.iter().map(|pod| (pod.container().to_owned(), pod.address().to_string()));
            let waited = node.host.wait_allocations(&used.collect());
            waited.with_context(|| format!("on {}", node.host.name()))
        })
    }

    /// Returns the senders and receivers that `is_selected` accepts, as text.
    fn pairs(&self, is_selected: impl Fn(&Pod, &Pod) -> bool) -> Vec<String> {
        let all = self.pods().flat_map(|from| self.pods().map(move |to| (from, to)));
        let selected = all.filter(|(from, to)| from.name() != to.name() && is_selected(from, to));
        selected.map(|(from, to)| format!("{} > {}", from.name(), to.name())).collect()
    }
}

fn ensure_none(what: &str, findings: &[String]) -> Result<()> {
    let first = &findings[..findings.len().min(MAX_FINDINGS)];
    ensure!(findings.is_empty(), "{} {what}: {}", findings.len(), first.join(", "));
    Ok(())
}
