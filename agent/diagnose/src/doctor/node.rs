//! What the checks of `weave doctor` know about the node that they examine.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use weave_proto::local::status::Status;
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::{Cidr, Names};

use crate::weave_net::WeaveNetPaths;

/// The node to examine.
#[derive(Debug)]
pub struct Node {
    /// The directory with `etc`, `proc` and `run`: `/`, except in tests.
    pub root: PathBuf,
    /// The directory of the kernel's network settings, which can be written there.
    pub proc_sys: PathBuf,
    /// The directories of the agent's state, the CNI plugins and the CNI configurations.
    pub paths: WeaveNetPaths,
    /// The range of pods.
    pub range: Cidr,
    /// The names of the agent's devices and plugin.
    pub names: &'static Names,
    /// The UDP port for links between agents.
    pub control_port: u16,
    pub agent: AgentState,
    /// The clocks of the peers that have answered.
    pub clocks: Vec<PeerClock>,
}

/// A reading of a peer's clock. Times are seconds since 1970.
#[derive(Debug)]
pub struct PeerClock {
    /// The peer's host name.
    pub nickname: String,
    /// The time that the peer reported.
    pub time: u64,
    /// This node's clock when it sent the query, and when the answer arrived. Any time in between counts as
    /// equal.
    pub asked: RangeInclusive<u64>,
}

/// What a request for the agent's status has shown.
#[derive(Debug)]
pub enum AgentState {
    Responding(Box<Status>),
    /// The agent runs, but has sent no status.
    Unresponsive {
        error: String,
    },
    /// The last agent has ended with an error.
    Failed {
        error: String,
    },
    NotRunning,
}

impl AgentState {
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Responding(status) => Some(status),
            Self::Unresponsive { .. } | Self::Failed { .. } | Self::NotRunning => None,
        }
    }

    pub(super) const fn is_running(&self) -> bool {
        matches!(self, Self::Responding(_) | Self::Unresponsive { .. })
    }
}

impl Node {
    /// Returns whether this program runs in the agent's image, which sees only a few directories of the host.
    pub(super) fn is_container(&self) -> bool {
        // Every distribution has this file, and the image does not.
        !self.root.join("etc/os-release").exists()
    }

    /// Returns the range of pods, and their IPv6 range if the running agent has one.
    ///
    /// Empty while the agent waits for its cluster, which may give it any pod CIDR.
    pub(super) fn ranges(&self) -> Vec<Cidr> {
        if self.agent.status().is_some_and(|status| status.ipam.is_none()) {
            return Vec::new();
        }
        let mut ranges = vec![self.range];
        ranges.extend(self.agent.status().and_then(|status| status.node.ipv6_range));
        ranges
    }

    /// Returns the agent's UDP ports: control, VXLAN and encrypted packets.
    pub(super) fn ports(&self) -> Vec<RangeInclusive<u16>> {
        // The ports of VXLAN and `sleeve` are consecutive. A control port directly before them joins their
        // range.
        let first = self.names.vxlan_port.min(SLEEVE_PORT);
        let last = self.names.vxlan_port.max(SLEEVE_PORT);
        match self.control_port {
            port if port == first - 1 => vec![port..=last],
            other => vec![other..=other, first..=last],
        }
    }

    /// Returns [`Self::ports`] in the kernel's notation, such as `7000,6784-6785`.
    pub(super) fn port_list(&self) -> String {
        let mut texts = Vec::new();
        for ports in self.ports() {
            let (first, last) = ports.into_inner();
            texts.push(if first == last { first.to_string() } else { format!("{first}-{last}") });
        }
        texts.join(",")
    }
}
