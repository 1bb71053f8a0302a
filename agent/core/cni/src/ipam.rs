//! Assigns addresses for `weave-ipam`, which other CNI plugins call for their own interfaces.
//!
//! The addresses come from the same allocator as those of pods. Such an interface has no veth pair with an
//! alias. So the attachment's file says to which network the address belongs.

use std::net::IpAddr;

use weave_proto::local::cni::{Address, Allocate, Allocated, AttachmentKey, CniError, ErrorCode, Release};

use super::attachments::{Attachment, AttachmentKind};
use super::server::ShimConnection;
use super::{AddressAllocator, BridgeInfo, Cni, PortManager, plan};

/// What an interface had before a request, and keeps if the request fails.
enum Earlier {
    NoAddress,
    /// The address of an earlier request. `file` names that request's network.
    Address {
        file: Option<Box<Attachment>>,
    },
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Assigns an address. A second request for the same interface returns the same address.
    ///
    /// # Errors
    /// Returns an error if the agent is not ready, the settings are invalid, or no address is free. An
    /// interface that belongs to a pod of `weave-net` is refused, too. A failed assignment is undone. If that
    /// also fails, the error's details have the reason.
    pub(super) async fn allocate(
        &self,
        allocate: &Allocate,
        shim: ShimConnection<'_>,
    ) -> Result<Allocated, CniError> {
        let key = &allocate.key;
        let _lock = self.locks.lock(key).await;
        shim.check_connected()?;
        self.run_pending_del(key).await?;

        let bridge = self.ports.wait_for_bridge().await;
        let bridge = bridge.map_err(|reason| CniError::new(ErrorCode::TryAgain, reason.to_string()))?;
        plan::check_settings(&allocate.settings, &bridge)?;
        if let Some(port) = self.stored_port(key).await? {
            let msg = format!("{key} is a pod of weave-net, with address {}", port.address);
            return Err(CniError::new(ErrorCode::AlreadyAttached, msg).with_details("DEL must come first"));
        }

        let earlier = match self.addresses.lookup(key.clone()).await? {
            Some(_) => Earlier::Address { file: self.read_attachment(key).await.map(Box::new) },
            None => Earlier::NoAddress,
        };
        let kind = AttachmentKind::AddressOnly { network: allocate.network.clone() };
        let attachment = Attachment::new(key.clone(), allocate.begun.clone(), kind);
        self.write_attachment(attachment).await?;

        let error = match self.assign_while_connected(allocate, shim).await {
            Ok(address) => return Ok(Allocated { addresses: with_gateways(address, &bridge) }),
            Err(error) => error,
        };

        let undone = match earlier {
            Earlier::NoAddress => self.release_locked(key).await,
            Earlier::Address { file: Some(file) } => {
                self.write_attachment(*file).await.map_err(CniError::from)
            }
            Earlier::Address { file: None } => Ok(()),
        };
        match undone {
            Ok(()) => Err(error),
            Err(undo_error) => {
                let details = format!("{} {undo_error}", error.details);
                Err(error.with_details(details.trim_start()))
            }
        }
    }

    /// Assigns the address. Returns an error also if the shim has disconnected meanwhile, because the runtime
    /// then never learns the address.
    async fn assign_while_connected(
        &self,
        allocate: &Allocate,
        shim: ShimConnection<'_>,
    ) -> Result<IpAddr, CniError> {
        let key = &allocate.key;
        let address = self.addresses.allocate(key.clone(), allocate.settings.address, None).await?.address;
        shim.check_connected()?;

        let pod = allocate.pod.as_deref();
        let netns = &allocate.netns;
        tracing::info!(container = %key, %address, pod, netns, "ipalloc: assigned an address for another CNI plugin");
        Ok(address)
    }

    /// Releases an address. Succeeds if there is none. The address of a `weave-net` pod stays: only DEL
    /// releases it.
    pub(super) async fn release(&self, release: &Release, shim: ShimConnection<'_>) -> Result<(), CniError> {
        let _lock = self.locks.lock(&release.key).await;
        shim.check_connected()?;
        self.release_locked(&release.key).await
    }

    /// Like [`Cni::release`]. The caller holds the attachment's lock.
    pub(super) async fn release_locked(&self, key: &AttachmentKey) -> Result<(), CniError> {
        if self.stored_port(key).await?.is_some() {
            return Ok(());
        }
        self.detach_now_locked(key).await
    }
}

/// Returns an assigned address and, if pods have IPv6, the IPv6 address that follows from it. Their gateway
/// is the node.
fn with_gateways(address: IpAddr, bridge: &BridgeInfo) -> Vec<Address> {
    let mut addresses = vec![Address { address, prefix: bridge.range.prefix(), gateway: bridge.address }];
    if let Some(range) = bridge.ipv6
        && let Some(ipv6) = range.address(address)
    {
        let gateway = bridge.address.and_then(|own| range.address(own)).map(IpAddr::V6);
        addresses.push(Address { address: ipv6.into(), prefix: range.cidr().prefix(), gateway });
    }
    addresses
}
