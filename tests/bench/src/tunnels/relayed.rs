//! Two nodes that cannot reach each other, and a third one that relays their packets.
//!
//! ```text
//! a ── eth0 ── eth0 b uplink2 ── eth0 ── c
//! ```

use std::sync::Arc;

use anyhow::Result;
use weave_netns::host::{UPLINK, wire};
use weave_netns::measure::Path;
use weave_netns::ns::Netns;
use weave_netns::{AgentOptions, Host, HostOptions, Lab, Pod};

use crate::dataplane::{UNIVERSE, load_nat};

/// The relay's second uplink.
const SECOND: &str = "uplink2";

pub(super) struct RelayNetwork {
    nodes: [Arc<Netns>; 3],
    pods: [Pod; 2],
}

impl RelayNetwork {
    /// Creates the nodes, and waits until the outer ones use the relay.
    pub(super) fn set_up(lab: &Lab) -> Result<Self> {
        let make = |end: &str| lab.host_with(HostOptions::new(&format!("relay-{end}")).without_uplink());
        let (a, b, c) = (make("a")?, make("b")?, make("c")?);
        let nodes = [a.ns()?, b.ns()?, c.ns()?];
        wire(&a, &b)?;
        add_second_uplink(&b, &c)?;
        let launch = |host: &Host, peers: &[&Host]| {
            host.launch(&AgentOptions::founder(3, peers).flag("--methods=sleeve"))
        };
        launch(&a, &[&b])?;
        launch(&b, &[])?;
        launch(&c, &[&b])?;
        [&a, &b, &c].into_iter().try_for_each(|host| host.wait_ready())?;
        let pods = [a.pod("a")?, c.pod("c")?];
        a.wait_method(&c, "relay")?;
        c.wait_method(&a, "relay")?;
        nodes.iter().try_for_each(|node| load_nat(node, UNIVERSE))?;
        Ok(Self { nodes, pods })
    }

    /// Returns the devices at the ends of both links.
    pub(super) fn devices(&self) -> [(&Netns, &str); 4] {
        let [a, b, c] = &self.nodes;
        [(a, UPLINK), (b, UPLINK), (b, SECOND), (c, UPLINK)]
    }

    pub(super) fn path(&self) -> Path<'_> {
        Path::new(self.pods[0].ns(), self.pods[1].ns(), self.pods[1].address())
    }
}

/// Connects the relay to the far node. The relay has the same address on both links. The outer nodes expect each other on
/// their own link, where no node replies to their ARP requests.
fn add_second_uplink(relay: &Host, far: &Host) -> Result<()> {
    let (node, other) = (relay.ns()?, far.ns()?);
    let (address, far) = (relay.address(), far.address());
    other.ip(&format!("link add {UPLINK} type veth peer name {SECOND} netns {}", node.name()))?;
    other.ip_batch(&format!("addr add {far}/24 dev {UPLINK}\nlink set {UPLINK} up\n"))?;
    node.ip_batch(&format!(
        "addr add {address}/32 dev {SECOND}\n\
         link set {SECOND} up\n\
         route add {far}/32 dev {SECOND}\n"
    ))
    .map(drop)
}
