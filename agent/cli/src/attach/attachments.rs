//! Adds and removes the interfaces of one container, by the requests that the CNI plugin sends to the agent.
//!
//! An *allocation* is the agent's entry for one interface and its address. The operator can name a container in
//! several ways, so names cannot show whether it is attached. It is attached if one of its interfaces has the
//! MAC address of an allocation.

use std::path::Path;

use weave_cni::agent::{now, perform, request_accepted};
use weave_cni::netns::PodNetns;
use weave_cni_server::{ATTACHED_INTERFACE, is_attached_interface};
use weave_proto::local::cni::{Add, AttachmentKey, Call, ContainerDescription, Del, Describe, Settings};
use weave_proto::local::status::AllocationStatus;

use crate::address::AddressChoice;
use crate::client::AgentClient;
use crate::container::{Container, is_inside};
use crate::error::{CommandError, CommandResult};
use crate::resolver::Resolver;
use crate::terminal::Terminal;

/// The network's name in requests. It differs from the runtimes' networks, so their cleanup leaves these
/// attachments alone.
const NETWORK: &str = "weave-attach";

/// The interfaces by which one container is attached to the network.
pub(super) struct Attachments<'a> {
    run_dir: &'a Path,
    pub(super) container: Container,
    netns: PodNetns,
    /// The interfaces with an address of this node, also those of a container runtime.
    pub(super) present: Vec<AllocationStatus>,
    /// The interfaces of `weave attach` that have lost their address to another peer, or ended with a restart
    /// of the container.
    stale: Vec<AllocationStatus>,
    /// The interfaces that this command has created, and removes again if it fails.
    created: Vec<AttachmentKey>,
}

impl<'a> Attachments<'a> {
    /// Opens the container that the operator calls `name`, and finds its interfaces in the agent's status.
    pub(super) fn open(agent: &AgentClient, name: &str, run_dir: &'a Path) -> CommandResult<Self> {
        let status = agent.status()?;
        let (mut container, netns) = Resolver::new(agent, &status).open(name)?;

        // An agent that is still starting has no allocator, and so lists no interfaces.
        let (allocations, lost) = status.ipam.map(|ipam| (ipam.allocations, ipam.lost)).unwrap_or_default();
        let mut present = Vec::new();
        let mut stale = Vec::new();
        for allocation in lost {
            if is_inside(&allocation, &netns)? {
                stale.push(allocation);
            }
        }
        for allocation in allocations {
            if is_inside(&allocation, &netns)? {
                present.push(allocation);
            } else if allocation.container == container.id {
                // The container has restarted with a new network namespace.
                stale.push(allocation);
            }
        }
        stale.retain(|allocation| is_attached_interface(&allocation.interface));

        // Keep the ID under which the agent lists the container. Another way of naming the container can give
        // another ID.
        if let Some(first) = present.first() {
            container.id.clone_from(&first.container);
        }
        Ok(Self { run_dir, container, netns, present, stale, created: Vec::new() })
    }

    /// Returns the interfaces that `weave attach` has created, also the stale ones. A container runtime removes
    /// its own.
    pub(super) fn detachable(&self) -> Vec<AllocationStatus> {
        let own = self.present.iter().filter(|allocation| is_attached_interface(&allocation.interface));
        own.chain(&self.stale).cloned().collect()
    }

    pub(super) fn remove_stale(&self) -> CommandResult {
        self.stale.iter().try_for_each(|stale| self.remove(key_of(stale)))
    }

    /// Like [`Self::attach_all`], but removes the new interfaces again after an error. Prints a note for each
    /// one that it cannot remove.
    pub(super) fn attach_all_or_none(
        mut self,
        agent: &AgentClient,
        wanted: &[AddressChoice],
        labels: &[(String, String)],
        terminal: &mut Terminal<'_>,
    ) -> CommandResult<Vec<AllocationStatus>> {
        let result = self.attach_all(agent, wanted, labels);
        if result.is_err() {
            for key in &self.created {
                if let Err(error) = self.remove(key.clone()) {
                    terminal.print_notes([format!("the container may keep {}: {error}", key.interface)]);
                }
            }
        }
        result
    }

    /// Returns an interface for each choice, and adds those that are missing. `labels` join those of the
    /// container's runtime.
    fn attach_all(
        &mut self,
        agent: &AgentClient,
        wanted: &[AddressChoice],
        labels: &[(String, String)],
    ) -> CommandResult<Vec<AllocationStatus>> {
        self.container.labels.extend(labels.iter().cloned());
        self.container.labels_of_image.retain(|key| labels.iter().all(|(own, _)| own != key));
        let earlier = self.present.clone();
        let mut attached = Vec::new();
        for &choice in wanted {
            match select(&self.present, choice, wanted) {
                Some(existing) => attached.push(existing.clone()),
                None => attached.push(self.add(agent, choice)?),
            }
        }
        // This comes last, so that a refused address leaves the labels as they were.
        if !labels.is_empty() {
            self.relabel(&earlier)?;
        }
        Ok(attached)
    }

    /// Gives the container's labels to these interfaces.
    fn relabel(&self, interfaces: &[AllocationStatus]) -> CommandResult {
        let Container { names, labels, labels_of_image, .. } = &self.container;
        for interface in interfaces {
            let description = ContainerDescription {
                name: names.first().cloned(),
                labels: labels.clone(),
                of_image: labels_of_image.clone(),
                has_unknown_image: false,
            };
            let describe = Describe { key: key_of(interface), description };
            perform(self.run_dir, Call::Describe(describe), &[])?;
        }
        Ok(())
    }

    fn add(&mut self, agent: &AgentClient, choice: AddressChoice) -> CommandResult<AllocationStatus> {
        self.ensure_no_runtime_interface()?;
        let interface = self.free_interface_name();
        let address = if let AddressChoice::Fixed(address) = choice { Some(address) } else { None };
        let key = AttachmentKey { container: self.container.id.clone(), interface: interface.clone() };
        let add = Add {
            pod_uid: None,
            labels_of_image: self.container.labels_of_image.clone(),
            member_of: None,
            names: self.container.names.clone(),
            labels: self.container.labels.clone(),
            key: key.clone(),
            network: NETWORK.to_owned(),
            netns: self.container.netns.to_string_lossy().into_owned(),
            begun: now(),
            pod: None,
            settings: Settings { address, ..Settings::default() },
            given: None,
        };
        request_accepted(self.run_dir, Call::Add(add), &self.netns.descriptors())?;
        self.created.push(key);

        let new = self.listed_allocation(agent, &interface)?;
        self.present.push(new.clone());
        Ok(new)
    }

    /// Refuses a container that its runtime has attached. Network policies would not apply to a further
    /// address of a pod.
    fn ensure_no_runtime_interface(&self) -> CommandResult {
        match self.present.iter().find(|allocation| !is_attached_interface(&allocation.interface)) {
            Some(AllocationStatus { address, .. }) => Err(CommandError::failed(format!(
                "the container has {address} from its runtime: choose its address there"
            ))),
            None => Ok(()),
        }
    }

    /// Returns what the agent lists for a new interface of the container.
    fn listed_allocation(&self, agent: &AgentClient, interface: &str) -> CommandResult<AllocationStatus> {
        for allocation in agent.status()?.ipam.into_iter().flat_map(|ipam| ipam.allocations) {
            if allocation.interface == interface && is_inside(&allocation, &self.netns)? {
                return Ok(allocation);
            }
        }
        Err(CommandError::failed("the agent does not list the new address"))
    }

    /// Returns the first of `ethwe`, `ethwe1`, `ethwe2` and so on that the container does not have.
    fn free_interface_name(&self) -> String {
        let mut interface = ATTACHED_INTERFACE.to_owned();
        let mut number = 0;
        while self.present.iter().any(|allocation| allocation.interface == interface) {
            number += 1;
            interface = format!("{ATTACHED_INTERFACE}{number}");
        }
        interface
    }

    /// Removes an interface, and frees its address.
    pub(super) fn remove(&self, key: AttachmentKey) -> CommandResult {
        let del = Del { key, network: NETWORK.to_owned(), begun: now() };
        Ok(perform(self.run_dir, Call::Del(del), &self.netns.descriptors())?)
    }
}

/// Returns the interface that `choice` selects. `Any` selects the first one whose address is not fixed in
/// `all_choices`.
pub(super) fn select<'a>(
    interfaces: &'a [AllocationStatus],
    choice: AddressChoice,
    all_choices: &[AddressChoice],
) -> Option<&'a AllocationStatus> {
    interfaces.iter().find(|allocation| match choice {
        AddressChoice::Fixed(address) => allocation.address == address,
        AddressChoice::Any => !all_choices.contains(&AddressChoice::Fixed(allocation.address)),
    })
}

pub(super) fn key_of(allocation: &AllocationStatus) -> AttachmentKey {
    AttachmentKey { container: allocation.container.clone(), interface: allocation.interface.clone() }
}
