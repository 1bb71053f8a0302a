//! Lists, adds and removes DNS names for the operator.

use std::net::IpAddr;

use weave_cni_server::AddressAllocator as _;
use weave_dns::{NameError, NameRegistry, Server};
use weave_event_loop::internal;
use weave_proto::containers::Named;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::directory::{DnsRequest, DnsStatus, NameSelection, NameStatus};

use super::{DirectoryAdapter, DnsParts};
use crate::attachment::adapters::AllocatorAdapter;

impl DirectoryAdapter {
    /// Carries out the operator's request about DNS names.
    pub async fn dns(&self, request: DnsRequest, addresses: &AllocatorAdapter) -> Result<DnsStatus, Failure> {
        let Some(dns) = &self.dns else {
            return match request {
                DnsRequest::Settings | DnsRequest::List => Ok(DnsStatus::default()),
                DnsRequest::Lookup { .. } | DnsRequest::Add(_) | DnsRequest::Remove(_) => {
                    let message = "this agent has no DNS: it runs in Kubernetes, or with --no-dns";
                    Err(Failure::new(FailureCode::Refused, message))
                }
            };
        };

        let settings = dns.settings();
        match request {
            DnsRequest::Settings => Ok(settings),
            DnsRequest::List => Ok(DnsStatus { names: all_names(&dns.server), ..settings }),
            DnsRequest::Lookup { client, name } => match dns.server.look_up_as(client, &name).await {
                Ok(found) => Ok(DnsStatus { found, ..settings }),
                Err(error) => {
                    Err(Failure::new(FailureCode::Refused, format!("cannot look up {name:?}: {error}")))
                }
            },
            DnsRequest::Add(selection) => {
                add_names(&dns.names, selection, addresses).await?;
                dns.save_names().await?;
                Ok(settings)
            }
            DnsRequest::Remove(selection) => {
                let has_removed = dns.names.remove(&selection).map_err(|error| invalid(&error))?;
                dns.save_names().await?;
                Ok(DnsStatus { unchanged: !has_removed, ..settings })
            }
        }
    }
}

impl DnsParts {
    /// Returns the domain and the address of the server, without names.
    fn settings(&self) -> DnsStatus {
        DnsStatus {
            domain: Some(self.domain.to_string()),
            address: self.server.address(),
            ..DnsStatus::default()
        }
    }

    async fn save_names(&self) -> Result<(), Failure> {
        self.names.save().await.map_err(internal)
    }
}

fn all_names(server: &Server) -> Vec<NameStatus> {
    let mut all = Vec::new();
    for (name, Named { peer, address, record }) in server.names() {
        all.push(NameStatus { name, address, container: record.map(|record| record.id.clone()), peer });
    }
    all.sort_unstable();
    all
}

/// Adds DNS names. If the selection has a container but no addresses, the names resolve to the container's
/// own addresses.
async fn add_names(
    names: &NameRegistry,
    mut selection: NameSelection,
    addresses: &AllocatorAdapter,
) -> Result<(), Failure> {
    let Some(key) = selection.attachment.clone() else {
        return names.add(&selection).map_err(|error| invalid(&error));
    };
    let address = own_address(addresses, &key).await?;
    if selection.addresses.is_empty() {
        selection.addresses.push(address);
        // The twin is the IPv6 address that corresponds to an IPv4 address. The allocation does not say
        // whether the container has it, but the container's existing names do.
        let twin = addresses.status.borrow().node.ipv6_twin(address);
        if let Some(twin) = twin
            && names.addresses_of(&key).contains(&twin)
        {
            selection.addresses.push(twin);
        }
    }
    names.add(&selection).map_err(|error| invalid(&error))?;

    // The container may have ended meanwhile. Then nothing else would remove its new names.
    if let Err(failure) = own_address(addresses, &key).await {
        if failure.code == FailureCode::NotFound {
            names.remove_container(&key);
        }
        return Err(failure);
    }
    Ok(())
}

/// Returns the address that this node has allocated to a container's interface.
async fn own_address(addresses: &AllocatorAdapter, key: &AttachmentKey) -> Result<IpAddr, Failure> {
    match addresses.lookup(key.clone()).await {
        Ok(Some(allocation)) => Ok(allocation.address),
        Ok(None) => Err(Failure::new(FailureCode::NotFound, "the container has no address of this node")),
        Err(error) => Err(internal(error)),
    }
}

fn invalid(error: &NameError) -> Failure {
    Failure::new(FailureCode::Invalid, error.to_string())
}
