//! An allocator and a port manager in memory, for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use weave_cni_server::{AddressAllocator, AddressError, BridgeInfo, PortManager};
use weave_ipam::{Allocation, PortPlan};
use weave_proto::addr::{address_at, position};
use weave_proto::containers::Declaration;
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::{AttachmentKey, PodPort};

/// Assigns consecutive addresses. It never assigns a freed address again.
#[derive(Debug)]
pub(crate) struct FakeAllocator(Mutex<AllocatorState>);

#[derive(Debug)]
struct AllocatorState {
    next: IpAddr,
    generation: u64,
    allocations: BTreeMap<AttachmentKey, Allocation>,
    error: Option<String>,
}

impl FakeAllocator {
    /// Creates an allocator whose first address is `first`.
    pub(crate) fn starting_at(first: IpAddr) -> Self {
        let allocations = BTreeMap::new();
        Self(Mutex::new(AllocatorState { next: first, generation: 0, allocations, error: None }))
    }

    /// Lets all allocations and STATUS fail with this error, until it is called with `None`.
    pub(crate) fn fail_with(&self, error: Option<&str>) {
        self.state().error = error.map(str::to_owned);
    }

    /// Returns all allocations.
    pub(crate) fn allocations(&self) -> Vec<Allocation> {
        self.state().allocations.values().cloned().collect()
    }

    fn state(&self) -> MutexGuard<'_, AllocatorState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AddressAllocator for FakeAllocator {
    async fn allocate(
        &self,
        key: AttachmentKey,
        address: Option<IpAddr>,
        port: Option<PortPlan>,
    ) -> Result<Allocation, AddressError> {
        let mut state = self.state();
        if let Some(error) = &state.error {
            return Err(AddressError::Later(error.clone()));
        }
        let (address, generation) = match state.allocations.get(&key) {
            Some(existing) => (existing.address, existing.generation),
            None => {
                let address = address.unwrap_or(state.next);
                state.next = address_at(position(address) + 1, address);
                state.generation += 1;
                (address, state.generation)
            }
        };
        let port = port.map(|port| port.at(address));
        let allocation = Allocation { key: key.clone(), address, port, generation };
        state.allocations.insert(key, allocation.clone());
        Ok(allocation)
    }

    async fn free(&self, key: AttachmentKey, generation: Option<u64>) -> Result<(), AddressError> {
        let mut state = self.state();
        let is_meant =
            |found: &Allocation| generation.is_none_or(|generation| found.generation == generation);
        if state.allocations.get(&key).is_some_and(is_meant) {
            state.allocations.remove(&key);
        }
        Ok(())
    }

    async fn lookup(&self, key: AttachmentKey) -> Result<Option<Allocation>, AddressError> {
        Ok(self.state().allocations.get(&key).cloned())
    }

    async fn list(&self) -> Result<Vec<Allocation>, AddressError> {
        Ok(self.allocations())
    }

    fn ready(&self) -> Result<(), AddressError> {
        self.state().error.clone().map(AddressError::Later).map_or(Ok(()), Err)
    }
}

/// Remembers the ports, and changes nothing in the kernel.
#[derive(Debug)]
pub(crate) struct FakePorts {
    state: Mutex<PortState>,
    /// `attach` waits while a test holds this lock.
    pause: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct PortState {
    bridge: Result<BridgeInfo, String>,
    attached: BTreeMap<String, PodPort>,
    without_guard: BTreeSet<String>,
    error: Option<String>,
}

impl FakePorts {
    /// Creates a port manager with this bridge, or the reason why there is none.
    pub(crate) fn new(bridge: Result<BridgeInfo, String>) -> Self {
        let (attached, without_guard) = (BTreeMap::new(), BTreeSet::new());
        let state = Mutex::new(PortState { bridge, attached, without_guard, error: None });
        Self { state, pause: tokio::sync::Mutex::default() }
    }

    /// Lets `attach` wait until the result is dropped. By then an ADD has created the pod's device and assigned its address.
    pub(crate) fn pause(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.pause.blocking_lock()
    }

    /// Replaces the bridge.
    pub(crate) fn set_bridge(&self, bridge: Result<BridgeInfo, String>) {
        self.state().bridge = bridge;
    }

    /// Lets `attach` fail with this error, until it is called with `None`.
    pub(crate) fn fail_with(&self, error: Option<&str>) {
        self.state().error = error.map(str::to_owned);
    }

    /// Returns the attached ports by the name of the link on the node.
    pub(crate) fn attached(&self) -> BTreeMap<String, PodPort> {
        self.state().attached.clone()
    }

    /// Acts as if another program had removed the port's firewall rules.
    pub(crate) fn drop_guard(&self, host_interface: &str) {
        self.state().without_guard.insert(host_interface.to_owned());
    }

    fn state(&self) -> MutexGuard<'_, PortState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PortManager for FakePorts {
    type Error = String;

    fn bridge(&self) -> Result<BridgeInfo, String> {
        self.state().bridge.clone()
    }

    async fn set_host_ports(&self, _: Vec<weave_proto::local::cni::HostPorts>) -> Result<(), String> {
        Ok(())
    }

    async fn wait_for_bridge(&self) -> Result<BridgeInfo, String> {
        self.bridge()
    }

    fn admit(&self, _: &[Declaration], _: &ContainerLabels) -> Result<(), Self::Error> {
        Ok(())
    }

    async fn attach(&self, port: PodPort, _: Option<String>) -> Result<(), String> {
        drop(self.pause.lock().await);
        let mut state = self.state();
        if let Some(error) = &state.error {
            return Err(error.clone());
        }
        state.attached.insert(port.host_interface.clone(), port);
        Ok(())
    }

    async fn detach(&self, port: PodPort) -> Result<(), String> {
        self.state().attached.remove(&port.host_interface);
        Ok(())
    }

    async fn check(&self, port: PodPort) -> Result<(), String> {
        let state = self.state();
        let name = &port.host_interface;
        if state.without_guard.contains(name) {
            return Err(format!("the guard of {name} is missing"));
        }
        if state.attached.get(name) != Some(&port) {
            return Err(format!("{name} differs from its stored port"));
        }
        Ok(())
    }
}
