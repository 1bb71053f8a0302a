//! Tests the shim and the agent's CNI server with real pods on a bridge. Needs root.

mod add;
mod del;
mod networks;
mod raw;
mod socket;
mod upkeep;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weave_cni_server::conflist::{self, Conflist};
use weave_cni_server::{AddressAllocator, Paths};
use weave_lab::until;
use weave_proto::local::cni::{AttachmentKey, BootTime, Del, PendingDel};

use crate::support::lab::{BRIDGE_MAC, GATEWAY, Node, TempNetns, environment, reaches, sh};
use crate::support::{Ran, VERSIONS};

fn key(id: &str) -> AttachmentKey {
    AttachmentKey { container: id.to_owned(), interface: "eth0".to_owned() }
}

fn with(mut conf: Value, name: &str, value: &Value) -> Value {
    conf[name] = value.clone();
    conf
}

#[track_caller]
fn assert_error(ran: &Ran, code: u64, text: &str) {
    let (found, msg) = ran.error();
    assert!(found == code && msg.contains(text), "expected {code} with {text:?}: {ran:?}");
}

/// Waits for a future of the allocator.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// Saves a DEL as the shim does while the agent is down.
fn save_pending_del(node: &Node, id: &str, begun: BootTime) {
    let del = Del { key: key(id), network: "weave".to_owned(), begun };
    let pending = PendingDel { del, host_interface: None, ipam_only: false };
    let path = node.folder.join("cni/del").join(PendingDel::file_name(&key(id)));
    weave_files::replace(&path, &serde_json::to_vec(&pending).unwrap(), 0o600).unwrap();
}
