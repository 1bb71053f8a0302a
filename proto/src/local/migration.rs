//! The migration of a Kubernetes cluster from Weave Net or Flannel to weave: the old network, and the
//! progress of each Node.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Cidr, CidrError};

/// The key of the label with which the operator switches a Node to weave.
pub const LABEL_KEY: &str = "weave-net/migrated";
/// The value of that label for a Node that is to use weave.
pub const MIGRATED: &str = "true";

/// A network that runs next to weave on all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldNetwork {
    /// Which one it is.
    pub kind: OldNetworkKind,
    /// The IPv4 addresses of its pods.
    pub range: Cidr,
}

/// The networks from which a cluster can migrate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OldNetworkKind {
    /// Weave Net.
    WeaveNet,
    /// Flannel with a tunnel device: the backends vxlan and wireguard.
    Flannel,
}

impl OldNetwork {
    /// Returns the devices by which packets of this network arrive.
    pub const fn devices(self) -> &'static [&'static str] {
        match self.kind {
            OldNetworkKind::WeaveNet => &["weave"],
            OldNetworkKind::Flannel => &["cni0", "flannel.1", "flannel-wg"],
        }
    }
}

impl OldNetworkKind {
    /// Returns the pod CIDR of the network's stock manifest.
    const fn default_range(self) -> &'static str {
        match self {
            Self::WeaveNet => "10.32.0.0/12",
            Self::Flannel => "10.244.0.0/16",
        }
    }
}

/// Why a text is not an [`OldNetwork`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum OldNetworkError {
    #[error("write weave-net or flannel, and =RANGE if its pods have another range than by default")]
    UnknownKind,
    #[error("its range is invalid: {0}")]
    InvalidRange(CidrError),
    #[error("write the IPv4 range of its pods")]
    NoIpv4Range,
}

/// Parses `KIND` or `KIND=RANGE`.
impl FromStr for OldNetwork {
    type Err = OldNetworkError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, given_range) = match text.split_once('=') {
            Some((name, range)) => (name, Some(range)),
            None => (text, None),
        };
        let kind = match name.trim().to_ascii_lowercase().as_str() {
            "weave-net" => OldNetworkKind::WeaveNet,
            "flannel" => OldNetworkKind::Flannel,
            _ => return Err(OldNetworkError::UnknownKind),
        };

        let range = given_range.unwrap_or_else(|| kind.default_range());
        let range: Cidr = range.trim().parse().map_err(OldNetworkError::InvalidRange)?;
        // 0.0.0.0/0 would make every address that of an old pod.
        if !range.first().is_ipv4() || range.prefix() == 0 {
            return Err(OldNetworkError::NoIpv4Range);
        }
        Ok(Self { kind, range })
    }
}

impl fmt::Display for OldNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            OldNetworkKind::WeaveNet => write!(f, "Weave Net ({})", self.range),
            OldNetworkKind::Flannel => write!(f, "Flannel ({})", self.range),
        }
    }
}

/// The progress of a cluster's migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStatus {
    /// The network that it leaves.
    pub from: OldNetwork,
    /// Its Nodes, by name.
    pub nodes: Vec<MigratingNode>,
    /// Why old and new pods could not reach each other, as the answering node sees it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// Which protection the pods lose by the migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The progress of a Node's migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigratingNode {
    /// Its name.
    pub name: String,
    /// Whether its agent has reported that it is ready.
    pub is_ready: bool,
    /// Whether its label [`LABEL_KEY`] has the value [`MIGRATED`].
    pub is_labelled: bool,
    /// The number of its running pods in the old network.
    pub old_pods: usize,
    /// The number of its running pods in weave's range.
    pub new_pods: usize,
    /// The number of its running pods in neither range.
    pub other_pods: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_network_has_its_usual_range_unless_one_is_given() {
        let shown = |text: &str| text.parse::<OldNetwork>().map(|it| it.to_string()).ok();
        assert_eq!(shown("weave-net").unwrap(), "Weave Net (10.32.0.0/12)");
        assert_eq!(shown("Flannel = 10.42.0.0/16").unwrap(), "Flannel (10.42.0.0/16)");
        assert_eq!(
            ["calico", "flannel=", "flannel=fd00::/64", "flannel=0.0.0.0/0"].map(shown),
            [None, None, None, None]
        );
    }
}
