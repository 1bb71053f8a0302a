//! Connects the DNS names and the multicast groups of this node to the mesh.
//!
//! This file publishes the node's groups. `names` and `groups` answer the operator about them. `snapshots`
//! and `pings` have the tasks that keep the DNS server and multicast informed.

mod groups;
mod names;
mod pings;
mod snapshots;

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use weave_dns::{Domain, NameRegistry, Server, ServiceRegistry};
use weave_event_loop::Input;
use weave_multicast::Members;
use weave_proto::containers::ContainerTable;
use weave_proto::peer::directory::{Directory, Entries};

pub use self::pings::ping_lost_nodes;
pub use self::snapshots::{dns_network, follow, follow_node_names, multicast_remotes};

/// The parts of the agent that have names and groups. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DirectoryAdapter {
    pub directory: watch::Receiver<Directory>,
    /// `None` if DNS is off.
    pub dns: Option<DnsParts>,
    /// `None` if multicast is off.
    pub members: Option<watch::Receiver<Option<Members>>>,
}

/// The agent's DNS server, and its sources of names.
#[derive(Debug, Clone)]
pub struct DnsParts {
    pub domain: Domain,
    pub names: NameRegistry,
    pub services: ServiceRegistry,
    pub server: Arc<Server>,
}

impl DirectoryAdapter {
    /// Sends the groups of this node to the event loop, whenever they change. Returns when the event loop has ended.
    pub async fn publish(mut self, inputs: mpsc::Sender<Input>, mut table: watch::Receiver<ContainerTable>) {
        // An agent of 0.7.0 reads the names of containers in the same listing, so these must be known.
        drop(table.wait_for(|table| !table.is_starting).await);
        loop {
            if let Some(entries) = self.current_entries()
                && inputs.send(Input::Entries(entries)).await.is_err()
            {
                return;
            }
            changed(self.members.as_mut()).await;
        }
    }

    /// Returns this node's groups. `None` until the kernel's groups are read, because entries without them would interrupt
    /// their traffic.
    fn current_entries(&mut self) -> Option<Entries> {
        let Some(members) = &mut self.members else { return Some(Entries::default()) };
        let groups = members.borrow_and_update().as_ref()?.keys().copied().collect();
        Some(Entries { names: Vec::new(), groups: Some(groups) })
    }
}

/// Waits for a change. Never returns without a receiver, or without a sender.
async fn changed<T>(receiver: Option<&mut watch::Receiver<T>>) {
    if let Some(receiver) = receiver
        && receiver.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}
