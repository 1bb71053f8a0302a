//! Tests whether firewalls of other programs on this node let packets of pods pass.
//!
//! The tests of paths cannot show that: their packets begin and end at nodes, and only those of pods are
//! forwarded. So the node sends test packets as a pod would, and the tested peers send some as if to a pod.

use std::io;
use std::net::Ipv4Addr;

use tokio::task::spawn_blocking;
use weave_node::firewall::advice::Blockage;
use weave_node::firewall::arrival_probe::ArrivalProbe;
use weave_node::net::{FirewallSnapshot, LOSS_CONFIRMATION_DELAY, NodeNetwork};
use weave_proto::Ipv6Range;
use weave_proto::peer::check::{FirewallCheck, FirewallDrop};

pub(super) struct FirewallTest {
    snapshot: FirewallSnapshot,
    /// `None` if no firewall can drop forwarded packets.
    arrivals: Option<ArrivalProbe>,
}

impl FirewallTest {
    /// Tests the packets of this node's pods, and starts to count those of peers. `None` if the node cannot
    /// test.
    pub(super) async fn start(node: &NodeNetwork, ipv6: Option<Ipv6Range>) -> Option<Self> {
        let mut snapshot = node.probe_firewalls().await;
        if snapshot.is_none() {
            tokio::time::sleep(LOSS_CONFIRMATION_DELAY).await;
            snapshot = node.probe_firewalls().await;
        }
        let snapshot = snapshot?;
        let arrivals = match snapshot.test_address {
            Some(address) => Some(probe_step(move || ArrivalProbe::start(address, ipv6)).await?),
            None => None,
        };
        Some(Self { snapshot, arrivals })
    }

    /// Returns the address to which peers are to send.
    pub(super) const fn address(&self) -> Option<Ipv4Addr> {
        self.snapshot.test_address
    }

    /// Returns the result, and adds the drops of peers' packets to the node's status. `None` if the kernel's counters
    /// cannot be read.
    pub(super) async fn finish(mut self, node: &NodeNetwork) -> Option<FirewallCheck> {
        if let Some(arrivals) = self.arrivals {
            for (family, hook) in probe_step(|| arrivals.finish()).await? {
                if let Some(blockage) = self.snapshot.explain_dropped_arrival(family, hook) {
                    node.report_dropped_arrival(blockage.clone()).await.ok()?;
                    self.snapshot.blockages.push(blockage);
                }
            }
        }

        let drops = self.snapshot.blockages.iter().map(describe).collect();
        Some(FirewallCheck { closes_node: self.snapshot.closes_node, drops })
    }
}

/// Runs a blocking step of the probe. After an error, logs it and returns `None`, so that the paths are still
/// tested.
async fn probe_step<T: Send + 'static>(step: impl FnOnce() -> io::Result<T> + Send + 'static) -> Option<T> {
    let result = spawn_blocking(step).await.unwrap_or_else(|error| Err(error.into()));
    result.inspect_err(|error| tracing::warn!(%error, "cannot test the node's firewalls")).ok()
}

fn describe(blockage: &Blockage) -> FirewallDrop {
    FirewallDrop {
        separates_pods: blockage.separates_pods(),
        reason: blockage.reason(),
        help: blockage.remedy(),
    }
}
