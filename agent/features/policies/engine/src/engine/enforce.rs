//! The engine's work on the kernel: writes the rules, restores them, and *cuts* (stops) the connections
//! that they forbid.
//!
//! An *ADD* is the CNI request that attaches a pod. A *resolution* is an address that a pod has got for a
//! domain name.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;
use weave_kernel::conntrack::Connections;
use weave_os::sync::lock;
use weave_policy::{Affected, Packet, nftables};
use weave_reporting::notes::ProblemKind;

use super::handle::EnforceError;
use super::{PolicyEngine, VERIFY_INTERVAL};
use crate::cut::{CutCounts, cut_forbidden};
use crate::table::TableUpdate;
use weave_node::net::own;

impl PolicyEngine {
    /// Restores the rules if another program has changed them. After an error, [`Self::apply`] tries again
    /// and reports it.
    pub(super) fn verify(&mut self, now: Instant) {
        let start = processor_time();
        // A saved ruleset can bring back a table that is not needed. Then `apply` removes it.
        self.has_table |= !self.needs_table();
        let result = lock(&self.table).restore();
        match result {
            Ok(TableUpdate::Unchanged) => {}
            Ok(TableUpdate::Written) => {
                tracing::warn!("restored the rules for network policies, which had been changed");
                // Without a policy, the change had no effect.
                if !self.compiler.cluster().allows_everything() {
                    self.enforcement.restored = Some(now);
                }
                // Connections that began without the rules would otherwise continue.
                self.request_full_cut(now);
            }
            Err(error) => tracing::warn!(%error, "cannot check the rules for network policies"),
        }
        self.verify_job.finish(processor_time() - start, Some(now + VERIFY_INTERVAL), Instant::now());
    }

    /// Brings the rules into the kernel. Answers the waiting ADDs, unless the policies may be outdated.
    pub(super) fn apply(&mut self, now: Instant) {
        let result = self.write_rules(now);
        if self.startup.may_start_pods() {
            for reply in self.waiting.drain(..) {
                // The ADD may have given up.
                let _ = reply.send(result.clone());
            }
        }
        self.inputs.notes.set(ProblemKind::RefusedRules, result.err().map(|error| error.to_string()));
    }

    fn write_rules(&mut self, now: Instant) -> Result<(), EnforceError> {
        if !self.needs_table() {
            return self.remove_table();
        }
        if !std::mem::replace(&mut self.has_table, true) {
            self.publish();
        }
        match self.domains.apply(&mut self.compiler) {
            Ok(TableUpdate::Unchanged) => {
                // Changes that leave the rules alone concern no connection.
                if self.cut_job.due().is_none() {
                    self.compiler.take_affected();
                }
                Ok(())
            }
            Ok(TableUpdate::Written) => {
                self.on_new_rules(now);
                Ok(())
            }
            Err(error) => {
                self.errors += 1;
                // The search for forbidden connections uses the compiler's rules, so it is needed anyway. Until the
                // kernel accepts them, it lets any pod's connections begin under the former ones.
                self.needs_full_cut = true;
                self.on_new_rules(now);
                Err(EnforceError::Refused(Arc::new(error)))
            }
        }
    }

    /// Removes the table, whose chains would slow down all packets even without rules.
    fn remove_table(&mut self) -> Result<(), EnforceError> {
        if self.has_table {
            lock(&self.table).remove().map_err(|error| EnforceError::Refused(Arc::new(error)))?;
            self.has_table = false;
            self.publish();
        }
        Ok(())
    }

    fn on_new_rules(&mut self, now: Instant) {
        self.cut_job.request(now);
        self.publish();
    }

    /// Requests a search among all connections, and not only among those of the changed pods.
    pub(super) fn request_full_cut(&mut self, now: Instant) {
        self.needs_full_cut = true;
        self.cut_job.request(now);
    }

    /// Stops the existing connections that the policies forbid. A failed attempt is repeated.
    pub(super) fn cut(&mut self) {
        let start = processor_time();
        let result = if self.has_table { self.cut_connections() } else { Ok(CutCounts::default()) };
        self.cut_job.finish(processor_time() - start, None, Instant::now());
        match result {
            Ok(cut) => {
                self.enforcement.cut_error = None;
                if cut.stopped > 0 {
                    tracing::info!(
                        connections = cut.stopped,
                        "network policies stopped existing connections"
                    );
                }
            }
            Err(error) => {
                self.enforcement.cut_error = Some(error.to_string());
                tracing::warn!(%error, "cannot stop existing connections that network policies forbid");
                self.request_full_cut(Instant::now());
            }
        }
    }

    /// Stops or resumes the tracked connections that the changes can concern. After a search among all, forgets the
    /// expired resolutions that none of them needs.
    fn cut_connections(&mut self) -> io::Result<CutCounts> {
        let (affected, needs_all) = (self.compiler.take_affected(), std::mem::take(&mut self.needs_full_cut));
        let ruleset = self.compiler.compile();
        let addresses: BTreeSet<IpAddr>;
        let connections = match affected {
            // No pod has changed if the rules were written for another reason.
            Affected::Pods(pods) if !needs_all && !pods.is_empty() => {
                let twins = pods.iter().filter_map(|&pod| ruleset.ipv6?.address(pod));
                addresses = twins.map(IpAddr::V6).chain(pods.iter().copied().map(IpAddr::V4)).collect();
                Connections::Of(&addresses)
            }
            Affected::Pods(_) | Affected::All => Connections::All(nftables::families(ruleset)),
        };
        let resolutions = self.domains.resolutions();
        let own_addresses = own::all_addresses(ruleset.ipv6.is_some()).map_err(io::Error::other)?;
        let mut resolved_ends = BTreeSet::new();
        let result = cut_forbidden(&self.tracking, connections, |packet: &Packet, original| {
            // Pods resolve names during the search, so each connection needs the current ones.
            let names = lock(resolutions).names(packet.source, packet.destination);
            if !names.is_empty() {
                resolved_ends.insert((packet.source, packet.destination));
            }
            // A node can always reach its pods.
            own_addresses.contains(&packet.source) || ruleset.allows_translated(packet, original, &names)
        })?;
        if let Connections::All(_) = connections {
            lock(resolutions).remove_unused(&resolved_ends);
        }
        Ok(result)
    }
}

/// Returns the processor time that this thread has used. Unlike the clock, it stands still while the agent is
/// paused or throttled. So a pause does not postpone the next comparison or search.
fn processor_time() -> Duration {
    // The conversion fails only for a negative time, and this clock counts up from zero.
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
