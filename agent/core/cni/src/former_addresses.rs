//! Gives a restarted container of Docker or podman its address back. Programs such as nginx look a name up
//! only once.
//!
//! The address is not reserved meanwhile, but the allocator gives out freed addresses last. A *holder* is the
//! ID of a container of podman, or the name of one of Docker. Compose keeps that name when it replaces a
//! container.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;

use weave_ipam::{Allocation, PortPlan};
use weave_os::sync::lock;
use weave_proto::local::cni::AttachmentKey;

use super::{AddressAllocator, AddressError, Cni, PortManager};

/// Limits the remembered addresses. The allocator remembers at least as many, to give them out last.
const MAX_REMEMBERED: usize = 1024;

/// Freed addresses with their last holders, the oldest first.
#[derive(Debug, Default)]
pub(super) struct FormerAddresses(VecDeque<(IpAddr, String)>);

impl FormerAddresses {
    /// Notes that only `holder` may get a freed address back, or with `None` that no container may. Earlier
    /// holders are forgotten, because clients may still expect the last container at this address.
    pub(super) fn add(&mut self, address: IpAddr, holder: Option<&str>) {
        self.0.retain(|(other, _)| *other != address);
        if let Some(holder) = holder {
            self.0.push_back((address, holder.to_owned()));
        }
        if self.0.len() > MAX_REMEMBERED {
            self.0.pop_front();
        }
    }

    /// Removes and returns the address that a holder has freed last.
    fn take(&mut self, holder: &str) -> Option<IpAddr> {
        let index = self.0.iter().rposition(|(_, last_holder)| last_holder == holder)?;
        self.0.remove(index).map(|(address, _)| address)
    }
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Returns the holders that can get an address back.
    pub fn former_holders(&self) -> BTreeSet<String> {
        lock(&self.former_addresses).0.iter().map(|(_, holder)| holder.clone()).collect()
    }

    /// Assigns `wanted`. Without it, assigns the holder's former address if that is free, or else any.
    pub(super) async fn allocate_for(
        &self,
        holder: Option<&str>,
        key: &AttachmentKey,
        wanted: Option<IpAddr>,
        port: Option<PortPlan>,
    ) -> Result<Allocation, AddressError> {
        let former = match holder {
            Some(holder) if wanted.is_none() => lock(&self.former_addresses).take(holder),
            Some(_) | None => None,
        };
        if let Some(address) = former {
            match self.addresses.allocate(key.clone(), Some(address), port.clone()).await {
                Ok(allocation) => return Ok(allocation),
                // Any address will do. If the allocator itself has failed, the call below reports that.
                Err(error) => tracing::debug!(container = %key, %address, %error, "cannot reuse an address"),
            }
        }
        self.addresses.allocate(key.clone(), wanted, port).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_holder_gets_an_address_back() {
        let address = IpAddr::from([10, 32, 0, 2]);
        let mut former = FormerAddresses::default();
        former.add(address, Some("db"));
        former.add(address, Some("web"));
        assert_eq!(["db", "web", "web"].map(|holder| former.take(holder)), [None, Some(address), None]);
    }
}
