//! Tracks which of weave's endpoints still need their container's name from Docker.
//!
//! An *endpoint* is a container's interface in a network of Docker.

use std::collections::BTreeMap;

use anyhow::{Error, Result};
use weave_cni_server::{AddressAllocator, Cni, PortManager};

use crate::identity::api::ListedContainer;

/// The endpoints of weave that an update has not named yet, by ID. Each has the name from an earlier update,
/// if any.
pub(super) struct EndpointNames(BTreeMap<String, Option<String>>);

impl EndpointNames {
    pub(super) async fn read<A: AddressAllocator, P: PortManager>(cni: &Cni<A, P>) -> Result<Self> {
        cni.endpoint_names().await.map(Self).map_err(Error::msg)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn ids(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(super) fn naming(&self) -> Naming {
        if self.0.values().all(Option::is_some) { Naming::Complete } else { Naming::Incomplete }
    }

    /// Returns whether an endpoint is weave's, and Docker has not reported its name.
    pub(super) fn is_unnamed(&self, endpoint_id: &str) -> bool {
        self.0.get(endpoint_id).is_some_and(Option::is_none)
    }

    /// Returns whether a listed container has an endpoint of weave whose name is missing or outdated.
    pub(super) fn needs_update(&self, listed: &ListedContainer) -> bool {
        let mut names = listed.network_settings.endpoint_ids().filter_map(|id| self.0.get(id));
        names.any(|name| name.as_ref().is_none_or(|name| !listed.is_named_only(name)))
    }

    /// Removes an endpoint that is about to be named. Returns false if it is not weave's, or is removed
    /// already.
    pub(super) fn take(&mut self, endpoint_id: &str) -> bool {
        self.0.remove(endpoint_id).is_some()
    }
}

/// Whether Docker has reported the names of all of weave's endpoints.
#[derive(PartialEq, Eq)]
pub(super) enum Naming {
    Complete,
    Incomplete,
}
