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
    pub(super) stale: Vec<AllocationStatus>,
}

impl<'a> Attachments<'a> {
    /// Opens the container that the operator calls `name`, and finds its interfaces in the agent's status.
    pub(super) fn open(agent: &AgentClient, name: &str, run_dir: &'a Path) -> CommandResult<Self> {
        let status = agent.status()?;
        let (mut container, netns) = Resolver { agent, status: &status }.open(name)?;

        let (allocations, lost) = status.ipam.map(|ipam| (ipam.allocations, ipam.lost)).unwrap_or_default();
        let (present, elsewhere): (Vec<_>, Vec<_>) =
            allocations.into_iter().partition(|allocation| is_inside(allocation, &netns));
        let lost = lost.into_iter().filter(|allocation| is_inside(allocation, &netns));
        let ended = elsewhere.into_iter().filter(|allocation| allocation.container == container.id);
        let stale =
            lost.chain(ended).filter(|allocation| is_attached_interface(&allocation.interface)).collect();

        // Keep the ID under which the agent lists the container. Another way of naming the container can give
        // another ID.
        if let Some(first) = present.first() {
            container.id.clone_from(&first.container);
        }
        Ok(Self { run_dir, container, netns, present, stale })
    }

    /// Returns the interface that `choice` selects. `Any` selects the first one whose address is not fixed in
    /// `all_choices`.
    pub(super) fn find(
        &self,
        choice: AddressChoice,
        all_choices: &[AddressChoice],
    ) -> Option<&AllocationStatus> {
        self.present.iter().find(|allocation| match choice {
            AddressChoice::Fixed(address) => allocation.address == address,
            AddressChoice::Any => !all_choices.contains(&AddressChoice::Fixed(allocation.address)),
        })
    }

    pub(super) fn remove_stale(&self) -> CommandResult {
        self.stale.iter().try_for_each(|stale| self.del(stale))
    }

    /// Like [`Self::attach_all`], but removes the new interfaces again after an error.
    pub(super) fn attach_all_or_none(
        &mut self,
        agent: &AgentClient,
        wanted: &[AddressChoice],
        labels: &[(String, String)],
    ) -> CommandResult<Vec<AllocationStatus>> {
        let count_before = self.present.len();
        let result = self.attach_all(agent, wanted, labels);
        if result.is_err() {
            for new in self.present.iter().skip(count_before) {
                // The first error is the one that explains the failure.
                let _ = self.del(new);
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
        let earlier = self.present.clone();
        let mut attached = Vec::new();
        for &choice in wanted {
            match self.find(choice, wanted) {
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
        let Container { names, labels, .. } = &self.container;
        for interface in interfaces {
            let description = ContainerDescription { name: names.first().cloned(), labels: labels.clone() };
            let describe = Describe { key: key_of(interface), description };
            perform(self.run_dir, Call::Describe(describe), &[])?;
        }
        Ok(())
    }

    fn add(&mut self, agent: &AgentClient, choice: AddressChoice) -> CommandResult<AllocationStatus> {
        self.ensure_no_runtime_interface()?;
        let interface = self.free_interface_name();
        let address = if let AddressChoice::Fixed(address) = choice { Some(address) } else { None };
        let add = Add {
            pod_uid: None,
            names: self.container.names.clone(),
            labels: self.container.labels.clone(),
            key: AttachmentKey { container: self.container.id.clone(), interface: interface.clone() },
            network: NETWORK.to_owned(),
            netns: self.container.netns.to_string_lossy().into_owned(),
            begun: now(),
            pod: None,
            settings: Settings { address, ..Settings::default() },
            given: None,
        };
        request_accepted(self.run_dir, Call::Add(add), &self.netns.descriptors())?;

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
        let mut allocations = agent.status()?.ipam.into_iter().flat_map(|ipam| ipam.allocations);
        allocations
            .find(|allocation| allocation.interface == interface && is_inside(allocation, &self.netns))
            .ok_or_else(|| CommandError::failed("the agent does not list the new address"))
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
    pub(super) fn del(&self, attachment: &AllocationStatus) -> CommandResult {
        let del = Del { key: key_of(attachment), network: NETWORK.to_owned(), begun: now() };
        Ok(perform(self.run_dir, Call::Del(del), &self.netns.descriptors())?)
    }
}

pub(super) fn key_of(allocation: &AllocationStatus) -> AttachmentKey {
    AttachmentKey { container: allocation.container.clone(), interface: allocation.interface.clone() }
}
