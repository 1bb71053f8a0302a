//! The paths to a node's peers, as `weave status` reports them.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::host::Host;
use crate::wait::eventually;

impl Host {
    /// Returns the entry of `peer` in `weave status connections`.
    pub fn connection_to(&self, peer: &Self) -> Result<Value> {
        let connections = self.status(&["connections"])?;
        let all = connections.as_array().into_iter().flatten();
        let found =
            all.filter(|one| one["nickname"] == peer.name()).max_by_key(|one| !one["method"].is_null());
        found.cloned().with_context(|| format!("no connection to {} in {connections}", peer.name()))
    }

    /// Returns the path to the pods of `peer`, also if there is no connection to it.
    pub fn path_to(&self, peer: &Self) -> Result<Value> {
        let peers = self.status(&["peers"])?;
        let found = peers.as_array().into_iter().flatten().find(|one| one["nickname"] == peer.name());
        Ok(found.with_context(|| format!("no {} in {peers}", peer.name()))?["method"].clone())
    }

    /// Returns the method of the path to the pods of `peer`. Empty if there is no path.
    pub fn method_to(&self, peer: &Self) -> Result<String> {
        Ok(self.path_to(peer)?["name"].as_str().unwrap_or_default().to_owned())
    }

    /// Waits until the path to the pods of `peer` uses this method.
    pub fn wait_method(&self, peer: &Self, method: &str) -> Result<()> {
        eventually(&format!("{} reaches {} by {method}", self.name(), peer.name()), || {
            let path = self.path_to(peer)?;
            ensure!(path["name"] == method, "{path}");
            Ok(())
        })
    }

    /// Waits until the path to the pods of `peer` uses this method and a probe on it has been answered. Before that, the
    /// agent may use fastdp and leave it again.
    pub fn wait_path_alive(&self, peer: &Self, method: &str) -> Result<()> {
        eventually(&format!("{} replies to {} by {method}", peer.name(), self.name()), || {
            let path = self.path_to(peer)?;
            ensure!(path["name"] == method && !path["round_trip_us"].is_null(), "{path}");
            Ok(())
        })
    }

    /// Returns how many packets the node has dropped for a reason, which is named as in `weave status`.
    pub fn drops(&self, reason: &str) -> Result<u64> {
        Ok(self.status(&[])?["node"]["drops"][reason].as_u64().unwrap_or_default())
    }
}
