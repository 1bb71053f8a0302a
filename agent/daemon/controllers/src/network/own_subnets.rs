//! Keeps the control plane informed of the node's subnets, on which it depends whether a path is encrypted.

use std::time::Duration;

use anyhow::Result;
use weave_event_loop::EventLoopHandle;
use weave_node::net::own;
use weave_proto::Names;

/// Time between two readings. DHCP may configure the node after the agent's start, and a laptop changes networks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Reports each change of the subnets, until the agent stops.
///
/// # Errors
/// Returns an error if the thread that reads them panics.
pub async fn watch(names: &'static Names, event_loop: EventLoopHandle) -> Result<()> {
    let mut last_sent = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // The list waits for the kernel's lock, which another program may hold for long.
        let subnets = match tokio::task::spawn_blocking(move || own::subnets(names)).await? {
            Ok(subnets) => subnets,
            Err(error) => {
                // A change of the addresses can interrupt the list. The next reading has the result.
                tracing::debug!(%error, "cannot read the node's subnets");
                continue;
            }
        };
        if last_sent.as_ref() != Some(&subnets) {
            last_sent = Some(subnets.clone());
            event_loop.set_own_subnets(subnets).await;
        }
    }
}
