//! Tracks which of weave's endpoints still need their container's name from Docker.
//!
//! An *endpoint* is a container's interface in a network of Docker.

use std::collections::BTreeMap;

use anyhow::Result;
use weave_cni_server::{AddressAllocator, Cni, PortManager};

use crate::api::ListedContainer;

/// All endpoints of weave, by ID. Each has the name of its container, or `None` if Docker has never reported
/// that.
pub(super) struct EndpointNames(BTreeMap<String, Option<String>>);

impl EndpointNames {
    pub(super) async fn read<A: AddressAllocator, P: PortManager>(cni: &Cni<A, P>) -> Result<Self> {
        Ok(Self(cni.endpoint_names().await?))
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

    pub(super) fn contains(&self, endpoint_id: &str) -> bool {
        self.0.contains_key(endpoint_id)
    }

    /// Records the name that Docker has reported for an endpoint of weave.
    pub(super) fn set_name(&mut self, endpoint_id: &str, name: String) {
        self.0.insert(endpoint_id.to_owned(), Some(name));
    }
}

/// Whether Docker has reported the names of all of weave's endpoints.
#[derive(PartialEq, Eq)]
pub(super) enum Naming {
    Complete,
    Incomplete,
}
