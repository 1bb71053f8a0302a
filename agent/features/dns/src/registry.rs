//! Keeps the DNS names that were added on this node, in memory and in a file.
//!
//! Names come with a container's interface, or from `weave dns-add`. They are an input of the containers' records.

mod file;
mod invalid_names;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weave_os::changes::{ChangeFeed, ChangedKeys};
use weave_proto::containers::DnsName;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::directory::NameSelection;
use weave_proto::local::status::AllocationStatus;
use weave_proto::peer::directory::MAX_NAMES;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::DNS_NAMES;
use weave_state_files::saved::Saved;

use self::invalid_names::InvalidNames;
use crate::domain::{Domain, NameError};

/// One address of a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Registration {
    name: String,
    address: IpAddr,
    /// The container's interface. The name is removed with it.
    attachment: Option<AttachmentKey>,
    /// The container's ID at its runtime, if that differs from the ID in `attachment`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    container: Option<String>,
}

/// The names of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NameRegistry {
    domain: Domain,
    names: watch::Sender<BTreeSet<Registration>>,
    changed_addresses: ChangeFeed<IpAddr>,
    changed_interfaces: ChangeFeed<Option<AttachmentKey>>,
    saved: Saved<BTreeSet<Registration>>,
    invalid: InvalidNames,
    notes: Notes,
}

impl NameRegistry {
    /// Reads the names of the last run. A file that cannot be read is renamed, and the status says so.
    pub fn open(data_dir: &Path, domain: Domain, notes: Notes) -> Self {
        let file = DNS_NAMES.at(data_dir).reporting_to(&notes);
        let names = watch::Sender::new(file.load(file::parse).unwrap_or_default());
        Self {
            domain,
            saved: Saved::new(file, &names),
            names,
            changed_addresses: ChangeFeed::default(),
            changed_interfaces: ChangeFeed::default(),
            invalid: InvalidNames::new(notes.clone()),
            notes,
        }
    }

    /// Adds every combination of the selected names and addresses. Adds all or nothing.
    ///
    /// # Errors
    /// Returns an error if a name is invalid, or the node would have too many.
    pub fn add(&self, selection: &NameSelection) -> Result<(), NameError> {
        // The new names get the container's ID from an earlier name of the same interface.
        let container = self.container_id(selection.attachment.as_ref());
        self.insert_all(self.combinations(selection, container.as_deref())?)
    }

    /// Returns the runtime's container ID that the first name of this interface has.
    fn container_id(&self, attachment: Option<&AttachmentKey>) -> Option<String> {
        let names = self.names.borrow();
        names.iter().find(|known| known.attachment.as_ref() == attachment)?.container.clone()
    }

    /// Returns a registration for each of the selected names and each of the selected addresses.
    fn combinations(
        &self,
        selection: &NameSelection,
        container: Option<&str>,
    ) -> Result<BTreeSet<Registration>, NameError> {
        let names = self.relative(&selection.names)?;
        if names.len().saturating_mul(selection.addresses.len()) > MAX_NAMES {
            return Err(NameError::TooMany);
        }
        let mut new = BTreeSet::new();
        for name in names {
            for &address in &selection.addresses {
                new.insert(Registration {
                    name: name.clone(),
                    address,
                    attachment: selection.attachment.clone(),
                    container: container.map(ToOwned::to_owned),
                });
            }
        }
        Ok(new)
    }

    /// Inserts all registrations, or none if the node would have too many.
    fn insert_all(&self, mut new: BTreeSet<Registration>) -> Result<(), NameError> {
        let mut result = Ok(());
        self.names.send_if_modified(|all| {
            new.retain(|registration| !all.contains(registration));
            if all.len() + new.len() > MAX_NAMES {
                result = Err(NameError::TooMany);
                return false;
            }
            let is_changed = !new.is_empty();
            new.iter().for_each(|added| self.mark(added));
            all.extend(new);
            is_changed
        });
        result
    }

    /// Replaces the names of a container's interface.
    pub fn set_container(&self, attachment: &AttachmentKey, addresses: &[IpAddr], names: &[String]) {
        self.remove_container(attachment);
        self.add_container(attachment, None, addresses, names);
    }

    /// Adds names of a container's interface. Skips those that cannot be added, because the container must
    /// still start. `container` replaces the attachment's ID in lists.
    pub fn add_container(
        &self,
        attachment: &AttachmentKey,
        container: Option<&str>,
        addresses: &[IpAddr],
        names: &[String],
    ) {
        for name in names {
            let selection = NameSelection {
                attachment: Some(attachment.clone()),
                addresses: addresses.to_vec(),
                names: vec![name.clone()],
            };
            match self.combinations(&selection, container).and_then(|new| self.insert_all(new)) {
                Ok(()) => {}
                // The host's resolvers answer for other domains, so such a name needs no warning.
                Err(NameError::OutsideDomain(..)) => {}
                Err(error @ NameError::Invalid(_)) => self.invalid.insert(attachment, error),
                Err(error @ NameError::TooMany) => self.notes.set(
                    ProblemKind::TooManyNames,
                    Some(format!("new containers get no DNS names: {error}")),
                ),
            }
        }
    }

    /// Removes the selected addresses of the selected names. Returns whether there were any. An empty list of
    /// names or addresses selects all of them.
    ///
    /// # Errors
    /// Returns an error if a name is invalid.
    pub fn remove(&self, selection: &NameSelection) -> Result<bool, NameError> {
        let names = self.relative(&selection.names)?;
        let addresses = &selection.addresses;
        Ok(self.remove_if(|known| {
            known.attachment == selection.attachment
                && (names.is_empty() || names.contains(&known.name))
                && (addresses.is_empty() || addresses.contains(&known.address))
        }))
    }

    /// Removes the names of a container's interface.
    pub fn remove_container(&self, attachment: &AttachmentKey) {
        self.invalid.remove(attachment);
        self.remove_if(|known| known.attachment.as_ref() == Some(attachment));
    }

    /// Removes one name of a container's interface. For a name that cannot have been added, it ends the
    /// interface's warning about an invalid name instead.
    pub fn remove_container_name(&self, attachment: &AttachmentKey, name: &str) {
        let Ok(name) = self.domain.relative(name) else {
            self.invalid.remove(attachment);
            return;
        };
        self.remove_if(|known| known.attachment.as_ref() == Some(attachment) && known.name == name);
    }

    /// Returns the interfaces that have names.
    pub fn containers(&self) -> BTreeSet<AttachmentKey> {
        self.names.borrow().iter().filter_map(|known| known.attachment.clone()).collect()
    }

    /// Returns whether any name was removed. That makes room, and so ends the warning about too many names.
    fn remove_if(&self, is_selected: impl Fn(&Registration) -> bool) -> bool {
        let is_changed = self.names.send_if_modified(|all| {
            let before = all.len();
            for removed in all.extract_if(.., is_selected) {
                self.mark(&removed);
            }
            all.len() < before
        });
        if is_changed {
            self.notes.set(ProblemKind::TooManyNames, None);
        }
        is_changed
    }

    /// Returns the addresses to which the names of a container's interface lead.
    pub fn addresses_of(&self, attachment: &AttachmentKey) -> BTreeSet<IpAddr> {
        let names = self.names.borrow();
        let of_interface = names.iter().filter(|known| known.attachment.as_ref() == Some(attachment));
        of_interface.map(|known| known.address).collect()
    }

    /// Fills in the DNS names and the runtime's container ID of each allocation.
    pub fn describe(&self, allocations: &mut [AllocationStatus]) {
        let mut by_address: BTreeMap<_, _> =
            allocations.iter_mut().map(|allocation| (allocation.address, allocation)).collect();
        for Registration { name, address, attachment, container } in self.names.borrow().iter() {
            if let Some(allocation) = by_address.get_mut(address)
                && let Some(key) = attachment
                && key.container == allocation.container
            {
                allocation.names.push(name.clone());
                if allocation.runtime_id.is_none() {
                    allocation.runtime_id.clone_from(container);
                }
            }
        }
    }

    fn relative(&self, names: &[String]) -> Result<BTreeSet<String>, NameError> {
        names.iter().map(|name| self.domain.relative(name)).collect()
    }

    fn mark(&self, changed: &Registration) {
        self.changed_addresses.mark(&changed.address);
        self.changed_interfaces.mark(&changed.attachment);
    }

    /// Returns the names of the selected interfaces, each with its container's ID at the runtime, if that is known. The
    /// interface `None` has the names without a container.
    pub fn by_interface(
        &self,
        is_selected: impl Fn(&Option<AttachmentKey>) -> bool,
    ) -> BTreeMap<Option<AttachmentKey>, (Option<String>, Vec<DnsName>)> {
        let mut found = BTreeMap::<_, (Option<String>, Vec<DnsName>)>::new();
        for known in self.names.borrow().iter().filter(|known| is_selected(&known.attachment)) {
            let (container, names) = found.entry(known.attachment.clone()).or_default();
            *container = container.take().or_else(|| known.container.clone());
            names.push(DnsName { name: known.name.clone(), address: known.address });
            names.dedup();
        }
        found
    }

    /// Returns a reader of the interfaces whose names change from now on.
    pub fn changed_interfaces(&self) -> ChangedKeys<Option<AttachmentKey>> {
        self.changed_interfaces.subscribe()
    }

    /// Returns a reader of the addresses whose names change from now on.
    pub fn changed_addresses(&self) -> ChangedKeys<IpAddr> {
        self.changed_addresses.subscribe()
    }

    /// Returns a receiver that reports each later change.
    pub fn subscribe(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.names.subscribe()
    }
}

#[cfg(test)]
mod tests;
