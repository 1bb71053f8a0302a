//! Looks up the host names of targets with the system's resolver.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc};
use weave_topology::{LookupError, Target};

use crate::input::Input;

/// Limit of lookups at the same time. Each blocks a thread for as long as the name server is silent.
pub const MAX_LOOKUPS: usize = 16;

/// How long a lookup waits for a free slot. It gives up before the control plane repeats it, so the queue cannot
/// grow.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

static SLOTS: Semaphore = Semaphore::const_new(MAX_LOOKUPS);

/// Resolves a host name, and sends the result to the event loop.
pub(super) async fn resolve(target: Target, port: u16, inputs: mpsc::Sender<Input>) {
    let Some(name) = target.name() else { return };
    let found = look_up(name, target.port().unwrap_or(port)).await;
    // Fails only if the event loop has ended.
    let _ = inputs.send(Input::Resolved(target, found)).await;
}

async fn look_up(name: &str, port: u16) -> Result<Vec<SocketAddr>, LookupError> {
    let Ok(_slot) = tokio::time::timeout(QUEUE_TIMEOUT, SLOTS.acquire()).await else {
        return Err(LookupError::TooManyLookups(MAX_LOOKUPS));
    };
    match tokio::net::lookup_host((name, port)).await {
        Ok(addresses) => Ok(addresses.collect()),
        Err(error) => Err(LookupError::Resolver(error.to_string())),
    }
}
